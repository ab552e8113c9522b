# Edition 1 of long-context, for the runs that began with it (docs/reference/older-runs.md). Its jobs must not change.
name: long-context

inputs:
  tokens: null
  heldout: null
  checkpoint: null
  tokenizer: []

jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout, checkpoint: checkpoint}
    layout: gang
    config:
      model:
        vocab_size: 49_152
        hidden_size: 576
        num_layers: 30
        num_heads: 9
        num_kv_heads: 3
        head_dim: 64
        intermediate_size: 1536
        rope_theta: 500_000.0
      dtype: bfloat16
      seq_len: 32_768
      batch_size: 16
      microbatch_size: 1
      num_steps: 1000
      packing: best_fit
      mask_documents: true
      num_workers: 2
      parallel: {cp: 4, recompute: full}
      schedule: {shape: linear, peak_learning_rate: 1e-4, warmup_steps: 50, min_ratio: 0.0}
      heldout_every_steps: 100
      heldout_sequences: 16
    resources: {tasks: 8, gpus: 1, cpus: 8, memory_bytes: 64_000_000_000, time_seconds: 43_200}

benchmarks:
  suite: ""
  models:
    before: {checkpoint: checkpoint, tokenizer: tokenizer}
    after: {checkpoint: train.checkpoint, tokenizer: tokenizer}
  context: "${jobs.train.config.seq_len}"
  resources: {gpus: "${jobs.train.resources.gpus:-0}"}
