"""Shrink an architecture to a few narrow layers, for ``--smoke-test``.

The tiny model keeps the vocabulary and every kind of layer. Its numbers of heads and experts keep their prime
factors, so it can be split by any parallel layout that splits the real model and was shrunk the same way.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from tokenmill.models.layer_configs import ExpertsConfig, LatentConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import shrink_count

SIZE_OPTIONS = frozenset(
    {
        "hidden_size",
        "num_layers",
        "num_heads",
        "num_kv_heads",
        "head_dim",
        "intermediate_size",
        "full_layers",
        "no_rope_layers",
        "attention_layers",
        "num_dense_layers",
        "num_shared_kv_layers",
        "full_head_dim",
        "full_num_kv_heads",
        "per_layer_size",
        "rope_dim",
        "rope_short_factors",
        "rope_long_factors",
        "mup_base_hidden_size",
        "mup_base_head_dim",
        "experts",
        "latent",
        "mamba",
        "delta_net",
    }
)
"""The options of ``TransformerConfig`` that ``shrink_model`` may change."""
_HIDDEN_SIZE = 64
_HEAD_DIM = 16
_NUM_LAYERS = 4
"""Enough for two pipeline ranks with two chunks each."""
_CHANNELS_PER_HEAD = 64
"""MLP channels for each prime factor of the heads. Quantization needs multiples of its block size."""
_MAX_KEPT_EXPERTS = 8


def shrink_model(model: TransformerConfig) -> TransformerConfig:
    """Return a tiny model with the vocabulary and the kinds of layer of ``model``."""
    num_layers = min(model.num_layers, _NUM_LAYERS)
    num_kv_heads = shrink_count(model.num_kv_heads)
    num_heads = num_kv_heads * shrink_count(model.num_heads // model.num_kv_heads)
    mlp_size = _CHANNELS_PER_HEAD * shrink_count(num_heads)
    sizes: dict[str, Any] = {
        "hidden_size": _HIDDEN_SIZE,
        "num_layers": num_layers,
        "num_heads": num_heads,
        "num_kv_heads": num_kv_heads,
        "head_dim": _HEAD_DIM,
        "intermediate_size": mlp_size if model.intermediate_size else 0,
    }
    if model.is_whole:  # a custom module has no other sizes, and may rely on this product
        return replace(model, **sizes | {"hidden_size": num_heads * _HEAD_DIM})

    # Options that are 0 are off, and stay so.
    optional_sizes = {
        "full_head_dim": 2 * _HEAD_DIM,
        "full_num_kv_heads": math.gcd(model.full_num_kv_heads, num_kv_heads),
        "per_layer_size": 4 * shrink_count(num_heads),
        "rope_dim": _HEAD_DIM // 2,
        "mup_base_hidden_size": _HIDDEN_SIZE,
        "mup_base_head_dim": _HEAD_DIM,
    }
    sizes |= {name: size for name, size in optional_sizes.items() if getattr(model, name)}
    num_rope_pairs = sizes.get("rope_dim", _HEAD_DIM) // 2
    for name in ("rope_short_factors", "rope_long_factors"):
        factors = getattr(model, name)
        sizes[name] = (factors * num_rope_pairs)[:num_rope_pairs]
    return replace(model, **sizes, **_shrink_depth(model, num_layers), **_shrink_layers(model, mlp_size))


def _shrink_depth(model: TransformerConfig, num_layers: int) -> dict[str, Any]:
    """Return the options that name or count blocks, for a model with ``num_layers`` of them."""
    if num_layers == model.num_layers:
        return {}

    def choose_blocks(blocks: Sequence[int]) -> tuple[int, ...]:
        # If only some blocks have a property, every second block gets it, so that both kinds remain.
        if len(blocks) == model.num_layers:
            return tuple(range(num_layers))
        return tuple(range(1, num_layers, 2)) if blocks else ()

    return {
        "full_layers": choose_blocks(model.full_layers),
        "no_rope_layers": choose_blocks(model.no_rope_layers),
        "attention_layers": choose_blocks(model.attention_layers),
        "num_dense_layers": min(model.num_dense_layers, 1),
        "num_shared_kv_layers": min(model.num_shared_kv_layers, num_layers // 2),
    }


def _shrink_layers(model: TransformerConfig, mlp_size: int) -> dict[str, Any]:
    """Return the tiny configs of the model's experts, latent attention and recurrent layers."""
    layers: dict[str, Any] = {}
    if model.experts:
        layers["experts"] = _shrink_experts(model.experts, mlp_size)
    if model.latent:
        query_rank = _HEAD_DIM if model.latent.query_rank else 0
        layers["latent"] = LatentConfig(rank=_HEAD_DIM, value_dim=_HEAD_DIM // 2, query_rank=query_rank)
    if model.mamba:
        # Exports need a Mamba-2 layer whose width is a multiple of the hidden size.
        num_groups = shrink_count(model.mamba.num_groups)
        num_heads = math.lcm(num_groups * shrink_count(model.mamba.num_heads), _HIDDEN_SIZE // _HEAD_DIM)
        layers["mamba"] = replace(
            model.mamba, num_heads=num_heads, num_groups=num_groups, head_dim=_HEAD_DIM, state_size=_HEAD_DIM
        )
    if model.delta_net:
        num_key_heads = shrink_count(model.delta_net.num_key_heads)
        heads_per_key = shrink_count(model.delta_net.num_heads // model.delta_net.num_key_heads)
        layers["delta_net"] = replace(
            model.delta_net,
            num_heads=num_key_heads * heads_per_key,
            num_key_heads=num_key_heads,
            key_dim=_HEAD_DIM,
            value_dim=_HEAD_DIM,
        )
    return layers


def _shrink_experts(experts: ExpertsConfig, mlp_size: int) -> ExpertsConfig:
    shared_size = mlp_size if experts.shared_intermediate_size else 0
    narrow = replace(experts, intermediate_size=mlp_size, shared_intermediate_size=shared_size)
    if experts.num_experts <= _MAX_KEPT_EXPERTS:
        return narrow
    # A group is ranked by its two best experts, so two groups need four experts.
    return replace(
        narrow,
        num_experts=4 * shrink_count(experts.num_experts),
        num_active=min(experts.num_active, 2),
        num_groups=min(experts.num_groups, 2),
        num_active_groups=1,
    )
