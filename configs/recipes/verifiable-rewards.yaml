# Alignment: GRPO with verifiable rewards (RLVR)
#
# Reinforcement learning on answers that a program can check (Shao et al. 2024, arXiv 2402.03300;
# docs/guide/grpo.md).
#
#     tokenmill run verifiable-rewards --run-dir runs/maths --model HuggingFaceTB/SmolLM2-135M-Instruct \
#         --data sample://maths
#
# Rows as GSM8K has them: {"question": "What is 17 + 25?", "answer": "42"}. The last number of an answer counts.
#
# - Benchmarks before and after: --suite reasoning
name: verifiable-rewards

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  problems: null       # rows with prompt or question, and answer; try sample://maths
  eval_data: []        # validation rows; without them, a share of the data is held out

options: [reward, lr, steps, batch-size, num-generations, max-new-tokens, temperature, beta, lora, suite, report-to,
          system, no-trained-prompt, seed]

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: problems, tokenizer: tokenizer, heldout_rows: eval_data}
    config: {kind: prompts, max_tokens: auto, columns: {prompt: question}}
    sharding: {over: rows}
  policy:
    entry: tokenmill.alignment.reinforcement.on_policy.run
    inputs: &inputs {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config:
      method: grpo
      rewards: [{kind: checker, checker: number, column: answer}]
      batch_size: 64
      num_samples: 8
      max_new_tokens: 256
      beta: 0.04
      learning_rate: 1.0e-6
    layout: gang
    resources: {tasks: 1, memory_bytes: 6_000_000_000}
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
