"""Optimizers, and everything else that turns gradients into an update of the weights.

gradients ─▶ clipping ─▶ guard ─▶ the optimizer

table, entry                           list the optimizers, and the size of their state
optimizer, muon, torch_optimizer       AdamW, Muon, and any ``torch.optim`` class
class_options, probe, parameter_update check, try out and run a ``torch.optim`` class
optimizer_config, rules, mup           the options, per-parameter rules, and muP's scaling
guard                                  skips or rolls back steps with a bad loss or gradient
weights                                access to the master weights between two steps
"""
