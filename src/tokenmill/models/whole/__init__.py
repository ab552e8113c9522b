"""Whole models: models that are not built from tokenmill's blocks.

A whole model is a custom ``nn.Module`` (loaded by ``own``) or a model that the transformers library runs
(``published_config`` and ``published``). Both become a torch module with ``embed``, ``layers``, ``head`` and
``forward``, as docs/reference/custom-models.md specifies.

``model`` wraps that module for training, sampling and checkpoints. ``trial`` checks it, for example for
causality, and ``trace`` measures its shapes, memory and FLOPs. ``kinds`` describes it in a config, without
importing torch. ``encoders`` keeps the encoders of a multimodal model out of its weights.
"""
