"""Builds a model's RoPE tables of cosines and sines, with the scaling methods for long sequences.

``kernels.rope`` applies the tables. The option ``rope_scaling`` selects the frequencies ω_i, where s is
``rope_factor`` and m is the magnitude:

    none          ω_i = θ^(-2i / D)
    linear        ω_i / s                                                   (arXiv:2306.15595, equation 4)
    llama3        ω_i if it makes many turns in the original sequence length, ω_i / s if it makes few,
                  and in between interpolated by the number of turns        (arXiv:2407.21783, section 3.4.3)
    yarn          like llama3, but interpolated by i, and with cosines and sines times m
                                                                            (arXiv:2309.00071, section 3)
    longrope      ω_i / λ_i, with other λ beyond the original sequence length, and with cosines and
                  sines times m                                             (arXiv:2402.13753, section 3)
    proportional  ω_i / s for the first rope_dim / 2 pairs of a whole head, 0 for the others     (Gemma 4)

Where the papers leave the bounds open, they are those of Hugging Face's modeling_rope_utils.py.
"""

import math
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.rope import rope_frequencies, tables_of
from tokenmill.models.transformer_config import TransformerConfig

RopeTables = tuple[Tensor, Tensor]
"""Cosines and sines, [B, 1, S, D] each."""


