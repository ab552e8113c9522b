# Training: Llama 70B on 512 GPUs: tensor and pipeline parallelism
#
# Pretraining on 64 nodes, with the architecture and peak learning rate of Llama 3 70B (arXiv 2407.21783, table 3);
# 8,000 warm-up steps and sequences of 8,192 tokens as for the largest model in section 3.4.1. The point where the batch
# size grows from four to eight million tokens, and the decay to 10 %, are our choice. Tensor parallel within a node,
# pipeline parallel over four nodes with four interleaved chunks each (arXiv 2104.04473); the output layer costs the
# last stage about one layer.
#
#     tokenmill run llama-70b --data runs/tokens
#
# The model takes the vocabulary of that run. On a cluster, add --site NAME.
name: llama-70b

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
      preset: llama-70b
      vocab_size: 128_256
      dtype: bfloat16
      seq_len: 8192
      batch_size: "0:512 250B:1024"
      microbatch_size: 1
      num_steps: 200_000
      num_workers: 2
      parallel:
        tp: 8
        sequence_parallel: true
        pp: 4
        pipeline: interleaved
        chunks_per_rank: 4
        head_cost: 1.0
      schedule: {shape: cosine, peak_learning_rate: 1.5e-4, warmup_steps: 8000, min_ratio: 0.1}
      heldout_every_steps: 1000
      checkpoint_every_steps: 250
      keep_checkpoints_every_steps: 5000
    resources: {tasks: 512, gpus: 1, time_seconds: 172_800, segments: 8}
