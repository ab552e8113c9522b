# Alignment: Supervised fine-tuning (SFT), in full or with LoRA
#
# Instruction tuning on conversations (docs/alignment.md).
#
#     tokenmill run sft --run-dir runs/sft --set inputs.model=MODEL --set inputs.conversations=ROWS
#     tokenmill chat runs/sft
#
# - Your own schedule: --set learning_rate=1e-4, and --set num_epochs=3 or --set num_steps=100
# - A model without a chat template: --set jobs.examples.config.chat_template=plain
# - On GPUs: --set 'jobs.sft.resources+={tasks: 8, gpus: 1}'
# - LoRA: --set jobs.sft.config.lora.rank=16
# - New tokens: --set 'new_tokens.tokens=[<calc>, </calc>]'
# - Benchmarks before and after: --set benchmarks.suite=instruct --set benchmarks.allow_code=true
name: sft

inputs:
  model: null          # OWNER/NAME on the Hub, a Hugging Face folder, a GGUF file, a checkpoint or RUN:job.checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  conversations: null  # JSON lines, CSV or Parquet: rows with messages, or with prompt and completion

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: conversations, tokenizer: tokenizer}
    config: {kind: conversations, max_tokens: 2048}
    sharding: {over: rows}
  sft:
    entry: tokenmill.alignment.sft.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config: {batch_size: auto, num_epochs: auto, learning_rate: auto}  # from the rows, the model and LoRA
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}

benchmarks:  # docs/evaluation.md
  suite: ""  # none
  models:
    before: {checkpoint: model, tokenizer: examples.tokenizer}
    after: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer}
  resources: {gpus: "${jobs.sft.resources.gpus:-0}"}
