# Training: Data mixture weights by regression over small trainings
#
# Trains a swarm of small models on random mixtures of the sources, fits their loss on the targets as a function of the
# weights (arXiv 2403.16952), and proposes the best weights that read no source more than four times. New trainings with
# three seeds then compare them with natural and equal shares. The recipe mixture-training takes the result.
#
#     tokenmill run mixture --run-dir runs/mix --data data/web data/code --targets data/valid.jsonl
#
# - Benchmarks as targets, in bits per byte of their right answers: --items high-signal
# - The length of the planned training, which caps small sources: --set jobs.design.config.tokens=2e10
# - On GPUs: --set jobs.swarm.resources.gpus=1 --set jobs.design.config.flops=1e17
name: mixture

inputs:
  sources: null  # documents: a list with a folder, file, glob or run for each source
  # One or both of targets and items:
  targets: []    # validation documents that are in no source: a folder or a file for each target
  items: []      # a suite, benchmarks by name, or files of their rows or of prepared items
  tasks: []      # definitions of custom benchmarks, as in configs/evaluation
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [text-column, vocab-size]

jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: sources}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: sources, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0, by_source: true}
    sharding: {over: documents}
  target-tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: targets, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0, by_source: true}
    sharding: {mode: whole}
  answers:
    entry: tokenmill.evaluation.analysis.right_answers.run
    inputs: {items: items, tasks: tasks, tokenizer: tokenizer.tokenizer}
    config: {max_items: 500}
    sharding: {mode: whole}

  design:
    entry: tokenmill.training.mixing.design.run
    inputs: {tokens: tokens.train, targets: target-tokens.train, answers: answers.answers, tokenizer: tokenizer.tokenizer}
    config: {flops: 1.0e+12, max_epochs: 4}
    sharding: {mode: whole}
  swarm:
    entry: tokenmill.training.mixing.swarm.run
    inputs: {design: design.design, tokens: tokens.train, targets: target-tokens.train, answers: answers.answers}
    sharding: {mode: count, count: 24}
    resources: {memory_bytes: 4_000_000_000, time_seconds: 14_400}
  fit:
    entry: tokenmill.training.mixing.fit.run
    inputs: {design: design.design, runs: swarm.runs}
    config: {num_seeds: 3}
    sharding: {mode: whole}

  check:
    entry: tokenmill.training.mixing.swarm.run
    inputs: {design: fit.design, tokens: tokens.train, targets: target-tokens.train, answers: answers.answers}
    sharding: {mode: count, count: 9}
    resources: ${jobs.swarm.resources}
  compare:
    entry: tokenmill.evaluation.analysis.mixtures.run
    inputs: {runs: check.runs}
    sharding: {mode: whole}
