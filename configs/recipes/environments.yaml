# Alignment: GRPO with agents, verifiers or OpenEnv
#
# Trains on the tasks of the environments, in the shares of their weights, and compares the result with the initial
# model on held-out tasks (docs/reference/reinforcement-learning.md).
#
#     tokenmill run environments --model HuggingFaceTB/SmolLM2-135M-Instruct \
#         --set 'environments=[{kind: reasoning_gym, dataset: leg_counting}]'
#
# - Your own agent: --set 'environments=[{kind: agent, function: mine.play}]' --data ROWS
# - Benchmarks before and after: --suite instruct --allow-code
name: environments

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  problems: []         # only for the kinds agent and tools: rows with prompt or question

options: [lr, steps, batch-size, num-generations, max-new-tokens, temperature, beta, lora, suite, report-to, seed]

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
    config: {kind: prompts, max_tokens: auto, heldout_column: task_key}
    sharding: {over: rows}
  policy:
    entry: tokenmill.alignment.reinforcement.on_policy.run
    inputs: &inputs {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config:
      method: grpo
      environment: {mixture: "${jobs.tasks.config.environments}", num_retries: 1}
      rewards: []          # terms beside those of the environments
      batch_size: 64
      num_samples: 8
      num_minibatches: 2
      max_new_tokens: 512  # of one reply
      beta: 0.0
      learning_rate: 1.0e-6
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}
  compare:
    entry: tokenmill.alignment.comparison.run
    inputs: {<<: *inputs, policy: policy}
    config:
      models: {policy: [policy]}
      environment: "${jobs.policy.config.environment}"
      rewards: "${jobs.policy.config.rewards}"
      max_new_tokens: "${jobs.policy.config.max_new_tokens}"
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000, gpus: "${jobs.policy.resources.gpus:-0}"}

benchmarks:  # docs/reference/evaluation.md
  suite: ""  # none
  models:
    before: {checkpoint: model, tokenizer: examples.tokenizer}
    after: {checkpoint: policy.checkpoint, tokenizer: examples.tokenizer}
  resources: {gpus: "${jobs.policy.resources.gpus:-0}"}
