# Evaluation: Scores on requests of lm-evaluation-harness
#
# Answers the requests in shards, and has lm-eval score the answers. `tokenmill evaluate` writes the requests and
# runs these jobs by itself; this recipe is for a folder of tokenmill.evaluation.harness.prepare.write_requests.
#
#     tokenmill run lm-eval --requests FOLDER --model MODEL
name: lm-eval

inputs:
  requests: null    # the folder of requests
  checkpoint: null  # a folder with an index.json, or a Hugging Face or GGUF model
  tokenizer: null   # only for a checkpoint: its tokenizer.json

options: [tp]

jobs:
  answers:
    entry: tokenmill.evaluation.harness.jobs.run_answers
    inputs: {requests: requests, checkpoint: checkpoint, tokenizer: tokenizer}
    sharding: {mode: count, count: 8}
    resources: {memory_bytes: 4_000_000_000}
  scores:
    entry: tokenmill.evaluation.harness.jobs.run_scores
    inputs: {requests: requests, answers: answers.answers}
    config:
      sandbox: {allow: false}  # true for tasks that run generated programs
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
