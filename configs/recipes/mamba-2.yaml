# Training: Mamba-2 state space model, in a size for CPUs
#
# Mamba-2 layers (arXiv 2405.21060) instead of attention. On a GPU: --set jobs.train.config.preset=mamba2-130m with
# longer sequences and larger batches.
#
#     tokenmill run mamba-2 --data DOCUMENTS
name: mamba-2

inputs:
  documents: null  # document files: the output of any recipe, JSON lines, Parquet
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, vocab-size, tp, pp, fsdp, save-steps,
          report-to]

jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: documents}
    config: {vocab_size: 4096}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout}
    layout: gang
    config:
      preset: mamba2-cpu
      seq_len: 256
      batch_size: 16
      microbatch_size: 4
      num_steps: 1000
      schedule: {shape: cosine, peak_learning_rate: 2e-3, warmup_steps: 50}
    resources: {tasks: 2, memory_bytes: 4_000_000_000, time_seconds: 36_000}
