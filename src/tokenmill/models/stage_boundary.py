"""Packs everything that a pipeline stage passes to the next stage into one tensor.

    │ residual stream │ per-layer inputs │ shared keys │ shared values │ …

Most models pass only the residual stream. All stage boundaries of a model have the same width, so keys and
values that no block has computed yet are sent as zeros. A tensor parallel rank sends the keys and values of
its own heads, for all S positions.

Shape letters are as in ``transformer``, plus W for the width of the packed tensor.
"""

from typing import NamedTuple

import torch
from torch import Tensor

from tokenmill.models.attention import SharedKeys, head_parts
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout


class _Source(NamedTuple):
    """A block whose keys and values are reused by later blocks."""

    layer: int
    has_window: bool
    num_heads: int
    head_dim: int


def _describe_source(config: TransformerConfig, layer: int, layout: Layout) -> _Source:
    has_window = config.window(layer) > 0
    _, kv_heads = head_parts(config, layer, layout, 1)
    return _Source(layer, has_window, num_heads=kv_heads.length, head_dim=config.of_layer(layer).head_dim)


class StageBoundary:
    """The layout of the tensor that this rank sends between pipeline stages.

    Attributes:
        width: W, the size of the tensor's last dim.
    """

    def __init__(self, config: TransformerConfig, layout: Layout) -> None:
        self._sources = [_describe_source(config, layer, layout) for layer in config.kv_sources]
        # With sequence parallelism, the residual stream has only this rank's positions, but the keys have
        # all of them. So the keys of several positions share one row.
        positions_per_row = layout.tp.size if layout.sequence_parallel else 1
        self._hidden_size = config.hidden_size
        self._per_layer_width = config.num_layers * config.per_layer_size
        self._key_widths = [
            positions_per_row * source.num_heads * source.head_dim for source in self._sources
        ]
        self._widths = [self._hidden_size, self._per_layer_width]
        for width in self._key_widths:
            self._widths += [width, width]  # keys and values
        self.width = sum(self._widths)

    def pack(self, x_bph: Tensor, per_layer: Tensor | None, shared: SharedKeys) -> Tensor:
        """Concatenate the residual stream, per-layer inputs [B, P, L · E] and shared keys to [B, P, W]."""
        pieces = [x_bph] if per_layer is None else [x_bph, per_layer]
        leading_shape = x_bph.shape[:2]
        for source, width in zip(self._sources, self._key_widths, strict=True):
            if source.has_window in shared:
                key_and_value = shared[source.has_window]
                pieces += [heads.transpose(1, 2).reshape(*leading_shape, width) for heads in key_and_value]
            else:
                pieces.append(x_bph.new_zeros(*leading_shape, 2 * width))
        return x_bph if len(pieces) == 1 else torch.cat(pieces, dim=-1)

    def unpack(self, packed_bpw: Tensor, first_layer: int) -> tuple[Tensor, Tensor | None, SharedKeys]:
        """Split a packed tensor into its parts again, on the stage that starts at ``first_layer``."""
        if self.width == self._hidden_size:
            return packed_bpw, None, {}
        x_bph, per_layer, *keys_and_values = torch.split(packed_bpw, self._widths, dim=-1)
        keys = keys_and_values[::2]
        values = keys_and_values[1::2]
        shared: SharedKeys = {}
        for source, key, value in zip(self._sources, keys, values, strict=True):
            if source.layer < first_layer:  # a later source has not run yet, so its columns are zeros
                shape = len(x_bph), -1, source.num_heads, source.head_dim
                key_bnsd = key.contiguous().view(shape).transpose(1, 2)
                value_bnsd = value.contiguous().view(shape).transpose(1, 2)
                shared[source.has_window] = key_bnsd, value_bnsd
        return x_bph.contiguous(), per_layer if self._per_layer_width else None, shared
