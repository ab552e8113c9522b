"""One configurable decoder for all model families, and its import from and export to other formats.

    ids [B, S] ──► embed ──► block ──► … ──► block ──► norm ──► hidden [B, S, H] ──► logits [B, S, V]

    config, no torch   transformer_config, config_checks, layer_configs, presets, parameter_shapes, dtypes,
                       stored (which model is in a set of files), origins, by_name (a model of the Hub),
                       tuning (the record of its fine-tunings)
    decoder            transformer, stage_boundary; its layers: attention, latent_attention, experts, norms,
                       rope, per_layer
    recurrent layers   mamba, delta_net; what they share: recurrent
    layers/            the protocol of mixers, feed-forwards and norms, and their sizes and costs
    parameters         parameters (placement, initialisation)
    formats            huggingface/, gguf/

To add a model family:

1. Add a ``Family`` to ``huggingface.family_table.FAMILIES``, under its ``model_type``. This is all that a
   combination of existing options needs. Put it last: a model from scratch takes the first that fits.
2. If it computes something new, add an option to ``TransformerConfig`` and use it in the layer. List new
   parameters in ``parameter_shapes``; map an option that spans several keys in ``family_options``. A new
   kind of mixer is a class in ``layers/`` and a field of the config.
3. For GGUF, add an ``Architecture`` to ``gguf.table.ARCHITECTURES``, with what llama.cpp loads under it.
4. Compare it with transformers in tests/models/huggingface/test_convert.py, and add the options of a
   published model to tools/lib/published_configs.yaml.

>>> import torch
>>> from tokenmill.models.presets import preset
>>> from tokenmill.models.transformer import Transformer
>>> model = Transformer(preset("test", vocab_size=300))
>>> hidden = model(torch.tensor([[1, 2, 3]]))
>>> tuple(hidden.shape), tuple(model.logits(hidden).shape)
((1, 3, 32), (1, 3, 300))
"""

__all__: list[str] = []
