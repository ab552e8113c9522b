# Alignment: Direct preference optimization (DPO), KTO and variants
#
# Trains a model on preference pairs (Rafailov et al. 2023, arXiv 2305.18290; docs/guide/fine-tune.md).
#
#     tokenmill run dpo --model runs/sft --data sample://preferences
#
# - On GPUs: --gpus 8
# - KTO: --loss-type kto
# - Benchmarks before and after: --suite instruct --allow-code
name: dpo

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  preferences: null    # rows with prompt, chosen and rejected; try sample://preferences
  eval_data: []        # validation rows; without them, a share of the data is held out

options: [beta, loss-type, lr, epochs, steps, batch-size, max-length, lora, lora-rank, qlora, prompt-column, system,
          no-trained-prompt, keep-best, judge, tasks, suite, report-to]

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: preferences, tokenizer: tokenizer, heldout_rows: eval_data}
    config: {kind: preferences, max_tokens: auto}
    sharding: {over: rows}
  # Other losses and learning rates in the same run folder reuse its result.
  reference:
    entry: tokenmill.alignment.preferences.reference.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config:
      dtype: "${jobs.dpo.config.dtype:-auto}"
      nf4: "${jobs.dpo.config.nf4:-false}"
      nf4_experts: "${jobs.dpo.config.lora.experts:-false}"
    sharding: {mode: count, count: 4}
    resources: {memory_bytes: 4_000_000_000, gpus: "${jobs.dpo.resources.gpus:-0}"}
  dpo:
    entry: tokenmill.alignment.preferences.dpo.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: reference.examples}
    config: {loss: sigmoid, beta: 0.1, batch_size: auto, num_epochs: auto, learning_rate: auto}
    layout: gang
    resources: {tasks: 1, memory_bytes: 8_000_000_000}

benchmarks:  # docs/reference/evaluation.md
  suite: ""  # none
  models:
    before: {checkpoint: model, tokenizer: examples.tokenizer}
    after: {checkpoint: dpo.checkpoint, tokenizer: examples.tokenizer}
  resources: {gpus: "${jobs.dpo.resources.gpus:-0}"}
