"""Options of attention in a model that has none, which a sweep would compare in vain."""

import dataclasses
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import TokenmillError
from tokenmill.models.layers.protocol import Layer, load_with_torch
from tokenmill.models.transformer_config import TransformerConfig

__all__: list[str] = []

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


def describe_idle_options(
    config: TransformerConfig, changes: Mapping[str, Any], *, is_written: bool
) -> tuple[str, ...]:
    """Return a warning if no block has attention, and options of it are set that no custom layer reads.

    Args:
        config: the model, or a stand-in for one whose sizes another job will choose.
        changes: the user's ``model_changes``, which a stand-in lacks.
        is_written: the user has written all options of the model, and not a preset or a checkpoint.
    """
    names = {field.name for field in dataclasses.fields(config)}
    try:
        config = dataclasses.replace(config, **{name: changes[name] for name in names & changes.keys()})
    except (TokenmillError, TypeError):  # they need other sizes, or have a value such as auto
        if changes.get("attention_layers"):
            return ()
    if config.is_whole or any(config.attends(layer) for layer in range(config.num_layers)):
        return ()
    idle = {
        field.name
        for field in dataclasses.fields(config)
        if field.name.startswith(_PREFIXES) or field.name in _OTHER_OPTIONS
        if getattr(config, field.name) != field.default
    }
    if not is_written:
        idle &= changes.keys()
    for kind in config.custom_layers:
        if idle:
            idle -= _find_read_names(kind, config)
    if not idle:
        return ()
    return (
        f"no block has attention, so these options of the model have no effect: {', '.join(sorted(idle))}; "
        "leave them out, or give blocks attention with attention_layers, such as [0]",
    )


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
