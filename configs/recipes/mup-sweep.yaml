# Training: Learning rate sweep and transfer over widths with muP
#
# Finds the learning rate of a wide model on a narrow one (arXiv 2203.03466). Five learning rates at width 128, and the
# same five at width 256, where the best should be the same; tools/compare/coordinate_check shows why. The job sweep
# plots the held-out losses. To change a learning rate: --set jobs.wide-3.config.schedule.peak_learning_rate=…
name: mup-sweep

inputs:
  tokens: null   # token shards, vocabulary of 4,096, as llama-10m makes them
  heldout: null  # validation token shards

jobs:
  narrow-1:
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
  narrow-2:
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
      schedule: {shape: cosine, peak_learning_rate: 2e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  narrow-3:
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
      schedule: {shape: cosine, peak_learning_rate: 4e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  narrow-4:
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
      schedule: {shape: cosine, peak_learning_rate: 8e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  narrow-5:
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
      schedule: {shape: cosine, peak_learning_rate: 1.6e-2, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  wide-1:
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
      schedule: {shape: cosine, peak_learning_rate: 1e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  wide-2:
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
      schedule: {shape: cosine, peak_learning_rate: 2e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  wide-3:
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
      schedule: {shape: cosine, peak_learning_rate: 4e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  wide-4:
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
      schedule: {shape: cosine, peak_learning_rate: 8e-3, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  wide-5:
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
      schedule: {shape: cosine, peak_learning_rate: 1.6e-2, warmup_steps: 50}
      heldout_every_steps: 100
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
  sweep:
    entry: tokenmill.training.sweep.run
    inputs:
      narrow-1: narrow-1.metrics
      narrow-2: narrow-2.metrics
      narrow-3: narrow-3.metrics
      narrow-4: narrow-4.metrics
      narrow-5: narrow-5.metrics
      wide-1: wide-1.metrics
      wide-2: wide-2.metrics
      wide-3: wide-3.metrics
      wide-4: wide-4.metrics
      wide-5: wide-5.metrics
    config:
      lines:
        width 128: [narrow-1, narrow-2, narrow-3, narrow-4, narrow-5]
        width 256: [wide-1, wide-2, wide-3, wide-4, wide-5]
    sharding: {mode: whole}
