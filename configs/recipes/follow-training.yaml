# Evaluation: Evaluation of checkpoints as a training writes them
#
# Evaluates in a separate job, beside a running training. Results appear in this job's progress/results while it runs.
#
#     tokenmill run follow-training --folder /TRAINING/jobs/train-ID/progress \
#         --tokenizer /TRAINING:tokenizer.tokenizer --items high-signal
#
# /TRAINING is the absolute path of the training's run folder. Give the training keep_checkpoints_every_steps, or it may
# delete a checkpoint before it is evaluated.
name: follow-training

inputs:
  tokenizer: null  # tokenizer.json of the model
  items: null      # a suite, benchmarks by name, or files, as for the recipe evaluate

options:
  - {name: folder, key: jobs.follow.config.folder}

jobs:
  follow:
    entry: tokenmill.evaluation.follow.run
    inputs: {tokenizer: tokenizer, items: items}
    config:
      folder: train           # set the checkpoint folder; a job name works if you copy this job into the training's recipe
      last_step: 0            # stop after this step; 0: no limit
      patience_seconds: 3600  # or after this long without a new checkpoint
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000, time_seconds: 36_000}
