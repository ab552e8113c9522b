# Evaluation: A model's rewards in environments
#
# The model plays tasks of the environments, and nothing is trained (docs/reference/reinforcement-learning.md).
#
#     tokenmill run evaluate-environments --model MODEL \
#         --set 'environments=[{kind: reasoning_gym, dataset: leg_counting}]'
name: evaluate-environments

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  problems: []         # only for the kinds agent and tools: rows with prompt or question

options: [validation-share, max-new-tokens]

jobs:
  tasks:
    entry: tokenmill.alignment.reinforcement.mixture.tasks.run
    inputs: {problems: problems}
    config:
      environments: [{kind: reasoning_gym, dataset: chain_sum}]
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: tasks.rows, tokenizer: tokenizer}
    # Only held-out tasks are played. A share of 0.05 gives those of the recipe environments.
    config: {kind: prompts, max_tokens: auto, heldout_column: task_key, heldout_share: 1.0}
    sharding: {over: rows}
  score:
    entry: tokenmill.alignment.comparison.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config:
      models: {}
      environment: {mixture: "${jobs.tasks.config.environments}"}
      rewards: []
      max_new_tokens: 512  # of one reply
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}
