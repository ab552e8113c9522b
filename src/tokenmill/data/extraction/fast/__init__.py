"""The extractor ``fast``: an HTML parser in Numba, and learned models that judge each text block.

    page ─scan─> blocks ─features─> first trees ─context─> trees and network ─choice─> layout

A *block* is a run of text between block-level tags. Decision trees score each block from its features.
Further trees and a small neural network then score it again, knowing the first scores of the other blocks.

    reading     ``names``, ``markup``, ``page_tree``, ``scan``; ``formulas``, ``mathml``, ``attributes``
    judging     ``features``, ``page_features``, ``context``, ``trees``, ``network``, ``choice``
    writing     ``block_text``, ``inline``, ``grid``, ``lists``, ``layout``; ``picking``

``text`` connects these modules, and ``tools/train_extractor`` trains the models.

Blocks and shallow features: Kohlschütter et al. 2010, "Boilerplate detection using shallow text features",
WSDM.
"""

NEWEST_VERSION = 2
"""The version of the weights and rules, which is part of a job's identity."""
