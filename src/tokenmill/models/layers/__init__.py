"""The interface of a transformer block's layers, and the layers that implement it.

A layer is a token mixer (such as attention or Mamba-2), a feed-forward or a norm. A ``Mixer`` object, which
``config.mixer_of(layer)`` returns, builds the torch module of a block. It also reports its shapes, memory,
FLOPs, state and supported parallel layouts to the planner and the inference engine.

These modules do not import torch: ``protocol`` defines the interface, ``sizes`` has the types in which layers
report their sizes, ``named`` loads a custom class by its name, and ``idle_options`` warns of unused attention
options. ``attention``, ``mamba`` and ``delta_net`` describe the built-in mixers, whose torch modules have the
same names in ``models``.

These modules need torch: ``custom`` builds and calls custom layers, ``measure`` estimates their default
costs, and ``trial`` and ``block_trial`` check them for mistakes.
"""
