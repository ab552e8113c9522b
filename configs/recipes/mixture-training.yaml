# Training: Pretraining with the weights of the recipe mixture
#
# Chooses model and steps for a budget, and trains on the sources by their fitted weights. A training that would read a
# source more often than the weights allow is refused.
#
#     tokenmill run mixture-training --tokens runs/mix:tokens.train \
#         --heldout runs/mix:target-tokens.train --weights runs/mix:fit.weights
#
# - A better model: --minutes 60
name: mixture-training

inputs:
  tokens: null   # token shards in a folder for each source: RUN:tokens.train
  heldout: null  # validation token shards of the target: RUN:target-tokens.train
  weights: null  # RUN:fit.weights

options: [minutes, seq-len, steps, lr, report-to, seed]

jobs:
  size:
    entry: tokenmill.training.planning.sizing.run
    inputs: {tokens: tokens, heldout: heldout}
    config: {minutes: 10, max_epochs: 1}
    sharding: {mode: whole}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout, size: size.size, weights: weights}
    layout: gang
    resources: {tasks: 1}
