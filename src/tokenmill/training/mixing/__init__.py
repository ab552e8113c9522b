"""Choose data mixture weights by regression over many small training runs (the recipe ``mixture``).

    design ──► swarm ──► fit ──► swarm again: fitted, natural and equal shares, with several seeds
                          └────► mixture_weights: the input of a training job

The *swarm* is the set of small runs, each on another mixture of the sources. A *target* is a held-out text or
a benchmark whose loss is to be minimised. ``regression`` has the mathematics, and ``answers`` turns
benchmarks into targets. No module here imports torch until a model is trained.
"""
