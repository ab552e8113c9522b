"""Names and row order of GGUF tensors for Llama and Qwen models only.

Deprecated: use ``tokenmill.models.gguf.table.tensor_table``.
"""

import re

from torch import Tensor

from tokenmill.errors import FormatError
from tokenmill.models.gguf.table import _ENDS, _MODULES
from tokenmill.models.transformer_config import TransformerConfig


def gguf_name(name: str) -> str:
    """Return the name that a tokenmill parameter has in GGUF files of Llama and Qwen.

    >>> gguf_name("layers.3.attention.query.weight"), gguf_name("embed.weight")
    ('blk.3.attn_q.weight', 'token_embd.weight')

    Raises:
        FormatError: the parameter has no GGUF name.
    """
    for stored, native in {**_ENDS, "output.weight": "head.weight"}.items():
        if name == native:
            return stored
    match = re.fullmatch(r"layers\.(\d+)\.(.+)\.(weight|bias)", name)
    modules = [stored for stored, native in _MODULES.items() if match and native == (match[2],)]
    if not match or not modules:
        raise FormatError("a parameter has no GGUF name", where=name)
    return f"blk.{match[1]}.{modules[0]}.{match[3]}"


def to_pairs(name: str, weight: Tensor, config: TransformerConfig) -> Tensor:
    """Reorder the rows of the GGUF tensor ``name`` for interleaved RoPE, as files of Llama store them."""
    num_heads = {"attn_q": config.num_heads, "attn_k": config.num_kv_heads}.get(name.split(".")[-2])
    if num_heads is None:
        return weight
    return weight.reshape(num_heads, 2, -1, *weight.shape[1:]).transpose(1, 2).reshape(weight.shape)
