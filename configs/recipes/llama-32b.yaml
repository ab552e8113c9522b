# Training: Llama 32B on 64 GPUs, with sharded data parallelism
#
# Pretraining on eight nodes, without tensor or pipeline parallelism: the trainer chooses the sharding and activation
# recomputation that fit, and `tokenmill plan` shows them. Batches of eight million tokens and the peak learning rate
# are those of Olmo 3 32B; warm-up and decay are our choice. 80,000 steps are 670 billion tokens, twenty per parameter
# (arXiv 2203.15556). On more nodes, add `parallel: {shard_group_size: 64}`.
#
#     tokenmill run llama-32b --data runs/tokens
#
# The model takes the vocabulary of that run. On a cluster, add --site NAME.
name: llama-32b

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
      preset: llama-32b
      vocab_size: 128_256
      seq_len: 8192
      batch_size: 1024
      microbatch_size: 1
      num_steps: 80_000
      num_workers: 2
      schedule: {shape: cosine, peak_learning_rate: 6e-4, warmup_steps: 2000, min_ratio: 0.1}
      heldout_every_steps: 500
      checkpoint_every_steps: 100
      keep_checkpoints_every_steps: 5000
    resources: {tasks: 64, gpus: 1, time_seconds: 172_800, segments: 8}
