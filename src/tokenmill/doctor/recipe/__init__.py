"""``tokenmill doctor --recipe``: run the first-step check of a recipe's jobs on random weights and tokens.

The first-step check compares a model's results with those of plain mode, in which all fast paths are off. The
doctor starts one gang for each job of the recipe, and collects the verdicts that the gangs store:

    planning (a gang for each job) ──► job ──► rank (random_inputs) ──► verdicts ──► results

``config``, ``job`` and ``results`` do not import torch.
"""
