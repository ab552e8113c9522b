"""Warn about attention options that have no effect because no block of the model has attention.

The plan of a training job calls this module. A sweep over such an option would compare identical models.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import TokenmillError
from tokenmill.models.layers.protocol import Layer, load_with_torch
from tokenmill.models.transformer_config import TransformerConfig

_PREFIXES = ("attention_", "full_", "rope_")
_OTHER_OPTIONS = (
    "latent",
    "no_rope_layers",
    "output_bias",
    "qk_norm",
    "qkv_bias",
    "query_growth",
    "sliding_window",
    "value_norm",
    "window_rope_theta",
)
"""The options that only attention reads, apart from the fields that start with one of ``_PREFIXES``."""


def describe_idle_options(
    config: TransformerConfig, changes: Mapping[str, Any], *, is_written: bool
) -> tuple[str, ...]:
    """Return a warning if attention options are set, but no attention or custom layer reads them.

    The result is a tuple of one warning, or an empty tuple.

    Args:
        config: the model, or a placeholder for a model whose sizes another job will choose.
        changes: the user's ``model_changes``, which a placeholder does not include.
        is_written: whether the user wrote the whole model config. If it comes from a preset or a
            checkpoint, only the options in ``changes`` are reported.
    """
    field_names = {field.name for field in dataclasses.fields(config)}
    try:
        config = dataclasses.replace(config, **{name: changes[name] for name in field_names & changes.keys()})
    except (TokenmillError, TypeError):  # the changes need other sizes, or have a value such as auto
        if changes.get("attention_layers"):
            return ()
    if config.is_whole or any(config.attends(layer) for layer in range(config.num_layers)):
        return ()
    # Find the attention options that differ from their defaults.
    unused = {
        field.name
        for field in dataclasses.fields(config)
        if field.name.startswith(_PREFIXES) or field.name in _OTHER_OPTIONS
        if getattr(config, field.name) != field.default
    }
    if not is_written:
        unused &= changes.keys()
    # An option that a custom layer reads may have an effect after all.
    for kind in config.custom_layers:
        if unused:
            unused -= _find_read_names(kind, config)
    if not unused:
        return ()
    return (
        f"no block has attention, so these options of the model have no effect: {', '.join(sorted(unused))}; "
        "remove them, or give some blocks attention with attention_layers, such as [0]",
    )


def _find_read_names(kind: Layer, config: TransformerConfig) -> set[str]:
    """Return the config attributes that a layer reads in any block, or all of them if that is unknown."""
    read_names: set[str] = set()

    class WatchedConfig(TransformerConfig):
        def __getattribute__(self, name: str) -> Any:
            read_names.add(name)
            return super().__getattribute__(name)

    # Copy the config without running its constructor. Then forget the reads that the copying made.
    watched = object.__new__(WatchedConfig)
    vars(watched).update(vars(config))
    read_names.clear()
    try:
        load_with_torch("layers.measure").use_config(kind, watched)
    except TokenmillError:
        return set(vars(config))
    # A layer that accesses ``__dict__`` may have read any attribute.
    return set(vars(config)) if "__dict__" in read_names else read_names
