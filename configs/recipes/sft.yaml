# Alignment: Supervised fine-tuning (SFT), in full or with LoRA
#
# Instruction tuning on conversations (docs/guide/fine-tune.md).
#
#     tokenmill run sft --model HuggingFaceTB/SmolLM2-135M-Instruct --data sample://chat
#     tokenmill chat runs/sft
#
# - Your own schedule: --lr 1e-4, and --epochs 3 or --steps 100
# - A model without a chat template: --chat-template plain
# - On GPUs: --gpus 8
# - LoRA: --lora
# - The best step by a metric: --eval-data ROWS --keep-best macro_f1
# - New tokens: --set 'new_tokens.tokens=[<calc>, </calc>]'
# - Benchmarks before and after: --suite instruct --allow-code
name: sft

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  conversations: null  # JSON lines, CSV or Parquet: rows with messages, or with prompt and completion; try sample://chat
  eval_data: []        # validation rows; without them, a share of the data is held out

options: [lr, epochs, steps, batch-size, max-length, lora, lora-rank, qlora, chat-template, prompt-column,
          completion-column, system, encoding, save-steps, fsdp, heldout-examples, keep-best, judge, tasks, suite,
          report-to, seed]

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: conversations, tokenizer: tokenizer, heldout_rows: eval_data}
    config: {kind: conversations, max_tokens: auto}
    sharding: {over: rows}
  sft:
    entry: tokenmill.alignment.sft.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config: {batch_size: auto, num_epochs: auto, learning_rate: auto}  # from the rows, the model and LoRA
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}

benchmarks:  # docs/reference/evaluation.md
  suite: ""  # none
  models:
    before: {checkpoint: model, tokenizer: examples.tokenizer}
    after: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer}
  resources: {gpus: "${jobs.sft.resources.gpus:-0}"}
