"""Programs of the gradient buckets' tests."""

import contextlib
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.parallel import collectives
from tokenmill.parallel.collectives import Group, World, barrier
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout, Placement


class TwoPaths(nn.Module):
    """A model with a weight used twice, one that never gets a gradient, and odd sizes."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(1)
        self.first = nn.Parameter(torch.randn(7, 5, generator=generator).to(dtype))
        self.unused = nn.Parameter(torch.zeros(3, dtype=dtype))
        self.second = nn.Parameter(torch.randn(5, generator=generator).to(dtype))

    def forward(self, inputs: Tensor) -> Tensor:
        """A number from [rows, 7]."""
        return ((inputs @ self.first).tanh() * self.second @ self.first.T).square().sum()


def whole(model: nn.Module, **changed: Placement) -> dict[str, Placement]:
    """Placements of parameters that are not divided, but for those that are given."""
    return {name: Placement.whole(*value.shape) for name, value in model.named_parameters()} | changed


@contextlib.contextmanager
def messages() -> Iterator[list[tuple[str, tuple[int, ...]]]]:
    """Record kind and ranks of every collective of more than one rank."""
    begun: list[tuple[str, tuple[int, ...]]] = []
    original: Any = vars(collectives)["_begin"]

    def noted(kind: str, group: Group, call: Any) -> Any:
        if group.size > 1:
            begun.append((kind, group.ranks))
        return original(kind, group, call)

    vars(collectives)["_begin"] = noted
    try:
        yield begun
    finally:
        vars(collectives)["_begin"] = original


@dataclass(frozen=True, kw_only=True)
class Sums:
    """State of one rank after a step."""

    gradients: Mapping[str, Tensor]
    counted: list[Tensor]
    starts: Mapping[str, int]
    """First row of the rows that this rank updates."""
    sent_in_backward: int
    sent: list[tuple[str, tuple[int, ...]]]


def rows_of(group: Group, dtype: torch.dtype) -> Tensor:
    """This rank's inputs of 12."""
    rows = torch.randn(12, 7, generator=torch.Generator().manual_seed(2)).to(dtype)
    return rows.chunk(group.size)[group.rank]


def sums(world: World, dtype: torch.dtype, bucket_bytes: int, num_microbatches: int, shard: bool) -> Sums:
    """Gradients of 12 rows, divided among the ranks and microbatches."""
    layout, model = Layout.of(world), TwoPaths(dtype)
    buckets = GradientBuckets(
        dict(model.named_parameters()), whole(model), layout, shard=shard, bucket_bytes=bucket_bytes
    )
    mine = rows_of(layout.data, dtype).chunk(num_microbatches)
    with messages() as sent:
        for _ in range(2):  # the second step must not see the first
            sent.clear()
            buckets.start_step()
            for index, microbatch in enumerate(mine):
                if index == len(mine) - 1:
                    assert not sent, "sent before the last microbatch"
                    buckets.start_last_microbatch()
                model(microbatch).backward()
            sent_in_backward = len(sent)
            buckets.finish_step()
    assert all(parameter.grad is None for parameter in model.parameters())
    result = Sums(
        gradients={name: value.clone() for name, value in buckets.gradients.items()},
        counted=[value.clone() for value in buckets.counted().values()],
        starts={name: rows.placement.offset[0] for name, rows in buckets.rows.items()},
        sent_in_backward=sent_in_backward,
        sent=list(sent),
    )
    buckets.close()
    model(mine[0]).backward()  # without hooks the gradients stay where torch puts them
    assert model.first.grad is not None
    return result


def gathered(world: World, dtype: torch.dtype) -> dict[str, Tensor]:
    """Parameters after every rank has written its number + 1 into its rows, twice the second time."""
    model = TwoPaths(dtype)
    parameters = dict(model.named_parameters())
    buckets = GradientBuckets(parameters, whole(model), Layout.of(world), shard=True, bucket_bytes=100)
    for factor in (1, 2):
        for rows in buckets.rows.values():
            rows.values.fill_(factor * (world.rank + 1))
        buckets.gather()
    return {name: value.detach() for name, value in parameters.items()}


def missing_gradient(world: World) -> dict[str, Tensor]:
    """Each rank lacks the gradient of another parameter, as one whose experts get no token."""
    model = TwoPaths(torch.float64)
    parameters = dict(model.named_parameters())
    buckets = GradientBuckets(parameters, whole(model), Layout.of(world), bucket_bytes=1)
    buckets.start_step()
    buckets.start_last_microbatch()
    used = model.second if world.rank == 0 else model.first
    torch.autograd.backward(used.sum())
    buckets.finish_step()
    return dict(buckets.gradients)


