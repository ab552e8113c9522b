"""Named model configurations, which a training config selects with ``preset``.

A preset fixes everything except the vocabulary size, which comes from the tokenizer.
"""

import difflib
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

from tokenmill.errors import ConfigError
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.transformer_config import TransformerConfig


def _llama(
    hidden_size: int, num_layers: int, heads: tuple[int, int], intermediate_size: int
) -> TransformerConfig:
    """Return a Llama-style config. ``heads`` is (num_heads, num_kv_heads)."""
    num_heads, num_kv_heads = heads
    return TransformerConfig(
        vocab_size=32_000,
        hidden_size=hidden_size,
        num_layers=num_layers,
        num_heads=num_heads,
        num_kv_heads=num_kv_heads,
        head_dim=hidden_size // num_heads,
        intermediate_size=intermediate_size,
    )


def _mixtral(
    hidden_size: int, num_layers: int, heads: tuple[int, int], expert_size: int
) -> TransformerConfig:
    """Return a config with top-2 routing over eight experts, as in Mixtral (arXiv:2401.04088, table 1)."""
    return replace(
        _llama(hidden_size, num_layers, heads, expert_size),
        tied_embeddings=False,
        rope_theta=1_000_000.0,
        experts=ExpertsConfig(num_experts=8, num_active=2, intermediate_size=expert_size, balance_loss=0.01),
    )


def _mamba2(hidden_size: int, num_layers: int) -> TransformerConfig:
    """Return a pure Mamba-2 config with expansion factor 2 and heads of 64 (arXiv:2405.21060, section 7)."""
    heads = hidden_size // 64
    return replace(
        _llama(hidden_size, num_layers, (heads, heads), hidden_size),
        intermediate_size=0,
        mamba=MambaConfig(num_heads=2 * heads),
    )


PRESETS: Mapping[str, TransformerConfig] = MappingProxyType(
    {
        "test": _llama(32, 2, (4, 2), 64),
        "pico": _llama(128, 4, (4, 2), 352),
        "nano": _llama(256, 6, (4, 2), 704),
        "micro": _llama(256, 8, (4, 2), 704),
        "small": _llama(384, 6, (6, 2), 1024),
        # SmolLM2 (arXiv:2502.02737) 135M and 360M
        "smollm2-135m": replace(_llama(576, 30, (9, 3), 1536), rope_theta=100_000.0),
        "smollm2-360m": replace(_llama(960, 32, (15, 5), 2560), rope_theta=100_000.0),
        # ten million parameters with a vocabulary of 4096, for CPUs
        "llama-10m": _llama(256, 12, (4, 2), 704),
        # Llama 3.2 1B as in its config.json, but without RoPE scaling
        "llama-1b": replace(_llama(2048, 16, (32, 8), 8192), rope_theta=500_000.0),
        # Llama 3 8B and 70B (arXiv:2407.21783, table 3)
        "llama-8b": replace(_llama(4096, 32, (32, 8), 14_336), rope_theta=500_000.0, tied_embeddings=False),
        "llama-70b": replace(_llama(8192, 80, (64, 8), 28_672), rope_theta=500_000.0, tied_embeddings=False),
        # the sizes in the config.json of OLMo 2 32B, with Llama's blocks
        "llama-32b": replace(_llama(5120, 64, (40, 8), 27_648), rope_theta=500_000.0, tied_embeddings=False),
        # Mixtral 8x7B (arXiv:2401.04088, table 1), then smaller versions for one GPU and for CPUs
        "mixtral-8x7b": _mixtral(4096, 32, (32, 8), 14_336),
        "mixtral-8x": _mixtral(768, 12, (12, 4), 2048),
        "mixtral-8x-cpu": _mixtral(256, 4, (4, 2), 352),
        # Qwen/Qwen3-30B-A3B as in its config.json, but with the balance loss of the other presets
        "qwen3-30b-a3b": replace(
            _mixtral(2048, 48, (32, 4), 6144),
            head_dim=128,
            qk_norm="head",
            norm_eps=1e-6,
            experts=ExpertsConfig(num_experts=128, num_active=8, intermediate_size=768, balance_loss=0.01),
        ),
        # state-spaces/mamba2-130m as in its config.json, then a smaller version for CPUs
        "mamba2-130m": _mamba2(768, 24),
        "mamba2-cpu": _mamba2(256, 8),
    }
)
"""The config of each preset, by name. Its vocabulary of 32 000 is a placeholder that ``preset`` sets."""


def preset(name: str, vocab_size: int) -> TransformerConfig:
    """Return the config of a preset in ``PRESETS``, with the given vocabulary size.

    >>> preset("test", 512).hidden_size
    32

    Raises:
        ConfigError: no such preset.
    """
    if name not in PRESETS:
        close_names = difflib.get_close_matches(name, PRESETS, n=1)
        raise ConfigError(
            "unknown model preset",
            where="preset",
            expected=", ".join(PRESETS),
            got=name,
            fix=f"did you mean {close_names[0]}?" if close_names else "",
        )
    return replace(PRESETS[name], vocab_size=vocab_size)
