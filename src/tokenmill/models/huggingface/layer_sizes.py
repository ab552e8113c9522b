"""Convert the keys of Gemma 4's ``config.json`` that give its blocks different sizes.

Full-attention blocks may have another head size and number of KV heads than sliding-window blocks. Published
files state these as ``global_head_dim`` and ``num_global_key_value_heads``, while transformers saves them in
``per_layer_config``.

``families`` calls this module. As in ``family_options``, the writer is the inverse of the reader, and
``theirs`` is the content of ``config.json``.

Source: configuration_gemma4.py of transformers 5.
"""

import math
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.models.huggingface.family import Family
from tokenmill.models.huggingface.family_options import read_layers
from tokenmill.models.transformer_config import TransformerConfig

_SIZES = {"head_dim": "full_head_dim", "num_key_value_heads": "full_num_kv_heads"}
"""The ``TransformerConfig`` field for each key that may differ in full-attention blocks."""


def read_layer_sizes(theirs: Mapping[str, Any], family: Family, where: str) -> dict[str, Any]:
    """Return the config fields for the sizes of Gemma 4's full-attention and KV-sharing blocks.

    Other families get no fields.

    Raises:
        FormatError: blocks differ in another way, or an option is not supported.
    """
    if not family.has_layer_sizes:
        return {}
    _check_options(theirs, where)
    last_layer = int(theirs["num_hidden_layers"]) - 1  # transformers always gives this block full attention
    full_layers = tuple(sorted({*read_layers(theirs, family, where).get("full_layers", ()), last_layer}))
    full_sizes = {key: theirs[key] for key in _SIZES} | _full_sizes(theirs, full_layers, where)
    # A field is 0 if full-attention blocks have the same size as the other blocks.
    size_fields = {
        field: full_sizes[key] if full_sizes[key] != theirs[key] else 0 for key, field in _SIZES.items()
    }

    rope = theirs["rope_parameters"].get("full_attention") or {}
    is_proportional = rope.get("rope_type") == "proportional"
    rotated_share = rope.get("partial_rotary_factor", 1.0) if is_proportional else 1.0
    # The number of rotated dims is rounded down to whole pairs. 0 means the whole head.
    rope_dim = 2 * int(rotated_share * full_sizes["head_dim"] // 2) if rotated_share != 1 else 0

    has_wide_mlp = theirs.get("use_double_wide_mlp") and theirs.get("num_kv_shared_layers")
    return {
        **size_fields,
        "full_layers": full_layers,
        "rope_dim": rope_dim,
        "shared_kv_mlp_factor": 2 if has_wide_mlp else 1,
        "embedding_factor": math.sqrt(theirs["hidden_size"]),
    }


def _check_options(theirs: Mapping[str, Any], where: str) -> None:
    supported = {"use_bidirectional_attention": "vision"}  # with this value, attention over text stays causal
    if theirs.get("hidden_size_per_layer_input"):
        supported["vocab_size_per_layer_input"] = theirs["vocab_size"]
    for key, value in supported.items():
        if theirs.get(key, value) != value:
            raise FormatError(
                "unsupported model option", where=f"{where}, {key}", expected=str(value), got=str(theirs[key])
            )


def _full_sizes(theirs: Mapping[str, Any], full_layers: tuple[int, ...], where: str) -> dict[str, int]:
    """Return the head size and number of KV heads that the config states for full-attention blocks.

    The result uses the keys of ``config.json``, and lacks a key that the config does not state.
    """
    if "per_layer_config" not in theirs:
        global_sizes = {"head_dim": theirs["global_head_dim"]}
        if theirs.get("attention_k_eq_v") and theirs.get("num_global_key_value_heads"):
            global_sizes["num_key_value_heads"] = theirs["num_global_key_value_heads"]
        return global_sizes
    changes = {
        int(layer): {key: value for key, value in overrides.items() if value != theirs.get(key)}
        for layer, overrides in theirs["per_layer_config"].items()
    }
    # All full-attention blocks must override the same sizes, and no other block may override anything.
    sizes = {key: value for key, value in changes.get(full_layers[-1], {}).items() if key in _SIZES}
    for layer in sorted({*changes, *full_layers}):
        expected_changes = sizes if layer in full_layers else {}
        if changes.get(layer, {}) != expected_changes:
            raise FormatError(
                "unsupported per-block options",
                where=f"{where}, per_layer_config, {layer}",
                expected=f"only {' and '.join(_SIZES)}, with the same values in all full-attention blocks",
                got=str(changes.get(layer, {})),
            )
    return sizes


def write_layer_sizes(config: TransformerConfig, family: Family) -> dict[str, Any]:
    """Return the ``config.json`` keys for the sizes of Gemma 4's blocks, or none for other families."""
    if not family.has_layer_sizes:
        return {}
    hf_config: dict[str, Any] = {
        "global_head_dim": config.full_head_dim or config.head_dim,
        "num_global_key_value_heads": config.full_num_kv_heads or None,
        "use_double_wide_mlp": config.shared_kv_mlp_factor == 2,
        "vocab_size_per_layer_input": config.vocab_size,
    }
    # ``num_global_key_value_heads`` is read only with ``attention_k_eq_v``, so use ``per_layer_config`` here.
    if config.full_num_kv_heads and not config.full_keys_as_values:
        sizes = {"head_dim": hf_config["global_head_dim"], "num_key_value_heads": config.full_num_kv_heads}
        hf_config["per_layer_config"] = {str(layer): sizes for layer in config.full_layers}
    return hf_config
