"""Values of torch's fused attention and RMSNorm for GPUs, computed on a CPU from their documented meaning.

Sources: the README of Dao-AILab/flash-attention for the causal mask (aligned to the lower right) and the
window; torch/nn/attention/bias.py and varlen.py for the arguments. Nothing here comes from tokenmill's
kernels.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

__all__ = ["FUSED"]

Named = Mapping[str, Any]
Place = tuple[int, slice]


def _sequences(
    query: Tensor, key: Tensor, bounds: Sequence[Any], most: Sequence[Any]
) -> Iterator[list[Place]]:
    """Row and range of the queries and of the keys of each sequence, in tensors [B, S, H, D]."""
    if bounds[0] is None:
        yield from ([(row, slice(None))] * 2 for row in range(len(query)))
        return
    ends = [part.tolist() for part in bounds]
    assert [each[-1] for each in ends] == [query.shape[1], key.shape[1]], "sequences do not fill the row"
    for ranges in zip(*map(itertools.pairwise, ends), strict=True):
        assert all(end - start <= limit for (start, end), limit in zip(ranges, most, strict=True))
        yield [(0, slice(*each)) for each in ranges]


def _scores(query: Tensor, key: Tensor, left: int, right: int) -> Tensor:
    """Masked scores [H, S, K] of one sequence; a negative limit is none."""
    keys = key.double().repeat_interleave(query.shape[1] // key.shape[1], dim=1)
    scores: Tensor = torch.einsum("shd,khd->hsk", query.double(), keys) * query.shape[-1] ** -0.5
    ahead = torch.arange(len(key)) - torch.arange(len(query))[:, None] - (len(key) - len(query))
    hidden = ((ahead < -left) & (left >= 0)) | ((ahead > right) & (right >= 0))
    return scores.masked_fill(hidden, -torch.inf)


class _Call:
    """One call of a kernel, forward or backward."""

    def __init__(self, named: Named) -> None:
        assert not named["dropout_p"]
        assert all(named.get(name) is None for name in ("scale", "bias", "block_table", "seqused_k"))
        self.is_flat = named["query"].dim() == 3
        self.query, self.key, self.value = (self.rows(named[name]) for name in ("query", "key", "value"))
        if "is_causal" in named:
            bounds, most = (named["cum_seq_q"], named["cum_seq_k"]), (named["max_q"], named["max_k"])
            left, right = (named.get(f"window_size_{side}") for side in ("left", "right"))
            right = 0 if named["is_causal"] else right
            self.window = (-1 if left is None else left), (-1 if right is None else right)
        else:
            assert named["custom_mask_type"] == 2, "only the lower-right causal mask is imitated"
            bounds = named["cu_seqlens_q"], named["cu_seqlens_k"]
            most, self.window = (named["max_seqlen_q"], named["max_seqlen_k"]), (-1, 0)
        self.places = list(_sequences(self.query, self.key, bounds, most))

    def rows(self, part: Tensor) -> Tensor:
        return part[None] if self.is_flat else part

    def forward(self) -> tuple[Tensor, Tensor]:
        out = torch.zeros(self.query.shape, dtype=torch.float64)
        lse = torch.zeros(self.query.shape[:3], dtype=torch.float64)
        for queries, keys in self.places:
            scores = _scores(self.query[queries], self.key[keys], *self.window)
            out[queries] = torch.einsum("hsk,khd->shd", scores.softmax(-1), self._each_head(self.value[keys]))
            lse[queries] = scores.logsumexp(-1).T
        return (out[0], lse[0].T) if self.is_flat else (out, lse.mT)

    def backward(self, grad_out: Tensor, out: Tensor, lse: Tensor) -> list[Tensor]:
        grads = [torch.zeros(part.shape, dtype=torch.float64) for part in (self.query, self.key, self.value)]
        grad_out, out, lse = self.rows(grad_out).double(), self.rows(out).double(), self.rows(lse).mT
        for queries, keys in self.places:
            query, grad = self.query[queries].double(), grad_out[queries]
            weights = (_scores(query, self.key[keys], *self.window) - lse[queries].T[..., None]).exp()
            slopes = torch.einsum("shd,khd->hsk", grad, self._each_head(self.value[keys]))
            slopes = weights * (slopes - (grad * out[queries]).sum(-1).T[..., None]) * query.shape[-1] ** -0.5
            grads[0][queries] = torch.einsum("hsk,khd->shd", slopes, self._each_head(self.key[keys]))
            for into, left, right in ((grads[1], slopes, query), (grads[2], weights, grad)):
                by_head = torch.einsum("hsk,shd->khd", left, right)
                into[keys] = torch.unflatten(by_head, 1, (self.key.shape[2], -1)).sum(2)
        return [each[0] if self.is_flat else each for each in grads]

    def _each_head(self, shared: Tensor) -> Tensor:
        return shared.double().repeat_interleave(self.query.shape[2] // shared.shape[1], dim=1)


def _efficient_backward(named: Named) -> list[Tensor]:
    call = _Call(named)  # its log-sum-exp has a layout of its own, and is computed again
    return call.backward(named["grad_out_"], *call.forward())


def _rms_norm(named: Named) -> list[Tensor]:
    """Return the output, and one over the root mean square; the formula is that of torch.nn.RMSNorm."""
    assert len(named["normalized_shape"]) == 1
    inputs = named["input"].double()
    eps = torch.finfo(torch.float32).eps if named["eps"] is None else named["eps"]
    rstd = (inputs.square().mean(-1, keepdim=True) + eps).rsqrt()
    return [inputs * rstd * (1 if named["weight"] is None else named["weight"]), rstd]


def _rms_norm_backward(named: Named) -> list[Tensor]:
    grad = named["grad_out"].double()
    units = named["input"].double() * named["rstd"]
    weighted = grad if named["weight"] is None else grad * named["weight"]
    of_inputs = (weighted - units * (weighted * units).mean(-1, keepdim=True)) * named["rstd"]
    of_weight = (grad * units).reshape(-1, units.shape[-1]).sum(0)
    return list(itertools.compress([of_inputs, of_weight], named["output_mask"]))


FUSED: Mapping[str, Callable[[Named], Sequence[Tensor]]] = {
    "_flash_attention_forward": lambda named: _Call(named).forward(),
    "_flash_attention_backward": lambda named: _Call(named).backward(
        named["grad_out"], named["out"], named["logsumexp"]
    ),
    "_efficient_attention_forward": lambda named: _Call(named).forward()[:1],
    "_efficient_attention_backward": _efficient_backward,
    "_fused_rms_norm": _rms_norm,
    "_fused_rms_norm_backward": _rms_norm_backward,
}
"""Operation -> function from its arguments by name to its first results."""