def rotary_tables(
    config: TransformerConfig,
    positions: Tensor,
    dtype: torch.dtype,
    lengths: Tensor | None = None,
    *,
    in_window: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return a model's RoPE cosines and sines for the given positions.

    Args:
        config: the model's config.
        positions: [B, S] int64.
        dtype: the dtype of the result. The angles are computed in at least float32.
        lengths: [B, S] or [B, 1] int64, the length of each position's sequence, which LongRoPE needs.
            None means the row's largest position + 1.
        in_window: whether the tables are for sliding-window blocks, which may have their own base.

    Returns:
        Two tensors [B, 1, S, D].
    """
    # Derive the config that describes this kind of block.
    if in_window and config.window_rope_theta:
        rope_dim = 0 if config.rope_scaling == "proportional" else config.rope_dim
        config = replace(
            config,
            rope_theta=config.window_rope_theta,
            rope_scaling="none",
            rope_dim=rope_dim,
            full_head_dim=0,
        )
    elif config.full_head_dim:
        config = config.of_layer(config.full_layers[0])
    exact_dtype = torch.promote_types(dtype, torch.float32)
    frequencies = rotary_frequencies(config, exact_dtype, positions.device)
    # LongRoPE uses other factors for the sequences that are longer than `switch_len`.
    if config.switch_len:
        lengths = positions.amax(dim=-1, keepdim=True) + 1 if lengths is None else lengths
        is_long = (lengths > config.switch_len)[:, None, :, None]
        long_frequencies = rotary_frequencies(config, exact_dtype, positions.device, is_long=True)
        frequencies = torch.where(is_long, long_frequencies, frequencies)
    return tables_of(positions, frequencies, dtype, magnitude=_magnitudes(config, frequencies))


def all_tables(
    config: TransformerConfig, positions: Tensor, dtype: torch.dtype, lengths: Tensor | None = None
) -> tuple[RopeTables, RopeTables]:
    """Return the RoPE tables for the full-attention blocks and for the sliding-window blocks."""
    tables = rotary_tables(config, positions, dtype, lengths)
    if not config.window_rope_theta:
        return tables, tables
    return tables, rotary_tables(config, positions, dtype, in_window=True)


def query_factors(config: TransformerConfig, positions: Tensor, dtype: torch.dtype) -> Tensor | None:
    """Return the factors [B, 1, S, 1] by which ``query_growth`` scales the queries at ``positions``.

    Returns None if the model does not use that option.
    """
    if not config.query_growth:
        return None
    num_original_lengths = (positions // config.rope_original_seq_len).to(
        torch.promote_types(dtype, torch.float32)
    )
    return (1 + config.query_growth * torch.log(1 + num_original_lengths))[:, None, :, None].to(dtype)


def _magnitudes(config: TransformerConfig, frequencies: Tensor) -> float | Tensor:
    """Return the factors for the cosines and sines. Dims that do not rotate get the factor 1."""
    magnitude = rotary_magnitude(config)
    if magnitude == 1 or not config.rope_dim or config.latent is not None:
        return magnitude
    factors = torch.where(frequencies > 0, frequencies.new_tensor(magnitude), 1.0)
    return torch.cat([factors, factors], dim=-1)


def rotary_magnitude(config: TransformerConfig) -> float:
    """Return the magnitude m by which YaRN and LongRoPE multiply the cosines and sines, or else 1."""
    if config.rope_scaling not in ("yarn", "longrope"):
        return 1.0
    if config.rope_magnitude:
        return config.rope_magnitude
    if config.rope_scaling == "yarn":
        return 0.1 * math.log(config.rope_factor) + 1.0
    return math.sqrt(1 + math.log(max(config.rope_factor, 1.0)) / math.log(config.rope_original_seq_len))


def rotary_frequencies(
    config: TransformerConfig, dtype: torch.dtype, device: torch.device, *, is_long: bool = False
) -> Tensor:
    """Return the scaled frequency of every pair of dims, in radians per position.

    ``dtype`` is at least float32. ``is_long`` selects LongRoPE's factors for long sequences.

    Returns:
        [D / 2], with zeros for the pairs without RoPE. With latent attention, only the pairs that rotate.
    """
    frequencies = _scaled_frequencies(config, dtype, device, is_long=is_long)
    if config.latent is not None:
        return frequencies
    return functional.pad(frequencies, (0, config.head_dim // 2 - len(frequencies)))


def _scaled_frequencies(
    config: TransformerConfig, dtype: torch.dtype, device: torch.device, *, is_long: bool
) -> Tensor:
    """Return the scaled frequencies of the pairs that rotate, in radians per position."""
    if config.rope_scaling == "proportional":
        full_head_frequencies = rope_frequencies(config.head_dim, config.rope_theta, dtype, device)
        return full_head_frequencies[: _num_rope_dims(config) // 2] / config.rope_factor
    frequencies = rope_frequencies(_num_rope_dims(config), config.rope_theta, dtype, device)
    if config.rope_scaling == "none":
        return frequencies
    if config.rope_scaling == "longrope":
        # Use the same order of operations as transformers, because large positions amplify rounding errors.
        factors = torch.tensor(config.rope_long_factors if is_long else config.rope_short_factors)
        exponents = torch.arange(0, _num_rope_dims(config), 2, device=device).to(dtype) / _num_rope_dims(
            config
        )
        return 1.0 / (factors.to(device, dtype) * config.rope_theta**exponents)
    scaled = frequencies / config.rope_factor
    if config.rope_scaling == "linear":
        return scaled
    unscaled_weights = (
        _llama3_ramp(config, frequencies) if config.rope_scaling == "llama3" else _yarn_ramp(config, dtype)
    )
    unscaled_weights = unscaled_weights.to(device)
    return unscaled_weights * frequencies + (1.0 - unscaled_weights) * scaled


def _num_rope_dims(config: TransformerConfig) -> int:
    return config.rope_dim or config.head_dim


def _llama3_ramp(config: TransformerConfig, frequencies: Tensor) -> Tensor:
    """Return Llama 3's weight of each unscaled frequency, by its turns in the original length."""
    turns = frequencies * config.rope_original_seq_len / (2 * math.pi)
    share = (turns - config.rope_min_turns) / (config.rope_max_turns - config.rope_min_turns)
    return share.clamp(0.0, 1.0)


def _yarn_ramp(config: TransformerConfig, dtype: torch.dtype) -> Tensor:
    """Return YaRN's weight of each unscaled frequency, which falls linearly between two indices."""

    def pair_index(turns: float) -> float:
        """Return the fractional index of the pair that makes this many turns in the original length."""
        inverse_frequency = config.rope_original_seq_len / (turns * 2 * math.pi)
        return _num_rope_dims(config) * math.log(inverse_frequency) / (2 * math.log(config.rope_theta))

    first = pair_index(config.rope_max_turns)
    last = pair_index(config.rope_min_turns)
    if config.rope_truncate:
        first = math.floor(first)
        last = math.ceil(last)
    first = max(first, 0)
    last = min(last, _num_rope_dims(config) - 1)
    indices = torch.arange(_num_rope_dims(config) // 2).to(dtype)
    return 1.0 - ((indices - first) / max(last - first, 0.001)).clamp(0.0, 1.0)
