# Training: Llama 135M pretraining on 8 GPUs
#
# One node, with the architecture of SmolLM2-135M and its warmup-stable-decay schedule: a peak learning rate of 3e-3 and
# 20 % decay (arXiv 2502.02737). A million tokens per step and 2,000 warm-up steps are our choice. 20,000 steps are 21
# billion tokens, of its 2,000 billion: set num_steps for more.
#
#     tokenmill run llama-135m --data runs/tokens
#
# The model takes the vocabulary of that run. On a cluster, add --site NAME.
name: llama-135m

inputs:
  tokens: null   # token shards, vocabulary of 49,152
  heldout: null  # validation token shards; those of the run, if --data names one

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, vocab-size, tp, pp, fsdp, save-steps,
          report-to]

jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout}
    layout: gang
    config:
      preset: smollm2-135m
      vocab_size: 49_152
      dtype: bfloat16
      seq_len: 2048
      batch_size: 512
      microbatch_size: 16
      num_steps: 20_000
      num_workers: 2
      schedule: {shape: wsd, peak_learning_rate: 3e-3, warmup_steps: 2000, decay_fraction: 0.2, min_ratio: 0.0}
      heldout_every_steps: 1000
      checkpoint_every_steps: 1000
    resources: {tasks: 8, gpus: 1, time_seconds: 86_400}
