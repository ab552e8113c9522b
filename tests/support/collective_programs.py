"""Programs that send rows, messages and gradients between ranks."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from tokenmill.parallel import collectives
from tokenmill.parallel.autograd_collectives import (
    RowSwap,
    copy_in,
    gather_seq,
    scatter_seq,
    sum_out,
)
from tokenmill.parallel.collectives import (
    Group,
    World,
    all_gather,
    all_to_all,
    barrier,
    reduce_scatter,
    start_exchange,
    start_receive,
    start_reduce_scatter,
    start_send,
)


def values(*shape: int, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def moves(world: World) -> dict[str, Any]:
    group = world.everyone
    rank, sizes = group.rank, [3, 1]
    mine = torch.full((sizes[rank], 2), float(rank + 1), dtype=torch.float64)
    both = torch.arange(4, dtype=torch.float64) * (rank + 1)
    sent, received = ([2, 1], [2, 0]) if rank == 0 else ([0, 1], [1, 1])
    rows = torch.arange(sum(sent), dtype=torch.float64) + 10 * rank
    return {
        "gather": all_gather(both, group).tolist(),
        "uneven_gather": all_gather(mine, group, sizes=sizes)[:, 0].tolist(),
        "empty_gather": all_gather(torch.ones(2 * rank), group, sizes=[0, 2]).tolist(),
        "scatter": reduce_scatter(both, group).tolist(),
        "uneven_scatter": reduce_scatter(both, group, sizes=sizes).tolist(),
        "all_to_all": all_to_all(both, group).tolist(),
        "uneven_all_to_all": all_to_all(rows, group, sent=sent, received=received).tolist(),
    }


def scatter_inputs(rank: int, sizes: list[int], dtype: torch.dtype) -> Tensor:
    """Return the summand of a rank, with ``sizes[n]`` rows for rank n."""
    return values(sum(sizes), 5, seed=rank).to(dtype)


def scatter_together(world: World, cases: list[tuple[list[int], torch.dtype]]) -> list[Tensor]:
    """Start a reduce-scatter for each case, wait in reverse order, and return the doubled results."""
    group = world.everyone
    started = []
    for sizes, dtype in cases:
        tensor = scatter_inputs(group.rank, sizes, dtype)
        output = tensor.new_empty((sizes[group.rank], 5))
        even_or_given = sizes if len(set(sizes)) > 1 else None
        started.append((tensor, output, start_reduce_scatter(tensor, output, group, sizes=even_or_given)))
    for (sizes, dtype), (tensor, output, pending) in reversed(list(zip(cases, started, strict=True))):
        pending.wait()
        output.mul_(2)
        pending.wait()  # must leave the doubled output alone
        assert pending.is_done
        assert torch.equal(tensor, scatter_inputs(group.rank, sizes, dtype))
    return [output for _, output, _ in started]


def count_sent_bytes(world: World, part_bytes: int) -> dict[str, int]:
    """Return the bytes that this process writes during each of the two collectives of ZeRO-1."""
    group = world.everyone

    def read_written() -> int:
        barrier(group)
        return int(Path("/proc/self/io").read_text().partition("wchar:")[2].split()[0])

    start = read_written()
    part = reduce_scatter(torch.ones(group.size * part_bytes // 4), group)
    middle = read_written()
    all_gather(part, group)
    return {"reduce_scatter": middle - start, "gather": read_written() - middle}


def messages(world: World) -> list[float]:
    """Rank 1 takes by tag, in another order than they were sent."""
    group = world.everyone
    buffers = [torch.tensor([float(tag)]) if group.rank == 0 else torch.zeros(1) for tag in range(3)]
    if group.rank == 0:
        pending = [start_send(buffers[tag], group, to=1, tag=tag) for tag in (0, 1, 2)]
    else:
        pending = [start_receive(buffers[tag], group, source=0, tag=tag) for tag in (2, 0, 1)]
    for message in pending:
        message.wait()
    return [buffer.item() for buffer in buffers]


def ring(world: World) -> list[float]:
    """Two tensors go once round; every rank sends before it receives."""
    group = world.everyone
    held = [torch.tensor([10.0 * group.rank]), torch.tensor([10.0 * group.rank + 1, 5.0])]
    came = [torch.zeros(1), torch.zeros(2)]
    start_exchange(
        held, came, group, to=(group.rank + 1) % group.size, source=(group.rank - 1) % group.size
    ).wait()
    return [came[0].item(), *came[1].tolist()]


SHAPE = (3, 4, 2)
"""Of the whole that ``primitive`` divides along its middle dim."""
ROWS = {0: ([2, 1], [2, 0]), 1: ([0, 3], [1, 3])}
"""Rank -> rows for every rank, rows from every rank."""


def primitive(world: World, name: str) -> dict[str, Tensor]:
    """Output and gradient of one primitive on this rank; the loss is Σ output · weight, over all ranks."""
    group = world.group(("tp",))
    rank = group.rank
    part = (SHAPE[0], SHAPE[1] // 2, SHAPE[2])
    same, own = values(*SHAPE, seed=1), values(*SHAPE, seed=10 + rank)
    leaf = {"copy_in": same, "gather_seq": values(*part, seed=10 + rank)}.get(name, own)
    weight_shape = part if name == "scatter_seq" else SHAPE
    weight = values(*weight_shape, seed=1 if name == "sum_out" else 20 + rank)
    if name == "swap_rows":
        leaf = values(sum(ROWS[rank][0]), 2, seed=10 + rank)
        weight = values(sum(ROWS[rank][1]), 2, seed=20 + rank)
    leaf = leaf.transpose(0, -1).contiguous().transpose(0, -1).requires_grad_()  # strides of its own
    output = _run(name, leaf, group)
    (gradient,) = torch.autograd.grad((output * weight).sum(), leaf)
    return {"leaf": leaf.detach(), "output": output.detach(), "weight": weight, "gradient": gradient}


def _run(name: str, leaf: Tensor, group: Group) -> Tensor:
    if name == "swap_rows":
        sent, received = ROWS[group.rank]
        return RowSwap([leaf], group, sent=sent, received=received).finish()[0]
    plain = {"copy_in": copy_in, "sum_out": sum_out}
    if name in plain:
        return plain[name](leaf, group)
    divided = {"gather_seq": gather_seq, "scatter_seq": scatter_seq}
    return divided[name](leaf, group, dim=1)


class Counted:
    """Kinds of collectives that begin inside a with block."""

    def __init__(self) -> None:
        self.kinds: list[str] = []

    def __enter__(self) -> list[str]:
        self._original: Any = vars(collectives)["_launch"]

        def begin(kind: str, group: Group, call: Any) -> Any:
            if group.size > 1:
                self.kinds.append(kind)
            return self._original(kind, group, call)

        vars(collectives)["_launch"] = begin
        return self.kinds

    def __exit__(self, *_: object) -> None:
        vars(collectives)["_launch"] = self._original
