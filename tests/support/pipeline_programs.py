"""Programs about pipelines that the tests of this folder run on every rank."""

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.parallel import pipeline_parallel
from tokenmill.parallel.collectives import Group, PendingCollective, World
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.pipeline_parallel import Boundary, Pipeline, chunks_of_rank, lane_groups
from tokenmill.parallel.schedule import forward_only, make

ROWS, WIDTH = 3, 5


@dataclass(frozen=True, kw_only=True)
class Case:
    """A toy model and how it is run."""

    name: str = "1f1b"
    num_microbatches: int = 4
    num_chunks: int = 1
    num_layers: int = 7
    dtype: torch.dtype = torch.float64
    has_lanes: bool = False
    num_frozen: int = 0
    breaks: dict[tuple[int, int], str] = field(default_factory=dict)
    """(rank in the pipeline, microbatch) -> what goes wrong in its forward pass."""


class Token:
    """Memory that a graph holds until it is freed."""


class Traced(torch.autograd.Function):
    """Counts the graphs that are alive."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, alive: list[int]) -> Tensor:
        ctx.token = Token()
        _hold(alive, ctx.token)
        return inputs.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return gradients[0], None


def _hold(alive: list[int], thing: object) -> None:
    alive[0] += 1
    alive[1] = max(alive)
    weakref.finalize(thing, partial(_release, alive))


def _release(alive: list[int]) -> None:
    alive[0] -= 1


class Toy(nn.Module):
    """Some of the layers of a model, each with weights of its own whatever the chunk."""

    def __init__(self, chunk: Chunk, case: Case) -> None:
        super().__init__()
        self.chunk, self.alive, self.held = chunk, [0, 0], [0, 0]
        self.layers = nn.ModuleDict()
        for layer in range(chunk.first_layer, chunk.end_layer):
            self.layers[str(layer)] = nn.Linear(WIDTH, WIDTH, dtype=case.dtype)
            generator = torch.Generator().manual_seed(layer)
            for parameter in self.layers[str(layer)].parameters():
                drawn = torch.randn(parameter.shape, generator=generator, dtype=torch.float64)
                parameter.data.copy_(drawn / 2)
                parameter.requires_grad_(layer >= case.num_frozen)

    def forward(self, hidden: Tensor | None, microbatch: int) -> Tensor:
        data = rows(microbatch, next(self.parameters()).dtype)
        if hidden is not None:
            _hold(self.held, hidden)
        hidden = data if self.chunk.has_embedding else hidden
        assert hidden is not None
        for layer in self.layers.values():
            hidden = torch.tanh(layer(hidden)) + hidden
        if hidden.requires_grad:
            hidden = Traced.apply(hidden, self.alive)  # type: ignore[no-untyped-call]
        return (hidden - data.flip(0)).square().sum() if self.chunk.has_head else hidden


def rows(microbatch: int, dtype: torch.dtype) -> Tensor:
    generator = torch.Generator().manual_seed(1000 + microbatch)
    return torch.randn(ROWS, WIDTH, generator=generator, dtype=torch.float64).to(dtype)


def by_one_process(case: Case) -> dict[str, Any]:
    """The plain loop: what every schedule must equal bit by bit."""
    model = Toy(Chunk.whole(case.num_layers), case)
    total: Any = 0
    for microbatch in range(case.num_microbatches):
        loss = model(None, microbatch)
        loss.backward()
        total = total + loss.detach()
    return {"loss": total, "gradients": gradients(model)}


def gradients(model: nn.Module) -> dict[str, Tensor | None]:
    return {
        name: None if value.grad is None else value.grad.clone() for name, value in model.named_parameters()
    }


def by_pipeline(group: Group, case: Case, world: World | None = None) -> dict[str, Any]:
    """Two optimizer steps without a reset between, then an evaluation; what the first step gave."""
    chunks = chunks_of_rank(case.num_layers, group, num_chunks=case.num_chunks)
    models = [Toy(chunk, case) for chunk in chunks]
    events: list[str] = []
    passes = [partial(_forward, case, group, model, index, events) for index, model in enumerate(models)]
    for index, model in enumerate(models):
        last = list(model.parameters())[-1]
        register: Any = last.register_post_accumulate_grad_hook
        if last.requires_grad:
            register(partial(_note, events, f"B{index}"))
    groups = lane_groups(world) if world is not None and case.has_lanes else {}
    boundary = Boundary(shape=(ROWS, WIDTH), dtype=case.dtype)
    pipeline = Pipeline(group, boundary, groups=groups)
    schedule = make(
        case.name,
        num_ranks=group.size,
        num_microbatches=case.num_microbatches,
        num_chunks=case.num_chunks,
    )
    sent: list[int] = []
    original = vars(pipeline_parallel)["start_send"]
    vars(pipeline_parallel)["start_send"] = partial(_counted, sent, original)
    try:
        loss = pipeline.run(
            schedule, passes, before_last_backward=lambda chunk: events.append(f"last {chunk}")
        )
        first = {name: value for model in models for name, value in gradients(model).items()}
        seen = list(events)
        num_sent = len(sent)
        again = pipeline.run(schedule, passes)
        evaluated = pipeline.run(forward_only(schedule), passes)
    finally:
        vars(pipeline_parallel)["start_send"] = original
    return {
        "loss": loss,
        "again": again,
        "evaluated": evaluated,
        "gradients": first,
        "doubled": {name: value for model in models for name, value in gradients(model).items()},
        "events": seen,
        "sent": num_sent,
        "alive": [model.alive for model in models],
        "held": [model.held for model in models],
    }


def in_world(world: World, case: Case) -> dict[str, Any]:
    return by_pipeline(world.group(("pp",)), case, world)


def _forward(
    case: Case,
    group: Group,
    model: Toy,
    chunk: int,
    events: list[str],
    hidden: Tensor | None,
    microbatch: int,
) -> Tensor:
    events.append(f"F{chunk}.{microbatch}")
    fault = case.breaks.get((group.rank, microbatch), "")
    if fault == "raises":
        raise ValueError("no such token")
    output: Tensor = model(hidden, microbatch)
    if fault == "shape":
        return output[None]
    if fault == "dtype":
        return output.float()
    if fault == "forgets":
        return rows(0, case.dtype).requires_grad_().sum()
    return output


def _note(events: list[str], event: str, parameter: Tensor) -> None:
    events.append(event)


def _counted(
    sent: list[int], original: Callable[..., PendingCollective], tensor: Tensor, *args: Any, **named: Any
) -> PendingCollective:
    sent.append(tensor.numel())
    return original(tensor, *args, **named)
