# Alignment: Eight RLHF methods compared, such as PPO, RLOO and DPO
#
# The methods of "Back to Basics" (Ahmadian et al. 2024, arXiv 2402.14740, table 1), from one SFT model and one reward
# model, with two seeds each (docs/reference/reinforcement-learning.md). Steps, batch size, learning rate and beta
# are the paper's for Anthropic's HH data. Every on-policy method samples the same number of completions.
#
#     tokenmill run back-to-basics --run-dir runs/basics --model MODEL --conversations ROWS --preferences ROWS
#
# Options written in the job rloo4 apply to all: --set jobs.rloo4.config.num_steps=100
name: back-to-basics

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  conversations: null  # rows with messages, or with prompt and completion
  preferences: null    # rows with prompt, chosen and rejected; the policy answers their prompts

options: [beta, max-length, lora, lora-rank, qlora, report-to]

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
    config: {batch_size: 32, num_epochs: 1, learning_rate: 2.0e-5}
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}
  reward:
    entry: tokenmill.alignment.preferences.reward_model.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer, examples: ranked.examples}
    config: {batch_size: 32, learning_rate: 1.0e-5}
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}

  rloo4: &job
    entry: tokenmill.alignment.reinforcement.on_policy.run
    inputs: &inputs
      checkpoint: sft.checkpoint
      tokenizer: examples.tokenizer
      examples: prompts.examples
      reward_model: reward.reward_model
    config:
      num_steps: 393
      batch_size: 512
      num_minibatches: 2
      learning_rate: 1.0e-6
      schedule: constant
      beta: 0.1
      rewards: [{kind: model}]
      max_new_tokens: 128
      dtype: auto
      microbatch_tokens: 0
      heldout_examples: 0
    layout: gang
    resources: {tasks: 1, memory_bytes: 8_000_000_000}
  rloo4-b: &same
    <<: *job
    resources: "${jobs.rloo4.resources}"
    config: &all
      seed: 1
      num_steps: "${jobs.rloo4.config.num_steps}"
      batch_size: "${jobs.rloo4.config.batch_size}"
      num_minibatches: "${jobs.rloo4.config.num_minibatches}"
      learning_rate: "${jobs.rloo4.config.learning_rate}"
      schedule: "${jobs.rloo4.config.schedule}"
      beta: "${jobs.rloo4.config.beta}"
      rewards: "${jobs.rloo4.config.rewards}"
      max_new_tokens: "${jobs.rloo4.config.max_new_tokens}"
      dtype: "${jobs.rloo4.config.dtype}"
      microbatch_tokens: "${jobs.rloo4.config.microbatch_tokens}"
      heldout_examples: "${jobs.rloo4.config.heldout_examples}"
  rloo2: {<<: *same, config: {<<: *all, method: rloo, num_samples: 2, seed: 0}}
  rloo2-b: {<<: *same, config: {<<: *all, method: rloo, num_samples: 2, seed: 1}}
  raft4: {<<: *same, config: {<<: *all, method: raft, num_samples: 4, seed: 0}}
  raft4-b: {<<: *same, config: {<<: *all, method: raft, num_samples: 4, seed: 1}}
  raft2: {<<: *same, config: {<<: *all, method: raft, num_samples: 2, seed: 0}}
  raft2-b: {<<: *same, config: {<<: *all, method: raft, num_samples: 2, seed: 1}}
  reinforce: {<<: *same, config: {<<: *all, method: reinforce, num_samples: 1, seed: 0}}
  reinforce-b: {<<: *same, config: {<<: *all, method: reinforce, num_samples: 1, seed: 1}}
  vanilla: {<<: *same, config: {<<: *all, method: vanilla_pg, num_samples: 1, seed: 0}}
  vanilla-b: {<<: *same, config: {<<: *all, method: vanilla_pg, num_samples: 1, seed: 1}}
  ppo: {<<: *same, config: {<<: *all, method: ppo, num_samples: 1, seed: 0}}
  ppo-b: {<<: *same, config: {<<: *all, method: ppo, num_samples: 1, seed: 1}}

  # DPO learns from answers of the SFT model that the same reward has ranked, for one epoch.
  pairs:
    entry: tokenmill.alignment.preferences.pairs.run
    inputs: *inputs
    config: &sampling
      num_samples: 2
      rewards: "${jobs.rloo4.config.rewards}"
      max_new_tokens: "${jobs.rloo4.config.max_new_tokens}"
      dtype: "${jobs.rloo4.config.dtype}"
      microbatch_tokens: "${jobs.rloo4.config.microbatch_tokens}"
    sharding: {mode: count, count: 2}
    resources: {memory_bytes: 4_000_000_000, gpus: "${jobs.rloo4.resources.gpus:-0}"}
  dpo: &dpo
    <<: *same
    entry: tokenmill.alignment.preferences.dpo.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer, examples: pairs.examples}
    config: &offline
      batch_size: 32
      num_epochs: 1
      learning_rate: "${jobs.rloo4.config.learning_rate}"
      schedule: "${jobs.rloo4.config.schedule}"
      beta: "${jobs.rloo4.config.beta}"
      dtype: "${jobs.rloo4.config.dtype}"
      microbatch_tokens: "${jobs.rloo4.config.microbatch_tokens}"
  dpo-b: {<<: *dpo, config: {<<: *offline, seed: 1}}

  compare:
    <<: *same
    entry: tokenmill.alignment.comparison.run
    inputs:
      <<: *inputs
      rloo4: rloo4
      rloo4-b: rloo4-b
      rloo2: rloo2
      rloo2-b: rloo2-b
      raft4: raft4
      raft4-b: raft4-b
      raft2: raft2
      raft2-b: raft2-b
      reinforce: reinforce
      reinforce-b: reinforce-b
      vanilla: vanilla
      vanilla-b: vanilla-b
      ppo: ppo
      ppo-b: ppo-b
      dpo: dpo
      dpo-b: dpo-b
    config:
      <<: *sampling
      models:
        RLOO k=4: [rloo4, rloo4-b]
        RAFT k=4: [raft4, raft4-b]
        RLOO k=2: [rloo2, rloo2-b]
        RAFT k=2: [raft2, raft2-b]
        REINFORCE: [reinforce, reinforce-b]
        Vanilla PG: [vanilla, vanilla-b]
        PPO: [ppo, ppo-b]
        DPO: [dpo, dpo-b]
