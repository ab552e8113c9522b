"""Custom losses and callbacks that users plug into pretraining.

interfaces     the protocols that a user's classes follow, and their types in a recipe (no torch)
losses         computes custom losses, in the last pipeline stage
trial          tries out the losses before training, also for ``tokenmill plan``
callbacks      calls the callbacks on every rank, before and after the optimizer update
steps          the objects that describe a step to a callback
weight_guard   detects a callback that changes the weights directly
"""
