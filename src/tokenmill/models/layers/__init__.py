"""The protocol of token mixers, feed-forwards and norms, and the layers that follow it.

config.mixer_of(layer) ──▶ Mixer ──build──▶ a module of torch, in a block
                             └──▶ shapes, memory, FLOPs, state, supported layouts: for plans and engines

no torch   protocol, sizes (its terms), named (a custom class by its name), idle_options (a warning), and a
           module for each mixer of tokenmill, with its sizes and costs; its torch module has the same name
           in ``models``
torch      custom (builds and calls custom layers), measure (their default costs), trial and block_trial
           (their checks)
"""

__all__: list[str] = []
