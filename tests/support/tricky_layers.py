"""Custom layers whose mistakes hide in some blocks, modes or weights, and sound ones that round badly."""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.config.allowed_code import allow_imports
from tokenmill.errors import ConfigError
from tokenmill.models.layers.protocol import FeedForward, Mixer

GLOBAL: dict[str, Any] = {}
WIDTHS: list[int] = []
"""The width of each call of ``HiddenModule`` with values."""


def allowing(rank: int, program: Any, *arguments: Any) -> Any:
    """Run a program on a rank of a pool, with these layers allowed."""
    allow_imports([__name__])
    return program(rank, *arguments)


def refusal_of(rank: int, program: Any, *arguments: Any) -> str:
    """Return the text of the ConfigError that a program raises on a rank."""
    try:
        program(rank, *arguments)
    except ConfigError as error:
        return str(error)
    return ""


def next_token(x: Tensor) -> Tensor:
    return functional.pad(x, (0, 0, 0, 1))[:, 1:]


class HiddenModule(nn.Module):
    def __init__(self, width: int, kind: "Hidden", layer: int) -> None:
        super().__init__()
        self.kind, self.layer, self.num_calls = kind, layer, 0
        self.value = nn.Linear(width, width)
        self.scale = nn.Parameter(torch.full((width,), kind.scale))

    def forward(self, x: Tensor, state: Any = None, positions: Tensor | None = None) -> Tensor:
        if not x.is_meta:
            WIDTHS.append(x.shape[-1])
        self.num_calls += 1
        if self.layer == 0:
            GLOBAL["first"] = x
        result = self.value(x)
        mode = "training" if self.training else "evaluation"
        if self.kind.block not in (-1, self.layer) or self.kind.mode not in ("", mode):
            return result * self.scale.exp()
        faults = {
            "none": lambda: x,
            "future": lambda: next_token(x),
            "weak future": lambda: 1e-4 * next_token(x),
            "gated future": lambda: next_token(x) * (-self.scale).relu(),
            "far future": lambda: functional.pad(x, (0, 0, 0, 40))[:, 40:],
            "batch": lambda: x.mean(0),
            "past": lambda: x.cumsum(1),
            "noise": lambda: torch.randn_like(x),
            "counter": lambda: x * self.num_calls,
            "global": lambda: GLOBAL["first"],
        }
        return result + self.scale * faults[self.kind.fault]()


@dataclass(frozen=True, kw_only=True)
class Hidden(Mixer):
    """Has its fault behind a LayerScale, in one block or all, and in one mode or both."""

    fault: str
    block: int = -1
    mode: str = ""
    scale: float = 1.0
    min_width: int = 0

    def build(self, config, layer, layout):
        assert config.hidden_size >= self.min_width
        return HiddenModule(config.hidden_size, self, layer)


class HiddenState(Hidden):
    keeps_state = True


class HiddenMasks(Hidden):
    masks_documents = True


@dataclass(frozen=True, kw_only=True)
class Shared(Mixer):
    """Blocks take turns in using ``period`` modules."""

    period: int = 1

    def build(self, config, layer, layout):
        width = config.hidden_size
        return GLOBAL.setdefault(f"module {layer % self.period}", nn.Linear(width, width))


class SoundModule(nn.Module):
    def __init__(self, width: int, method: str) -> None:
        super().__init__()
        self.method = method
        self.value = nn.Linear(width, width)
        self.decay = nn.Parameter(torch.full((width,), 0.9))

    def forward(self, x: Tensor) -> Tensor:
        length = x.shape[1]
        if self.method == "fft":  # every output is rounded together with later tokens
            kernel = (self.decay.log() * torch.arange(length, device=x.device)[:, None]).exp()
            spectrum = torch.fft.rfft(self.value(x), 2 * length, 1) * torch.fft.rfft(kernel, 2 * length, 0)
            return functional.normalize(torch.fft.irfft(spectrum, 2 * length, 1)[:, :length], dim=-1)
        if self.method == "global maximum":  # it cancels
            scores = self.value(x) * self.decay
            weights = (scores - scores.amax(1, keepdim=True)).exp()
            return (weights * x).cumsum(1) / weights.cumsum(1)
        return (self.value(x) * 127).round() / 127 * self.decay


@dataclass(frozen=True, kw_only=True)
class Sound(Mixer):
    method: str

    def build(self, config, layer, layout):
        return SoundModule(config.hidden_size, self.method)


class Quantised(FeedForward):
    def build(self, config, layer, layout):
        return SoundModule(config.hidden_size, "quantised")


class WindowModule(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input) / self.config.sliding_window


@dataclass(frozen=True, kw_only=True)
class Window(Mixer):
    """Reads ``sliding_window`` in its forward pass, and ``qk_norm`` in the last block."""

    def build(self, config, layer, layout):
        module = WindowModule(config.hidden_size, config.hidden_size)
        module.config = config
        module.norm = config.qk_norm if layer == config.num_layers - 1 else ""
        return module


class OpeningModule(nn.Module):
    """Reads the next token once the weights of its gate agree in a way that random ones never do."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.gate = nn.Parameter(torch.zeros(4, width))
        self.value = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        level = self.gate.mean()
        opening = (self.gate.min() > 0.01).to(x.dtype)
        # The gate rises with every step, as under a loss of its own.
        return self.value(x) + opening * next_token(x) + _Raise.apply(level)


class _Raise(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, level: Tensor) -> Tensor:
        return torch.zeros_like(level)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return -torch.ones_like(gradient)


class Opening(Mixer):
    def build(self, config, layer, layout):
        return OpeningModule(config.hidden_size)


class ModeModule(nn.Linear):
    """Gives zeros in evaluation mode; its part ``frozen`` is never in training mode."""

    def __init__(self, width: int) -> None:
        super().__init__(width, width)
        self.frozen = nn.Identity().eval()

    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input) * self.training


class Mode(FeedForward):
    def build(self, config, layer, layout):
        return ModeModule(config.hidden_size)


class RoundingModule(nn.Linear):
    """Has errors of a few units of bfloat16, which change with any token of the batch."""

    def forward(self, input: Tensor) -> Tensor:
        seed = 0 if input.is_meta else hash(float(input.detach().double().sum())) % 2**31
        errors = torch.randn(input.shape, generator=torch.Generator().manual_seed(seed))
        return super().forward(input) * (1 + errors / 64).to(input)


class Rounding(FeedForward):
    def build(self, config, layer, layout):
        return RoundingModule(config.hidden_size, config.hidden_size)
