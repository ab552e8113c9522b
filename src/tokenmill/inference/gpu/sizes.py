"""Estimates of the GPU memory that a step needs beyond weights and KV cache. Imports no torch.

They are those of a whole model, and so upper bounds for a tensor parallel rank.
"""

from tokenmill.models.transformer_config import TransformerConfig

__all__ = ["MAX_GATHERED_KEYS", "MAX_SAMPLED_LOGITS", "pass_tokens", "state_bytes", "step_bytes"]

MAX_GATHERED_KEYS = 1 << 15
"""Keys that prefill chunks gather at once, unless one sequence has more."""
MAX_SAMPLED_LOGITS = 1 << 23
"""Logits that are sampled at once."""
_SORT_BYTES = 56
"""Memory per logit while sampling with top-p."""
_PASS_BYTES = 700 << 20
_MIN_PASS_TOKENS, _MAX_PASS_TOKENS = 1 << 11, 1 << 15


def pass_tokens(config: TransformerConfig, value_bytes: int) -> int:
    """Default tokens of a pass: enough to keep a GPU busy; more would delay the decodes and take memory."""
    fitting = max(_PASS_BYTES // _token_bytes(config, value_bytes), _MIN_PASS_TOKENS)
    return min(1 << fitting.bit_length() - 1, _MAX_PASS_TOKENS)


def step_bytes(
    config: TransformerConfig, value_bytes: int, *, num_tokens: int, num_rows: int, seq_len: int
) -> int:
    """Peak memory of a step.

    Args:
        config: the model.
        value_bytes: size of its dtype.
        num_tokens: tokens of the largest pass.
        num_rows: tokens that get logits: one per sequence, and its draft tokens.
        seq_len: length of the longest sequence.
    """
    num_heads = config.attention_mixer.gathered_heads(config, value_bytes)
    gathered = (
        max(seq_len, MAX_GATHERED_KEYS)
        * 2
        * num_heads
        * max(config.head_dim, config.full_head_dim)
        * value_bytes
    )
    forward = num_tokens * _token_bytes(config, value_bytes) + gathered
    num_logits = num_rows * config.vocab_size
    sampling = num_logits * (value_bytes + 4) + min(num_logits, MAX_SAMPLED_LOGITS) * _SORT_BYTES
    return max(forward, sampling)


def state_bytes(config: TransformerConfig, seq_len: int = 0) -> int:
    """Memory of one sequence's states in recurrent layers, in float32; a custom one may grow with it."""
    values = 0 if config.recurrent is None else config.recurrent.state_values(config, seq_len)
    return 4 * values * sum(not config.attends(layer) for layer in range(config.num_layers))


def _token_bytes(config: TransformerConfig, value_bytes: int) -> int:
    """Activations of a token in the widest part of a block."""
    widths = [
        3 * config.shared_kv_mlp_factor * config.intermediate_size,
        *(each.inference_width(config, value_bytes) for each in config.all_layers),
    ]
    if (experts := config.experts) is not None:
        routed = experts.num_active * (5 * experts.intermediate_size + 4 * config.hidden_size)
        widths.append(routed + 3 * experts.shared_intermediate_size)
    return (max(widths) + 3 * config.hidden_size + 3 * config.boundary_size) * value_bytes
