# Training: Learning rate sweep and transfer over widths with muP
#
# Finds the learning rate of a wide model on a narrow one (arXiv 2203.03466). Five learning rates at width 128, and the
# same five at width 256, where the best should be the same.
#
#     tokenmill run mup-sweep --data SHARDS --heldout HELDOUT_SHARDS
#
# - Other learning rates: --sweep jobs.narrow.config.schedule.peak_learning_rate=3e-4,1e-3,3e-3
# - All trainings: --set jobs.narrow.config.num_steps=1000 --set jobs.wide.config.num_steps=1000
# - One of them: --set jobs.wide-3.config.schedule.peak_learning_rate=5e-3
name: mup-sweep

inputs:
  tokens: null   # token shards, vocabulary of 4,096, as llama-10m makes them
  heldout: null  # validation token shards; those of the run, if --data names one

sweep:  # docs/reference/sweeps.md; the labels name the jobs narrow-1 to narrow-5 and wide-1 to wide-5
  jobs.narrow.config.schedule.peak_learning_rate: {1: 1e-3, 2: 2e-3, 3: 4e-3, 4: 8e-3, 5: 1.6e-2}

options: [fsdp, save-steps, report-to]

jobs:
  narrow:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout}
    layout: gang
    config:
      model:
        vocab_size: 4096
        hidden_size: 128
        num_layers: 4
        num_heads: 2
        num_kv_heads: 2
        head_dim: 64
        intermediate_size: 352
        mup_base_hidden_size: 128
      seq_len: 256
      batch_size: 16
      microbatch_size: 4
      num_steps: 500
      schedule: {shape: cosine, peak_learning_rate: 1e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  wide:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout}
    layout: gang
    config:
      model:
        vocab_size: 4096
        hidden_size: 256
        num_layers: 4
        num_heads: 4
        num_kv_heads: 4
        head_dim: 64
        intermediate_size: 704
        mup_base_hidden_size: 128
      seq_len: 256
      batch_size: 16
      microbatch_size: 4
      num_steps: 500
      schedule:
        shape: cosine
        peak_learning_rate: ${jobs.narrow.config.schedule.peak_learning_rate}
        warmup_steps: 50
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  # Plots the last loss over the learning rate, with a line for each width.
  sweep:
    entry: tokenmill.training.sweep.run
    inputs: {narrow-*: narrow-*.metrics, wide-*: wide-*.metrics}
    config:
      lines: {width 128: [narrow-*], width 256: [wide-*]}
    sharding: {mode: whole}
