# Training: Llama 1.2B pretraining on 8 GPUs
#
# 1.24 billion parameters on one node, with the architecture of Llama 3.2 1B (its config.json). Learning rate and batch
# size follow OLMo 2 (arXiv 2501.00656; the 1B of its repository): 4e-4, cosine decay, 2,000 warm-up steps, two million
# tokens per step. 12,000 steps are 25 billion tokens, twenty per parameter (arXiv 2203.15556).
#
#     tokenmill run llama-1.2b --data runs/tokens
#
# The model takes the vocabulary of that run. On a cluster, add --site NAME.
name: llama-1.2b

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
      preset: llama-1b
      vocab_size: 128_256
      dtype: bfloat16
      seq_len: 4096
      batch_size: 512
      microbatch_size: 4
      num_steps: 12_000
      num_workers: 2
      schedule: {shape: cosine, peak_learning_rate: 4e-4, warmup_steps: 2000, min_ratio: 0.1}
      heldout_every_steps: 500
      checkpoint_every_steps: 500
    resources: {tasks: 8, gpus: 1, time_seconds: 172_800, segments: 2}
