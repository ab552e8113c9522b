"""Data mixture weights by regression over small trainings (the recipe ``mixture``).

    design ──► swarm ──► fit ──► swarm again: fitted, natural and equal shares, with several seeds
                          └────► mixture_weights: the input of a training

``regression`` has the mathematics, and ``answers`` makes targets of benchmarks. No module here imports torch
before a training runs.
"""

__all__: list[str] = []
