# Evaluation: Benchmark curves during the training of a small Llama
#
# Evaluates the weights every 200 steps, without keeping checkpoints. Training pauses during evaluation, so use few
# items. `tokenmill evaluate RUN --follow` evaluates in separate jobs.
#
#     tokenmill run train-and-evaluate --data "texts/*.jsonl" --items high-signal
name: train-and-evaluate

inputs:
  documents: null  # document files: the output of any recipe, JSON lines, Parquet
  items: null      # a suite, benchmarks by name, or files, as for the recipe evaluate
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
    entry: tokenmill.evaluation.in_training.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, tokenizer: tokenizer.tokenizer, items: items}
    layout: gang
    config:
      every_steps: 200
      evaluation: {max_items: 200}
      trainer:
        preset: llama-10m
        seq_len: 256
        batch_size: 16
        microbatch_size: 4
        num_steps: 2000
        schedule: {shape: wsd, peak_learning_rate: 2e-3, warmup_steps: 100}
        heldout_every_steps: 200
        checkpoint_every_steps: 200
    resources: {tasks: 1, memory_bytes: 4_000_000_000, time_seconds: 36_000}
