# Training: SmolLM3 3B in stages, with checkpoint averaging
#
# For 384 GPUs. Model, batch, schedule and mixtures follow https://huggingface.co/blog/smollm3: 10 trillion tokens at one
# learning rate, a decay to zero over 1.1 trillion with more code and maths, then 50 billion tokens at 32,768 positions.
# Each stage starts from the last one's checkpoint, so a changed decay does not repeat the main run. The blog's second
# extension, to 65,536, is left out. Our choices: skipping outliers, the learning rate of the long context, and, as for
# Olmo 3, the mean of its last three checkpoints.
#
# The published configs (github.com/huggingface/smollm) differ from the blog: they decay from step 4,198,001 over 522,000
# steps, and their 32K stage has a RoPE base of 2,000,000 and 20,000 steps of 72 sequences, with a cosine schedule.
#
#     tokenmill run smollm3 --web WEB_SHARDS --code CODE_SHARDS --maths MATHS_SHARDS --heldout HELDOUT_SHARDS
name: smollm3

inputs:
  web: null      # token shards, vocabulary of 128,256
  code: null     # token shards
  maths: null    # token shards
  heldout: null  # validation token shards; those of the run, if --data names one

options: [fsdp, save-steps, report-to]

jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {web: web, code: code, maths: maths, heldout: heldout}
    layout: gang
    config:
      model:
        vocab_size: 128_256
        hidden_size: 2048
        num_layers: 36
        num_heads: 16
        num_kv_heads: 4
        head_dim: 128
        intermediate_size: 11_008
        norm_eps: 1.0e-6
        rope_theta: 50_000.0
        no_rope_layers: [3, 7, 11, 15, 19, 23, 27, 31, 35]
      seq_len: 4096
      batch_size: 576
      microbatch_size: 3
      num_steps: 4_238_000
      mixture: {web: "0:0.85 8T:0.75", code: "0:0.12 8T:0.15", maths: "0:0.03 8T:0.10"}
      mask_documents: true
      num_workers: 2
      parallel: {tp: 2, sequence_parallel: true}
      schedule: {shape: constant, peak_learning_rate: 2e-4, warmup_steps: 2000}
      optimizer:
        rules:  # no weight decay for the embedding, nor for vectors
          - {names: embed, weight_decay_factor: 0.0}
          - {min_dims: 2}
          - {weight_decay_factor: 0.0}
      guard: {outlier_deviations: 6.0, spike_window_steps: 128}
      heldout_every_steps: 2000
      checkpoint_every_steps: 2000
      keep_checkpoints_every_steps: 200_000
    resources: {tasks: 384, gpus: 1, time_seconds: 172_800, segments: 16}

  decay:
    entry: tokenmill.training.trainer.run
    inputs: {web: web, code: code, maths: maths, heldout: heldout, checkpoint: train.checkpoint}
    layout: gang
    config:
      start: state
      model: ${jobs.train.config.model}
      seq_len: ${jobs.train.config.seq_len}
      batch_size: ${jobs.train.config.batch_size}
      microbatch_size: ${jobs.train.config.microbatch_size}
      num_steps: 4_704_000  # those of the main run count too
      # Tokens count from the start of the main run. Every source continues with its next unread sample.
      mixture: {web: "0:0.85 8T:0.75 10T:0.63", code: "0:0.12 8T:0.15 10T:0.24", maths: "0:0.03 8T:0.10 10T:0.13"}
      mask_documents: true
      num_workers: 2
      parallel: ${jobs.train.config.parallel}
      schedule:
        shape: wsd
        peak_learning_rate: ${jobs.train.config.schedule.peak_learning_rate}
        warmup_steps: ${jobs.train.config.schedule.warmup_steps}
        decay_steps: 466_000
        decay_shape: linear
        min_ratio: 0.0
      optimizer: ${jobs.train.config.optimizer}
      guard: ${jobs.train.config.guard}
      heldout_every_steps: 2000
      checkpoint_every_steps: 2000
    resources: {tasks: 384, gpus: 1, time_seconds: 172_800, segments: 2}

  long:
    entry: tokenmill.training.trainer.run
    inputs: {web: web, code: code, maths: maths, heldout: heldout, checkpoint: decay.checkpoint}
    layout: gang
    config:
      model:
        vocab_size: ${jobs.train.config.model.vocab_size}
        hidden_size: ${jobs.train.config.model.hidden_size}
        num_layers: ${jobs.train.config.model.num_layers}
        num_heads: ${jobs.train.config.model.num_heads}
        num_kv_heads: ${jobs.train.config.model.num_kv_heads}
        head_dim: ${jobs.train.config.model.head_dim}
        intermediate_size: ${jobs.train.config.model.intermediate_size}
        norm_eps: ${jobs.train.config.model.norm_eps}
        no_rope_layers: ${jobs.train.config.model.no_rope_layers}
        rope_theta: 1_500_000.0
      seq_len: 32_768
      batch_size: 96
      microbatch_size: 1
      num_steps: 16_000
      mixture: {web: 0.63, code: 0.24, maths: 0.13}
      seed: 1  # another order of samples than in the main run
      mask_documents: true
      num_workers: 2
      parallel: {tp: 2, cp: 2, sequence_parallel: true}
      schedule: {shape: linear, peak_learning_rate: 2e-5, warmup_steps: 200, min_ratio: 0.0}
      optimizer: ${jobs.train.config.optimizer}
      guard: ${jobs.train.config.guard}
      heldout_every_steps: 1000
      checkpoint_every_steps: 500
      keep_checkpoints_every_steps: 1000
    resources: {tasks: 384, gpus: 1, time_seconds: 86_400}

  average:
    entry: tokenmill.training.checkpointing.average.run
    inputs: {checkpoints: long.checkpoints}
    config: {last: 3}
    sharding: {mode: whole}
    resources: {memory_bytes: 8_000_000_000}
