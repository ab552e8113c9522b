# Evaluation: Data ablation of two datasets, with benchmark curves
#
# Small models are trained on two sets of documents, two seeds each, and evaluated during training (as in FineWeb,
# arXiv 2406.17557, section 3.1). All share the tokenizer, items and held-out text. The learning rate is constant after
# warm-up, so every checkpoint equals a training of that length. The last jobs report which set is ahead, and which
# benchmarks give signal at this size.
#
#     tokenmill run ablation --first DOCUMENTS --second OTHER_DOCUMENTS \
#         --heldout HELDOUT_DOCUMENTS --items high-signal \
#         --tokenizer tokenizer.json
name: ablation

inputs:
  first: null      # documents
  second: null     # documents
  heldout: null    # validation documents, from neither set
  items: null      # a suite such as high-signal, benchmarks by name, or files of multiple choice items
  tokenizer: null  # a tokenizer.json

options: [fsdp, save-steps, report-to]

jobs:
  first-tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: first, tokenizer: tokenizer}
    config: {heldout_share: 0.0}
    sharding: {over: documents}
  second-tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: second, tokenizer: tokenizer}
    config: {heldout_share: 0.0}
    sharding: {over: documents}
  heldout-tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: heldout, tokenizer: tokenizer}
    config: {heldout_share: 0.0}
    sharding: {over: documents}

  first-0:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: first-tokens.train, heldout: heldout-tokens.train}
    layout: gang
    config: &training
      preset: llama-10m
      seq_len: 256
      batch_size: 16
      microbatch_size: 4
      num_steps: 1500
      seed: 0
      schedule: {shape: constant, peak_learning_rate: 1e-3, warmup_steps: 50}
      heldout_every_steps: 250
      checkpoint_every_steps: 250
      keep_checkpoints_every_steps: 250
    resources: &ranks {tasks: 2, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  first-1:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: first-tokens.train, heldout: heldout-tokens.train}
    layout: gang
    config: {<<: *training, seed: 1}
    resources: *ranks
  second-0:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: second-tokens.train, heldout: heldout-tokens.train}
    layout: gang
    config: *training
    resources: *ranks
  second-1:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: second-tokens.train, heldout: heldout-tokens.train}
    layout: gang
    config: {<<: *training, seed: 1}
    resources: *ranks

  # Every checkpoint is a shard.
  evaluate-first-0:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: first-0.checkpoints, tokenizer: tokenizer, items: items, heldout: heldout-tokens.train}
    sharding: {mode: whole, each: checkpoint}
    resources: {tasks: 6}
  evaluate-first-1:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: first-1.checkpoints, tokenizer: tokenizer, items: items, heldout: heldout-tokens.train}
    sharding: {mode: whole, each: checkpoint}
    resources: {tasks: 6}
  evaluate-second-0:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: second-0.checkpoints, tokenizer: tokenizer, items: items, heldout: heldout-tokens.train}
    sharding: {mode: whole, each: checkpoint}
    resources: {tasks: 6}
  evaluate-second-1:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: second-1.checkpoints, tokenizer: tokenizer, items: items, heldout: heldout-tokens.train}
    sharding: {mode: whole, each: checkpoint}
    resources: {tasks: 6}

  compare:
    entry: tokenmill.evaluation.analysis.compare.run
    inputs: &results
      evaluate-first-0: evaluate-first-0.results
      evaluate-first-1: evaluate-first-1.results
      evaluate-second-0: evaluate-second-0.results
      evaluate-second-1: evaluate-second-1.results
    config:
      variants:
        first: [evaluate-first-0, evaluate-first-1]
        second: [evaluate-second-0, evaluate-second-1]
    sharding: {mode: whole}
  signal:
    entry: tokenmill.evaluation.analysis.signal.run
    inputs: *results
    config:
      runs:
        first: {"0": [evaluate-first-0], "1": [evaluate-first-1]}
        second: {"0": [evaluate-second-0], "1": [evaluate-second-1]}
    sharding: {mode: whole}
