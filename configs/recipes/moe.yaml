# Training: Mixture of experts (MoE) with expert parallelism
#
# Eight experts per layer, top-2 routing (as Mixtral, arXiv 2401.04088), expert parallel over two ranks. On GPUs:
# --set jobs.train.config.preset=mixtral-8x and set tasks and ep to a divisor of the number of experts.
#
#     tokenmill run moe --data DOCUMENTS
name: moe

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
      preset: mixtral-8x-cpu
      seq_len: 256
      batch_size: 16
      microbatch_size: 4
      num_steps: 1000
      parallel: {ep: 2}
      schedule: {shape: cosine, peak_learning_rate: 2e-3, warmup_steps: 50}
    resources: {tasks: 2, memory_bytes: 4_000_000_000, time_seconds: 36_000}
