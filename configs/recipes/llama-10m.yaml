# Training: Llama 10M pretraining on a CPU, from documents
#
# Trains a tokenizer, writes token shards, and trains the model with data parallelism over two ranks. Tensor or pipeline
# parallelism computes the same: --tp 2 or pp=2
#
#     tokenmill run llama-10m --data runs/documents --steps 200
name: llama-10m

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
      preset: llama-10m
      seq_len: 256
      batch_size: 16
      microbatch_size: 4
      num_steps: 2000
      schedule: {shape: wsd, peak_learning_rate: 2e-3, warmup_steps: 100}
      heldout_every_steps: 200
      checkpoint_every_steps: 200
    resources: {tasks: 2, memory_bytes: 4_000_000_000, time_seconds: 36_000}
