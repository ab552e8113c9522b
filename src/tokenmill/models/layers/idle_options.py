"""Options of attention in a model that has none, which a sweep would compare in vain."""

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

from tokenmill.errors import TokenmillError
from tokenmill.models.layers.protocol import Layer, load_with_torch
from tokenmill.models.transformer_config import TransformerConfig

__all__ = ["describe_idle_changes", "describe_idle_options"]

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
"""With the fields that have one of ``_PREFIXES``, the options that only attention reads."""


def describe_idle_options(config: TransformerConfig, written: Collection[str] | None) -> tuple[str, ...]:
    """Return a warning if no block has attention, and options of it are set that no custom layer reads.

    Args:
        config: the model.
        written: the options that the user has set, unlike those of a preset or a checkpoint; None: all.
    """
    if config.is_whole or any(config.attends(layer) for layer in range(config.num_layers)):
        return ()
    idle = {
        field.name
        for field in dataclasses.fields(config)
        if field.name.startswith(_PREFIXES) or field.name in _OTHER_OPTIONS
        if getattr(config, field.name) != field.default
    }
    if written is not None:
        idle &= set(written)
    for kind in config.custom_layers:
        if idle:
            idle -= _find_read_names(kind, config)
    if not idle:
        return ()
    return (
        f"no block has attention, so these options of the model have no effect: {', '.join(sorted(idle))}; "
        "leave them out, or give blocks attention with attention_layers, such as [0]",
    )


def describe_idle_changes(stand_in: TransformerConfig, changes: Mapping[str, Any]) -> tuple[str, ...]:
    """Do as ``describe_idle_options`` for the changes of a model whose sizes another job will choose."""
    try:
        config = dataclasses.replace(stand_in, **changes)
    except (TokenmillError, TypeError):  # they need other sizes, or a value such as auto is still open
        return ()
    return describe_idle_options(config, changes)


def _find_read_names(kind: Layer, config: TransformerConfig) -> set[str]:
    """Return the attributes of the config that a layer reads in any block; all if that stays unknown."""
    names: set[str] = set()

    class WatchedConfig(TransformerConfig):
        def __getattribute__(self, name: str) -> Any:
            names.add(name)
            return super().__getattribute__(name)

    watched = object.__new__(WatchedConfig)
    vars(watched).update(vars(config))
    names.clear()
    try:
        load_with_torch("layers.measure").use_config(kind, watched)
    except TokenmillError:
        return set(vars(config))
    return set(vars(config)) if "__dict__" in names else names
