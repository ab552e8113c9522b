"""``tokenmill doctor --recipe``: the first-step check of a recipe's jobs, on random weights and tokens.

    planning (a gang for each job) ──► job ──► rank (random_inputs) ──► verdicts ──► results

``config``, ``job`` and ``results`` import no torch.
"""

__all__: list[str] = []
