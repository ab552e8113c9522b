"""One configurable decoder for all model families, with import from and export to other formats.

    ids [B, S] ──► embed ──► block ──► … ──► block ──► norm ──► hidden [B, S, H] ──► logits [B, S, V]

The modules, by purpose:

    config, no torch   transformer_config, config_checks, layer_configs, presets, parameter_shapes, dtypes,
                       stored (identifies the model in a set of files), origins, by_name (Hub downloads),
                       tuning (the record of a model's fine-tuning runs)
    decoder            transformer, stage_boundary; its layers: attention, latent_attention, experts, norms,
                       rope, per_layer, mtp (multi-token prediction)
    recurrent layers   mamba, delta_net; their shared code: recurrent
    layers/            the protocol of mixers, feed-forwards and norms, and their sizes and costs
    parameters         parameters (placement, initialisation)
    carried tensors    carried (encoders and MTP blocks that jobs pass on), mtp_weights (MTP as parameters)
    formats            huggingface/, gguf/

To add a model family:

1. Add a ``Family`` to ``huggingface.family_table.FAMILIES``, under its ``model_type``. That is enough if
   the family only combines existing options. Put it last, because a model that was trained from scratch
   gets the first family that fits.
2. If the family computes something new, add an option to ``TransformerConfig`` and use it in the layer.
   List new parameters in ``parameter_shapes``. If the option spans several keys of config.json, map it in
   ``family_options``. A new kind of mixer needs a class in ``layers/`` and a field in the config.
3. For GGUF, add an ``Architecture`` to ``gguf.table.ARCHITECTURES`` that describes what llama.cpp loads.
4. Compare the model with transformers in tests/models/huggingface/test_convert.py, and add the options of
   a published model to tools/lib/published_configs.yaml.

>>> import torch
>>> from tokenmill.models.presets import preset
>>> from tokenmill.models.transformer import Transformer
>>> model = Transformer(preset("test", vocab_size=300))
>>> hidden = model(torch.tensor([[1, 2, 3]]))
>>> tuple(hidden.shape), tuple(model.logits(hidden).shape)
((1, 3, 32), (1, 3, 300))
"""
