"""Read and write the GGUF metadata of Mamba-2 and Gated DeltaNet layers.

A mixer is a layer that replaces attention in some or all blocks of a model. ``gguf.config`` calls
``read_mixer``, and ``gguf.writer`` calls ``write_mixer``.
"""

from typing import Any, TypeAlias

from tokenmill.models.gguf.table import ARCHITECTURES
from tokenmill.models.layers.delta_net import DeltaNetConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.transformer_config import TransformerConfig

_Metadata: TypeAlias = Any
"""A ``gguf.config.Metadata``. Importing that class here would create an import cycle."""


def mixer_fields(architecture: str) -> list[str]:
    """Return the ``TransformerConfig.mixer_fields`` of an architecture's models."""
    if architecture == "mamba2":
        return ["mamba"]
    return ["delta_net"] if ARCHITECTURES[architecture].has_delta_net else []


def read_mixer(metadata: _Metadata, num_blocks: int) -> dict[str, Any]:
    """Return the config fields for the file's mixer, or no fields if the model has only attention."""
    fields = mixer_fields(metadata.architecture)
    if "delta_net" in fields:
        return _read_delta_net(metadata, num_blocks)
    return _read_mamba(metadata) if fields else {}


def write_mixer(config: TransformerConfig) -> dict[str, Any]:
    """Return the GGUF metadata for the model's mixer, without the architecture's prefix."""
    return _delta_net_metadata(config) if config.mamba is None else _mamba_metadata(config.mamba)


def _read_mamba(metadata: _Metadata) -> dict[str, Any]:
    """Return the config fields of a Mamba-2 model, whose blocks have neither attention nor an MLP."""
    inner_size = int(metadata.number("ssm.inner_size"))
    num_heads = int(metadata.number("ssm.time_step_rank"))
    mamba = MambaConfig(
        num_heads=num_heads,
        head_dim=inner_size // num_heads,
        state_size=int(metadata.number("ssm.state_size")),
        num_groups=int(metadata.number("ssm.group_count")),
        conv_size=int(metadata.number("ssm.conv_kernel")),
    )
    # The value is not needed. Reading it keeps ``check_all_read`` from rejecting the key.
    metadata.number("attention.head_count", 0)
    return {"mamba": mamba, "num_heads": num_heads, "num_kv_heads": num_heads, "head_dim": 64}


def _read_delta_net(metadata: _Metadata, num_blocks: int) -> dict[str, Any]:
    """Return the config fields for the Gated DeltaNet sizes and for the blocks that use attention."""
    width = int(metadata.number("ssm.state_size"))
    net = DeltaNetConfig(
        num_heads=int(metadata.number("ssm.time_step_rank")),
        num_key_heads=int(metadata.number("ssm.group_count")),
        key_dim=width,
        value_dim=width,  # as in llama.cpp, whatever ssm.inner_size is
        conv_size=int(metadata.number("ssm.conv_kernel")),
    )
    # These two values are not needed. Reading them keeps ``check_all_read`` from rejecting their keys.
    metadata.number("ssm.inner_size")
    metadata.items("rope.dimension_sections")  # text has the same position in all sections
    # The blocks for multi-token prediction come last, and are left out.
    layers = range(num_blocks - int(metadata.number("nextn_predict_layers", 0)))
    interval = int(metadata.number("full_attention_interval", 4)) or 4
    # Without a list of recurrent layers, the last block of each interval uses attention.
    recurrent = metadata.items("attention.recurrent_layers") or [(layer + 1) % interval for layer in layers]
    attention_layers = tuple(
        layer for layer, is_recurrent in zip(layers, recurrent, strict=False) if not is_recurrent
    )
    return {"delta_net": net, "num_layers": len(layers), "attention_layers": attention_layers}


def _mamba_metadata(mamba: MambaConfig) -> dict[str, Any]:
    return {
        # llama.cpp's converter writes 0, but its build b9222 takes the number of rows of ssm_in from this
        # key.
        "attention.head_count": mamba.num_heads,
        "ssm.conv_kernel": mamba.conv_size,
        "ssm.inner_size": mamba.inner_size,
        "ssm.state_size": mamba.state_size,
        "ssm.time_step_rank": mamba.num_heads,
        "ssm.group_count": mamba.num_groups,
    }


def _delta_net_metadata(config: TransformerConfig) -> dict[str, Any]:
    if (net := config.delta_net) is None:
        return {}
    num_rope_pairs = (config.rope_dim or config.head_dim) // 2
    recurrent = [not config.attends(layer) for layer in range(config.num_layers)]
    # The interval is the position of the first attention block, counted from 1. The pattern is regular if
    # exactly the blocks at multiples of the interval use attention.
    interval = [*recurrent, False].index(False) + 1
    is_regular = recurrent == [(layer + 1) % interval > 0 for layer in range(config.num_layers)]
    return {
        # Older versions of llama.cpp ignore the list of layers, and assume an interval of 4 without this key.
        **({"full_attention_interval": interval} if is_regular else {}),
        "ssm.conv_kernel": net.conv_size,
        "ssm.inner_size": net.inner_size,
        "ssm.state_size": net.key_dim,
        "ssm.time_step_rank": net.num_heads,
        "ssm.group_count": net.num_key_heads,
        "attention.recurrent_layers": recurrent,
        # The rotary pairs are spread as evenly as possible over the first three of the four sections.
        "rope.dimension_sections": [
            (num_rope_pairs + 2) // 3,
            (num_rope_pairs + 1) // 3,
            num_rope_pairs // 3,
            0,
        ],
    }
