# Alignment: A reward model from preference pairs
#
# Trains a model to score the chosen answer above the rejected one (Ouyang et al. 2022, arXiv 2203.02155;
# docs/reference/reinforcement-learning.md).
#
#     tokenmill run reward-model --model runs/sft --data sample://preferences
#
# - On GPUs: --gpus 8
name: reward-model

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  preferences: null    # rows with prompt, chosen and rejected; try sample://preferences
  eval_data: []        # validation rows; without them, a share of the data is held out

options: [lr, epochs, steps, batch-size, max-length, chat-template, system, no-trained-prompt, report-to, seed]

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: preferences, tokenizer: tokenizer, heldout_rows: eval_data}
    config: {kind: preferences, max_tokens: auto}
    sharding: {over: rows}
  reward:
    entry: tokenmill.alignment.preferences.reward_model.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config: {batch_size: 32, learning_rate: 1.0e-5}
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}
