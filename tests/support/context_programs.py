"""Programs about context parallelism that the tests of this folder run on every rank."""

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from tokenmill.kernels.attention import attention_backward, attention_with_lse
from tokenmill.kernels.attention_masks import Spans
from tokenmill.parallel import context_parallel
from tokenmill.parallel.collectives import Group, World
from tokenmill.parallel.context_parallel import Kernels, local_positions, ring_attention, take_local


@dataclass(frozen=True, kw_only=True)
class Case:
    """Sizes and order."""

    order: str = "zigzag"
    batch: int = 2
    num_heads: int = 4
    num_kv_heads: int = 2
    seq_len: int = 24
    head_dim: int = 6
    dtype: torch.dtype = torch.float64
    documents: tuple[int, ...] = ()
    """Document ends; reversed in the second sequence of a batch."""
    window: int = 0


def inputs(case: Case) -> list[Tensor]:
    """Queries, keys, values, and the gradient of the result, of whole sequences."""
    generator = torch.Generator().manual_seed(3)
    shapes = [case.num_heads, case.num_kv_heads, case.num_kv_heads, case.num_heads]
    return [
        torch.randn(
            case.batch, heads, case.seq_len, case.head_dim, generator=generator, dtype=torch.float64
        ).to(case.dtype)
        for heads in shapes
    ]


def spans(case: Case) -> Spans | None:
    """Documents and windows, in global positions."""
    if not case.documents and not case.window:
        return None
    places = torch.arange(case.seq_len)
    ends = torch.tensor(case.documents or (case.seq_len,))
    other = torch.cat([(case.seq_len - ends[:-1]).flip(0), ends[-1:]])
    rows = []
    for row in range(case.batch):
        bounds = ends if row % 2 == 0 else other
        begins = torch.cat([torch.zeros(1, dtype=torch.long), bounds[:-1]])
        first = begins[torch.searchsorted(bounds, places, right=True)]
        rows.append(first.maximum(places - (case.window or case.seq_len) + 1))
    return Spans(torch.stack(rows).int(), (places + 1).int().expand(case.batch, -1))


def ring(group: Group, case: Case) -> dict[str, Any]:
    query, key, value, grad_out = (take_local(each, group, case.order, dim=2) for each in inputs(case))
    leaves = [each.requires_grad_() for each in (query, key, value)]
    whole = spans(case)
    mine = None if whole is None else Spans(*(take_local(each, group, case.order) for each in whole))
    work: list[int] = []
    exchanges: list[int] = []
    kernels = Kernels(forward=partial(_forward, work), backward=attention_backward)
    original = vars(context_parallel)["start_exchange"]
    vars(context_parallel)["start_exchange"] = partial(_exchange, exchanges, original)
    try:
        out = ring_attention(query, key, value, group, kernels, order=case.order, spans=mine)
        num_forward = len(exchanges)
        gradients = torch.autograd.grad(out, leaves, grad_out)
    finally:
        vars(context_parallel)["start_exchange"] = original
    return {
        "results": [out.detach(), *gradients],
        "positions": local_positions(case.seq_len, group, case.order),
        "work": work,
        "exchanges": (num_forward, len(exchanges) - num_forward),
    }


def in_world(world: World, case: Case) -> dict[str, Any]:
    return ring(world.group(("cp",)), case)


def _forward(
    work: list[int], query: Tensor, key: Tensor, value: Tensor, **options: Any
) -> tuple[Tensor, Tensor]:
    pairs = query.shape[2] * key.shape[2]
    length = query.shape[2]
    work.append(length * (length + 1) // 2 if options.get("causal") else pairs)
    return attention_with_lse(query, key, value, **options)


def _exchange(exchanges: list[int], original: Any, sent: list[Tensor], *args: Any, **named: Any) -> Any:
    exchanges.append(sum(tensor.numel() for tensor in sent))
    return original(sent, *args, **named)
