# Training: Mixture of experts with 30B parameters on 32 GPUs
#
# Pretraining on four nodes, with the architecture of Qwen3-30B-A3B (arXiv 2505.09388, table 2): 128 experts in each
# block, of which a token uses eight. Each node shares the experts, so that tokens travel over NVLink alone. Batch,
# learning rate and the weight of the balance loss are our choice; 150,000 steps are 630 billion tokens.
#
#     tokenmill run moe-30b --data runs/tokens
#
# The model takes the vocabulary of that run. On a cluster, add --site NAME.
name: moe-30b

inputs:
  tokens: null   # token shards, vocabulary of 151,936
  heldout: null  # validation token shards; those of the run, if --data names one

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, vocab-size, tp, pp, fsdp, save-steps,
          report-to]

jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout}
    layout: gang
    config:
      preset: qwen3-30b-a3b
      vocab_size: 151_936
      seq_len: 4096
      batch_size: 1024
      microbatch_size: 2
      num_steps: 150_000
      num_workers: 2
      parallel: {ep: 8}
      schedule: {shape: cosine, peak_learning_rate: 4e-4, warmup_steps: 2000, min_ratio: 0.1}
      heldout_every_steps: 500
      checkpoint_every_steps: 250
      keep_checkpoints_every_steps: 10_000
    resources: {tasks: 32, gpus: 1, time_seconds: 172_800, segments: 14}
