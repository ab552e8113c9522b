# Training: Llama 8B on 64 GPUs, with tensor parallelism
#
# Pretraining on eight nodes, with the architecture and peak learning rate of Llama 3 8B (arXiv 2407.21783, table 3);
# 8,000 warm-up steps and sequences of 8,192 tokens as for the largest model in section 3.4.1. Four million tokens per
# step and the decay to 10 % are our choice. Tensor parallel over pairs of GPUs. 38,000 steps are 160 billion tokens,
# twenty per parameter (arXiv 2203.15556). `tokenmill plan` shows which other layouts fit.
#
#     tokenmill run llama-8b --data runs/tokens
#
# The model takes the vocabulary of that run. On a cluster, add --site NAME.
name: llama-8b

inputs:
  tokens: null   # token shards, vocabulary of 128,256
  heldout: null  # validation token shards; those of the run, if --data names one

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, vocab-size, tp, pp, fsdp, save-steps,
          report-to]

jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout}
    layout: gang
    config:
      preset: llama-8b
      vocab_size: 128_256
      dtype: bfloat16
      seq_len: 8192
      batch_size: 512
      microbatch_size: 1
      num_steps: 38_000
      num_workers: 2
      parallel: {tp: 2, sequence_parallel: true}
      schedule: {shape: cosine, peak_learning_rate: 3e-4, warmup_steps: 8000, min_ratio: 0.1}
      heldout_every_steps: 500
      checkpoint_every_steps: 250
      keep_checkpoints_every_steps: 5000
    resources: {tasks: 64, gpus: 1, time_seconds: 172_800, segments: 4}
