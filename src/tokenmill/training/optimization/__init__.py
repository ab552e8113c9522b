"""The update of the weights.

gradients ─▶ clipping ─▶ guard ─▶ an entry of table: optimizer (AdamW), muon or torch_optimizer

Options: optimizer_config, rules, mup. A torch.optim class: class_options, probe, parameter_update.
Between two steps: weights.
"""

__all__: list[str] = []
