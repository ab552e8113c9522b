"""tokenmill's attention, in the form that a whole model receives as ``attend`` in its ``forward``.

A whole model is a custom ``nn.Module`` or a model of transformers. If it calls ``attend`` instead of its own
attention, it can use packed documents and the paged KV cache.

Shape letters: B batch, S positions, N query heads, KVH KV heads, D head_dim, E width of a value.
"""

import math

from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.attention import ScoreOptions
from tokenmill.models.attention import Attend, KVCache


class PassAttention:
    """Causal attention within each sequence of one forward pass, using the KV cache if there is one.

    The n-th call in a pass uses the n-th layer of the cache, so a block that runs twice uses two layers.

    Args:
        attend: the attention functions without and with the sliding window.
        cache: the keys and values of earlier passes.

    Attributes:
        shapes: the number of KV heads and their width, for each call so far.
    """

    def __init__(self, attend: tuple[Attend, Attend], cache: KVCache | None = None) -> None:
        self._attend = attend
        self._cache = cache
        self.shapes: list[tuple[int, int]] = []

    def __call__(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        *,
        scale: float | None = None,
        has_window: bool = False,
        options: ScoreOptions | None = None,
    ) -> Tensor:
        """Return the attention output [B, N, S, E].

        Args:
            query: [B, N, S, D].
            key: [B, KVH, S, D].
            value: [B, KVH, S, E].
            scale: the factor of the scores. None means 1 / √D.
            has_window: whether to attend only within the model's ``sliding_window``.
            options: the soft cap and the attention sinks.
        """
        value_width = value.shape[-1]
        width = max(query.shape[-1], value_width)
        # The kernel scales the scores by 1 / √width, so fold the difference from ``scale`` into the queries.
        factor = (query.shape[-1] ** -0.5 if scale is None else float(scale)) * math.sqrt(width)
        if not math.isclose(factor, 1):
            query = query * factor
        query, key, value = (_widen(heads.to(value.dtype), width) for heads in (query, key, value))
        if self._cache is not None:
            key, value = self._cache.update(len(self.shapes), key, value)
        self.shapes.append((key.shape[1], width))
        keyword_options = {} if options is None else {"options": options}
        mixed = self._attend[int(has_window)](query, key, value, **keyword_options)
        return mixed if value_width == width else mixed[..., :value_width]


def _widen(heads: Tensor, width: int) -> Tensor:
    """Pad heads with zeros to ``width``, and make their last dim contiguous.

    The kernels need the same width for keys and values.
    """
    if heads.shape[-1] < width:
        return functional.pad(heads, (0, width - heads.shape[-1]))
    return heads if heads.stride(-1) == 1 else heads.contiguous()
