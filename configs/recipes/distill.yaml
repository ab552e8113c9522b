# Alignment: On-policy distillation from a teacher
#
# The student samples answers, and learns the teacher's probabilities of their tokens
# (docs/reference/reinforcement-learning.md).
# Both models have the same tokenizer.json.
#
#     tokenmill run distill --model HuggingFaceTB/SmolLM2-135M-Instruct --teacher runs/sft --data sample://maths
#
# - Benchmarks before and after: --suite instruct --allow-code
name: distill

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  teacher: null        # the same
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  prompts: null        # rows with prompt, question or messages

options: [lr, steps, batch-size, num-generations, max-new-tokens, temperature, beta, lora, suite, report-to,
          system, no-trained-prompt, seed]

jobs:
  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: prompts, tokenizer: tokenizer}
    config: {kind: prompts, max_tokens: auto, columns: {prompt: question}}
    sharding: {over: rows}
  policy:
    entry: tokenmill.alignment.reinforcement.on_policy.run
    inputs: {checkpoint: model, teacher: teacher, tokenizer: examples.tokenizer, examples: examples.examples}
    config: {method: distill, rewards: [], batch_size: 64, num_samples: 4, max_new_tokens: 256, learning_rate: 1.0e-5}
    layout: gang
    resources: {tasks: 1, memory_bytes: 8_000_000_000}

benchmarks:  # docs/reference/evaluation.md
  suite: ""  # none
  models:
    before: {checkpoint: model, tokenizer: examples.tokenizer}
    after: {checkpoint: policy.checkpoint, tokenizer: examples.tokenizer}
  resources: {gpus: "${jobs.policy.resources.gpus:-0}"}
