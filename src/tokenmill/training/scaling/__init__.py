"""Scaling laws from small training runs.

``ladder`` trains small models at several compute budgets, with sizes around those of
``planning.scaling_rules``. ``fit`` fits the power laws of ``laws`` to the results, and predicts the best run
for a larger budget.

No module here imports torch until a training run starts.
"""
