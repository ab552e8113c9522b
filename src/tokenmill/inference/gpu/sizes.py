"""Estimate the GPU memory that a step needs in addition to the weights and the KV cache.

``gpu.cache`` uses these estimates to size the KV cache, and so does the planning of alignment jobs, which is
why this module does not import torch. They are for an unsharded model, and so are upper bounds for a tensor
parallel rank.
"""

from tokenmill.models.transformer_config import TransformerConfig

MAX_GATHERED_KEYS = 1 << 15
"""Maximum number of keys that prefill chunks gather at once, unless one sequence has more."""
MAX_SAMPLED_LOGITS = 1 << 23
"""Maximum number of logits that are sampled from at once."""
_SORT_BYTES = 56
"""Memory per logit while sampling with top-p."""
_PASS_BYTES = 700 << 20
"""Memory budget for the activations of one forward pass."""
_MIN_PASS_TOKENS = 1 << 11
_MAX_PASS_TOKENS = 1 << 15


def pass_tokens(config: TransformerConfig, value_bytes: int) -> int:
    """Return the default number of tokens in a forward pass, a power of two.

    It is enough to keep a GPU busy. More would delay the decodes and take more memory.
    """
    max_tokens = max(_PASS_BYTES // _token_bytes(config, value_bytes), _MIN_PASS_TOKENS)
    rounded_down = 1 << (max_tokens.bit_length() - 1)
    return min(rounded_down, _MAX_PASS_TOKENS)


def step_bytes(
    config: TransformerConfig, value_bytes: int, *, num_tokens: int, num_rows: int, seq_len: int
) -> int:
    """Estimate the peak memory of a step in bytes: the larger of the forward pass and sampling.

    Args:
        config: the model.
        value_bytes: bytes per value of the model's dtype.
        num_tokens: tokens of the largest pass.
        num_rows: tokens that get logits: one per sequence, plus the draft tokens.
        seq_len: length of the longest sequence.
    """
    num_heads = config.attention_mixer.gathered_heads(config, value_bytes)
    head_dim = max(config.head_dim, config.full_head_dim)
    # Prefill chunks gather a copy of their keys and of their values.
    gathered_bytes = max(seq_len, MAX_GATHERED_KEYS) * 2 * num_heads * head_dim * value_bytes
    forward_bytes = num_tokens * _token_bytes(config, value_bytes) + gathered_bytes
    # The logits exist in the model's dtype and as a float32 copy.
    num_logits = num_rows * config.vocab_size
    sampling_bytes = num_logits * (value_bytes + 4) + min(num_logits, MAX_SAMPLED_LOGITS) * _SORT_BYTES
    return max(forward_bytes, sampling_bytes)


def state_bytes(config: TransformerConfig, seq_len: int = 0) -> int:
    """Return the bytes of one sequence's float32 states in all recurrent layers.

    The state of a custom layer may grow with ``seq_len``.
    """
    values = 0 if config.recurrent is None else config.recurrent.state_values(config, seq_len)
    return 4 * values * sum(not config.attends(layer) for layer in range(config.num_layers))


def _token_bytes(config: TransformerConfig, value_bytes: int) -> int:
    """Return the bytes of one token's activations in the widest part of a block."""
    widths = [
        3 * config.shared_kv_mlp_factor * config.intermediate_size,
        *(layer.inference_width(config, value_bytes) for layer in config.all_layers),
    ]
    if (experts := config.experts) is not None:
        routed = experts.num_active * (5 * experts.intermediate_size + 4 * config.hidden_size)
        widths.append(routed + 3 * experts.shared_intermediate_size)
    return (max(widths) + 3 * config.hidden_size + 3 * config.boundary_size) * value_bytes
