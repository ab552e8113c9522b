# Evaluation: Evaluation of checkpoints as a training writes them
#
# The recipe form of `tokenmill evaluate TRAINING --follow`. Each checkpoint is kept until short jobs have scored it,
# and the run ends when the training does.
#
#     tokenmill run follow-training --folder TRAINING --items high-signal
#
# TRAINING is the run folder of a training. The scores appear beside its loss in `tokenmill ui` and in its report.
name: follow-training

options:
  - {name: folder, key: jobs.follow.config.models}
  - {name: items, key: jobs.follow.config.tasks}
  - {name: tokenizer, key: jobs.follow.config.tokenizer}

jobs:
  # The jobs that score a checkpoint are added when it appears.
  follow:
    entry: tokenmill.evaluation.following.run
    config:
      models: [TRAINING]  # the run, or one of its jobs as RUN:JOB
      benchmarks: {}      # further options, such as {limit: 200, resources: {gpus: 1}}
    sharding: {mode: whole}