def late(world: World, shard: bool) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Gradients at the end of a step in which rank 1 sends its last bucket late, and the wanted ones."""
    layout, model = Layout.of(world), TwoPaths(torch.float64)
    named = {name: value for name, value in model.named_parameters() if name != "unused"}
    buckets = GradientBuckets(named, whole(model), layout, shard=shard, bucket_bytes=1)
    buckets.start_step()
    buckets.start_last_microbatch()
    torch.autograd.backward(model.second.sum() * (world.rank + 1))
    if world.rank == 1:
        time.sleep(0.5)
    torch.autograd.backward(model.first.sum() * (world.rank + 1))
    buckets.finish_step()
    found = {name: value.clone() for name, value in buckets.gradients.items()}
    barrier(world.everyone)
    return found, {name: torch.full_like(value, 3.0) for name, value in found.items()}


class Pair(nn.Module):
    """An embedding and an output layer of one weight, and a norm; both or one of them."""

    def __init__(self, names: str, *, share: bool = False) -> None:
        super().__init__()
        draw = torch.randn(6, 4, generator=torch.Generator().manual_seed(3), dtype=torch.float64)
        for name in names.split():
            self.register_parameter(name, nn.Parameter(draw if share else draw.clone()))
        self.norm = nn.Parameter(torch.ones(4, dtype=torch.float64))


def tied_gradients() -> dict[str, Tensor]:
    """Made-up gradients of the two leaves."""
    draw = torch.randn(2, 6, 4, generator=torch.Generator().manual_seed(4), dtype=torch.float64)
    return {"embed": draw[0], "head": draw[1]}


def tied(world: World, names: str, share: bool = False, shard: bool = False) -> dict[str, Any]:
    """A step of a rank that holds some of the two leaves; ``|`` divides stages."""
    stages = names.split("|")
    layout = Layout.of(world)
    model = Pair(stages[layout.pp.rank if len(stages) > 1 else 0], share=share)
    parameters = dict(model.named_parameters())
    buckets = GradientBuckets(parameters, whole(model), layout, shard=shard, tied=("embed", "head"))
    buckets.start_step()
    buckets.start_last_microbatch()
    given = tied_gradients()
    loss = torch.stack([(given[name] * parameters[name]).sum() for name in parameters if name in given])
    torch.autograd.backward(loss.sum())
    with messages() as sent:
        buckets.finish_step()
    return {
        "gradients": {name: value.clone() for name, value in buckets.gradients.items()},
        "updated": {name: rows.stored_name for name, rows in buckets.rows.items()},
        "counted": math.fsum(value.square().sum().item() for value in buckets.counted().values()),
        "sent": list(sent),
    }


def partial(world: World) -> dict[str, Any]:
    """Three parameters, two of which a tensor parallel region leaves partial; an expert among them."""
    layout = Layout.of(world, sequence_parallel=True)
    model = Pair("embed head")
    placements = whole(
        model,
        norm=Placement(shape=(4,), offset=(0,), sums=("tp",), is_owner=layout.tp.rank == 0),
        head=Placement(shape=(6, 4), offset=(0, 0), sums=("tp",), is_owner=layout.tp.rank == 0),
        embed=Placement(shape=(12, 4), offset=(6 * layout.expert.rank, 0), is_expert=True),
    )
    buckets = GradientBuckets(dict(model.named_parameters()), placements, layout)
    buckets.start_step()
    buckets.start_last_microbatch()
    total = torch.stack([value.sum() for value in model.parameters()]).sum()
    torch.autograd.backward(total * (world.rank + 1))
    with messages() as sent:
        buckets.finish_step()
    return {
        "gradients": {name: value.flatten()[0].item() for name, value in buckets.gradients.items()},
        "counted": [tuple(value.shape) for value in buckets.counted().values()],
        "sent": list(sent),
    }


def stack(world: World, dtype: torch.dtype, shard: bool) -> dict[str, Any]:
    """A step of plain descent for one expert of a stack, its gradient other on every rank."""
    layout = Layout.of(world)
    draw = torch.randn(3, 1, 6, 4, generator=torch.Generator().manual_seed(5)).to(dtype)
    weight = nn.Parameter(draw[2].clone())
    buckets = GradientBuckets({"experts": weight}, {"experts": Placement.whole(1, 6, 4)}, layout, shard=shard)
    buckets.start_step()
    buckets.start_last_microbatch()
    torch.autograd.backward((weight * draw[layout.data.rank]).sum())
    buckets.finish_step()
    rows = buckets.rows["experts"]
    rows.values.sub_(buckets.gradients["experts"].to(dtype))
    buckets.gather()
    return {
        "shape": tuple(rows.values.movedim(0, rows.dim).shape),
        "offset": rows.placement.offset,
        "counted": next(iter(buckets.counted().values())).clone(),
        "after": weight.detach(),
    }
