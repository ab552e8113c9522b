# Training: Scaling laws and the best training for a budget
#
# Trains small models at four budgets, each also with a higher and a lower learning rate, batch size and width: 28
# trainings, one in each shard, a quarter of a core-hour in all. The job fit draws power laws through the best of each budget,
# and predicts loss and sizes for a larger one. Its output `size` is an input for that training.
#
#     tokenmill run scaling-ladder --data runs/tokens
#
# - The budget to predict: --set jobs.fit.config.flops=1e14
# - On GPUs: --set jobs.ladder.resources.gpus=1 --set "jobs.ladder.config.flops=[1e16, 3e16, 1e17, 3e17]"
name: scaling-ladder

inputs:
  tokens: null   # token shards
  heldout: null  # validation token shards; those of the run, if --data names one

jobs:
  ladder:
    entry: tokenmill.training.scaling.ladder.run
    inputs: {tokens: tokens, heldout: heldout}
    config:
      flops: [2.5e+11, 5.0e+11, 1.0e+12, 2.0e+12]
    sharding: {mode: count, count: 28}
    resources: {memory_bytes: 4_000_000_000, time_seconds: 14_400}
  fit:
    entry: tokenmill.training.scaling.fit.run
    inputs: {rungs: ladder.rungs}
    sharding: {mode: whole}
