# Alignment: GRPO with tool calls over several turns (agentic RL)
#
# The model calls a calculator, reads its results and answers; the last number of its answer counts. Clip-higher,
# dynamic sampling and masking are DAPO's (Yu et al. 2025, arXiv 2503.14476; docs/reference/reinforcement-learning.md).
#
#     tokenmill run tool-use --run-dir runs/tools --model MODEL --data ROWS
#
# Rows: {"question": "What is 37 * 54?", "answer": "1998"}. The model's chat template must have tools, and the model
# must call one now and then; sft teaches that.
#
# - An environment in TRL's convention: --set 'jobs.policy.config.environment={factory: mine.Shop}'
# - Benchmarks before and after: --suite instruct --allow-code
name: tool-use

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  problems: null       # rows with prompt or question, and answer

options: [reward, lr, steps, batch-size, num-generations, max-new-tokens, temperature, beta, lora, suite, report-to,
          system, no-trained-prompt, seed]

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: problems, tokenizer: tokenizer}
    config: {kind: prompts, max_tokens: auto, columns: {prompt: question}}
    sharding: {over: rows}
  policy:
    entry: tokenmill.alignment.reinforcement.on_policy.run
    inputs: &inputs {checkpoint: model, tokenizer: examples.tokenizer, examples: examples.examples}
    config:
      method: grpo
      environment: {tools: [tokenmill.alignment.reinforcement.calculator.calculate], max_added_tokens: 512}
      rewards: [{kind: checker, checker: number, column: answer}]
      batch_size: 64
      num_samples: 8
      num_minibatches: 2
      max_new_tokens: 512  # all turns and results together
      beta: 0.0
      clip_high: 0.28
      dynamic_sampling: true
      mask_truncated_completions: true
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
