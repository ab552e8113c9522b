"""Custom layers as users write them: good ones of each kind, and one for each mistake."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.config.allowed_code import allow_imports
from tokenmill.models.layers.protocol import FeedForward, Mixer, Norm
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import equal_part
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear, enter, replicated


def on_rank(world: World, program: Callable[..., Any], *arguments: Any) -> Any:
    """Run a program on a rank of a pool, with the example's layers allowed."""
    allow_imports(["own_ideas"])
    return program(world, *arguments)


class MeanModule(nn.Module):
    """The mean of a document's tokens so far, with a buffer and a parameter that its constructor fills."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.value = nn.Linear(width, width)
        self.gain = nn.Parameter(torch.full((width,), 0.25))
        self.register_buffer("ramp", torch.linspace(1, 2, width), persistent=False)

    def forward(self, x: Tensor, positions: Tensor | None = None) -> Tensor:
        places = torch.arange(x.shape[1], device=x.device)
        back = places[:, None] - places
        mask = (back >= 0) & (back <= (places[None] if positions is None else positions)[..., None])
        weights = mask.to(x.dtype) / mask.sum(-1, keepdim=True)
        return weights @ self.value(x) * self.gain * self.get_buffer("ramp")


class Mean(Mixer):
    """States nothing."""

    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return MeanModule(config.hidden_size)


class DocumentMean(Mean):
    masks_documents = True


class CheckedMeanModule(MeanModule):
    """It reads a value, so it cannot run on the meta device."""

    def forward(self, x: Tensor, positions: Tensor | None = None) -> Tensor:
        assert x.isfinite().all()
        return super().forward(x, positions)


class CheckedMean(Mixer):
    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return CheckedMeanModule(config.hidden_size)


class PaddedMeanModule(CheckedMeanModule):
    """It works in chunks of 64 tokens, so all shorter sequences cost the same."""

    def forward(self, x: Tensor, positions: Tensor | None = None) -> Tensor:
        padded = functional.pad(x, (0, 0, 0, -x.shape[1] % 64))
        return super().forward(padded.view(-1, 64, x.shape[-1])).view_as(padded)[:, : x.shape[1]]


class PaddedMean(Mixer):
    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return PaddedMeanModule(config.hidden_size)


class SquaredModule(nn.Module):
    def __init__(self, width: int, inner: int, layout: Layout) -> None:
        super().__init__()
        self.layout = layout
        channels = equal_part(inner, layout.tp, what="channels")
        self.up = ColumnLinear(width, channels)
        self.down = RowLinear(channels, width, layout)

    def forward(self, x: Tensor) -> Tensor:
        return self.down(self.up(enter(x, self.layout)).relu().square())


@dataclass(frozen=True, kw_only=True)
class SquaredRelu(FeedForward):
    factor: int = 2

    tensor_parallel = True

    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return SquaredModule(config.hidden_size, self.factor * config.hidden_size, layout)


class TanhModule(nn.Module):
    def __init__(self, width: int, layout: Layout) -> None:
        super().__init__()
        self.weight = nn.Parameter(1 + 0.1 * torch.randn(width))
        self.placements = {"weight": replicated((width,), layout)}

    def forward(self, x: Tensor) -> Tensor:
        return self.weight * (8 * x).tanh()


class Tanh(Norm):
    tensor_parallel = True

    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return TanhModule(config.hidden_size, layout)


class RoutedModule(nn.Linear):
    """Its shapes depend on values, so it cannot run on the meta device."""

    def forward(self, input: Tensor) -> Tensor:
        rows = input.flatten(0, 1)
        chosen = (rows[:, 0] > -100).nonzero()[:, 0]
        return rows.index_add(0, chosen, super().forward(rows[chosen])).view_as(input)


class Routed(FeedForward):
    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return RoutedModule(config.hidden_size, config.hidden_size, bias=False)


class FaultyModule(nn.Module):
    def __init__(self, width: int, fault: str, rank: int) -> None:
        super().__init__()
        self.fault, self.rank, self.num_calls = fault, rank, 0
        self.weight = nn.Parameter(torch.empty(width) if fault == "empty" else torch.ones(width))
        self.register_buffer("seen", torch.zeros(1))
        self.table = torch.ones(3) if fault == "loose" else None
        self.alias = self.weight if fault == "alias" else None
        shape = () if fault == "scalar" else (1,)
        is_extra = fault in ("scalar", "fixed", "unused")
        self.extra = nn.Parameter(torch.ones(shape), requires_grad=fault != "fixed") if is_extra else None
        self.register_buffer("mask", torch.ones(3, dtype=torch.bool), persistent=fault == "mask")

    def forward(self, x: Tensor, state: Any = None, positions: Tensor | None = None) -> Tensor:
        self.num_calls += 1
        if self.fault == "raises" or (self.fault == "rank" and self.rank == 1):
            raise ValueError("my mistake")
        if self.fault == "buffer":
            self.seen += 1
        if self.fault == "state in place" and state is not None:
            state.setdefault("count", x.new_zeros(len(x))).add_(1)
        if self.fault == "narrow":
            return x[..., 1:]
        results = {
            "shape": lambda: x[..., 1:],
            "counter": lambda: x * self.num_calls,
            "future": lambda: x.roll(-1, 1),
            "far future": lambda: x + functional.pad(x, (0, 0, 0, 40))[:, 40:],
            "later chunks": lambda: torch.cat([x[:, :16], x[:, 16:].flip(1)], dim=1),
            "chunks": lambda: x.view(len(x), -1, 16, x.shape[-1]).view_as(x),
            "batch": lambda: x - x.mean(0),
            "dropout": lambda: functional.dropout(x),
            "past": lambda: x.cumsum(1),
            "in place": lambda: x.mul_(2),
        }
        return results.get(self.fault, lambda: x)() * self.weight


@dataclass(frozen=True, kw_only=True)
class Faulty(Mixer):
    fault: str

    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        width = config.hidden_size + (layer if self.fault == "sizes" else 0)
        return FaultyModule(width, self.fault, layout.everyone.rank)


class FaultyState(Faulty):
    keeps_state = True


class FaultyMasks(Faulty):
    masks_documents = True


class MixingNorm(Norm):
    def build(self, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
        return FaultyModule(config.hidden_size, "past", 0)
