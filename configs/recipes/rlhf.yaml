# Alignment: RLHF: SFT, a reward model, then RLOO or PPO
#
# Reinforcement learning from human feedback (Ouyang et al. 2022, arXiv 2203.02155;
# docs/reference/reinforcement-learning.md).
#
#     tokenmill run rlhf --model MODEL --conversations ROWS --preferences ROWS
#
# - PPO: --method ppo
# - Rollouts by 8 array tasks: --set jobs.policy.config.rollouts.num_parts=8 --set jobs.rollouts.sharding.count=8
# - Benchmarks before and after: --suite instruct --allow-code
name: rlhf

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  conversations: null  # rows with messages, or with prompt and completion
  preferences: null    # rows with prompt, chosen and rejected; the policy answers their prompts

options:
  - {name: method, key: jobs.policy.config.method}
  - reward
  - system
  - no-trained-prompt
  - num-generations
  - max-new-tokens
  - temperature
  - beta
  - lora
  - suite
  - report-to

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: conversations, tokenizer: tokenizer}
    config: {kind: conversations, max_tokens: auto, heldout_share: 0.05}
    sharding: {over: rows}
  ranked:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: preferences, tokenizer: examples.tokenizer}
    config: {kind: preferences, max_tokens: auto, heldout_share: "${jobs.examples.config.heldout_share}"}
    sharding: {over: rows}
  prompts:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: preferences, tokenizer: examples.tokenizer}
    config: {kind: prompts, max_tokens: auto, heldout_share: "${jobs.examples.config.heldout_share}"}
    sharding: {over: rows}

  sft:
    entry: tokenmill.alignment.sft.run
    inputs: {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config: {batch_size: 32, learning_rate: 2.0e-5}
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}
  reward:
    entry: tokenmill.alignment.preferences.reward_model.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer, examples: ranked.examples}
    config: {batch_size: 32, learning_rate: 1.0e-5}
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}

  policy:
    entry: tokenmill.alignment.reinforcement.on_policy.run
    inputs: &inputs
      checkpoint: sft.checkpoint
      tokenizer: examples.tokenizer
      examples: prompts.examples
      reward_model: reward.reward_model
    config:
      method: rloo
      rewards: [{kind: model}, {kind: length}]  # the second subtracts 1 for an unfinished answer
      batch_size: 64
      num_samples: 4
      max_new_tokens: 256
      beta: 0.05
      learning_rate: 1.0e-6
    layout: gang
    resources: {tasks: 1, memory_bytes: 8_000_000_000}
  # Runs beside the policy; ends at once if that samples its own answers.
  rollouts:
    entry: tokenmill.alignment.reinforcement.rollouts.run
    inputs: "${jobs.policy.inputs}"
    config: {trainer: policy, definition: "${jobs.policy}"}
    sharding: {mode: count, count: 1}
    resources: {memory_bytes: 4_000_000_000}

  compare:
    entry: tokenmill.alignment.comparison.run
    inputs: {<<: *inputs, policy: policy}
    config:
      models: {policy: [policy]}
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
