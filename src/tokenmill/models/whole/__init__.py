"""Models that are not built from tokenmill's blocks: a custom ``nn.Module``, or a model of transformers.

    model.module ──own──────────────────────────┐    a module with     ┌── model: trains, samples, is stored
                                                ├──▶ embed, layers, ───┼── trial: causal? packs? keeps state?
    config.json ──published_config──▶ published ┘    head, forward     └── trace: shapes, memory, FLOPs

docs/reference/custom-models.md states what such a module must have.
``kinds`` is the part that needs no torch.
"""

__all__: list[str] = []
