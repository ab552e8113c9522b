"""Whole models with one mistake or one unusual feature each."""

import copy
import os
import random
import signal
from dataclasses import dataclass
from pathlib import Path

import torch
from own_models.looped import Looped
from own_models.multi_token import MultiToken
from torch import nn
from torch.nn import functional

from tokenmill.config.allowed_code import allow_imports

ALLOWED = ["own_models", __name__]


def allowing(rank, program, *arguments):
    """Run a program on a rank of a pool, with these models allowed."""
    allow_imports(ALLOWED)
    return program(rank, *arguments)


class Mixing(nn.Module):
    """Adds the mean of the tokens so far, and what earlier blocks have left in a list."""

    def __init__(self, width, shared):
        super().__init__()
        self.own = nn.Linear(width, width)
        self.shared = shared
        self.register_buffer("signs", torch.randn(width).sign())

    def forward(self, x, earlier):
        counts = torch.arange(1, x.shape[1] + 1, dtype=x.dtype, device=x.device)[:, None]
        mixed = self.own(x).cumsum(1) / counts * self.signs + sum(earlier)
        earlier.append(mixed.tanh())
        return x + self.shared(mixed), self.own.bias.square().sum().expand(x.shape[:2])


class Plain(nn.Module):
    """Takes only ids. Its blocks share a layer, one is listed twice, and they run in reverse order."""

    def __init__(self, config, fault: str = "none"):
        super().__init__()
        self.fault = fault
        self.embed = nn.Embedding(config.vocab_size, config.hidden_size)
        shared = nn.Linear(config.hidden_size, config.hidden_size)
        blocks = [Mixing(config.hidden_size, shared) for _ in range(config.num_layers - 1)]
        self.layers = nn.ModuleList([*blocks, blocks[0]][: config.num_layers - (fault == "count")])
        self.gate = nn.Parameter(torch.zeros(()))
        self.frozen = nn.Parameter(torch.rand(config.hidden_size), requires_grad=False)
        self.register_buffer("calls", torch.zeros(1))
        self.head = nn.Linear(config.hidden_size, config.vocab_size)
        if config.tied_embeddings and fault != "untied":
            self.head.weight = self.embed.weight
        if fault == "frozen embedding":
            self.embed.requires_grad_(False)
        if fault == "hook":
            self.gate.register_hook(torch.zeros_like)
        if fault == "plain tensor":
            self.mask = torch.ones(3)
        if fault == "sparse attribute":
            self.projection = torch.randn(3).to_sparse()
        if fault == "sparse constant":
            self.mask = torch.sparse_coo_tensor([[0], [1]], [1.0], (10**6, 10**6), check_invariants=True)
        if fault == "random attribute":
            self.projection = torch.randn(3)
        if fault == "scaled parameter":
            self.scale = nn.Parameter(torch.ones(3)) * 0.5
        if fault == "random constant":
            self.register_buffer("noise", torch.randn(3), persistent=False)
        if fault == "derived buffer":
            self.register_buffer("start", self.gate.detach().clone())

    def forward(self, ids):
        x, earlier, penalty = self.embed(ids) * self.frozen, [], 0
        for block in reversed(self.layers):
            x, own = block(x, earlier)
            penalty = penalty + own
        x = x + self.gate * self.mistake(x)
        if self.fault == "mean":
            return x, {"penalty": penalty.mean()}
        return self.head(x) if self.fault == "logits" else (x.tanh(), {"penalty": 0.01 * penalty})

    def mistake(self, x):
        if self.fault == "leak" or self.fault == (
            "leak in training" if self.training else "leak in evaluation"
        ):
            return functional.pad(x, (0, 0, 0, 1))[:, 1:]
        if self.fault == "seldom random" and self.training and torch.rand(()) < 1e-6:
            return 0 * x
        if self.fault == "seldom random in Python" and random.random() < 1e-6:
            return 0 * x
        if self.fault == "counts":
            self.calls += 1
        if self.fault == "raises":
            raise KeyError("in the model")
        if self.fault == "reads a block":
            return x + self.layers[0].own.bias
        if self.fault == "batch":
            return x.mean(0, keepdim=True)
        return functional.dropout(x, 0.5, self.training) if self.fault == "dropout" else x


class Packing(Plain):
    """Takes ``attend``, but its tokens also meet in a running mean."""

    def forward(self, ids, attend):
        return super().forward(ids)


class Forgetful(Plain):
    """Takes ``state``, and keeps nothing in it."""

    def forward(self, ids, state=None):
        return super().forward(ids)


class InPlace(Plain):
    """Decodes rightly, but changes its state in place, which the forks of a sequence share."""

    def forward(self, ids, state=None):
        x = self.embed(ids)
        sums = x.cumsum(1)
        if state is not None:
            before = state.setdefault("sum", torch.zeros_like(x[:, :1]))
            sums = sums + before
            before.copy_(sums[:, -1:])
        return self.layers[0](x[:, :, None].flatten(0, 1), [])[0].view_as(x) + sums


class Preallocated(Plain):
    """Decodes rightly, but writes into a cache of a fixed length, which the forks of a sequence share."""

    def forward(self, ids, positions, state=None):
        x = self.embed(ids)
        sums = x.cumsum(1)
        if state is not None:
            start, end = int(positions[0, 0]), int(positions[0, -1]) + 1
            cache = state.setdefault("inputs", x.new_zeros(len(x), 512, x.shape[2]))
            cache[:, start:end] = x
            sums = cache[:, :end].cumsum(1)[:, start:]
        return self.layers[0](x[:, :, None].flatten(0, 1), [])[0].view_as(x) + sums


class EarlyHook(Looped):
    """Registers a hook before the parameter is given to the module."""

    def __init__(self, config):
        super().__init__(config)
        scale = nn.Parameter(torch.ones(1))
        scale.register_hook(torch.zeros_like)
        self.scale = scale


class Anchored(Looped):
    """Has a frozen copy of a layer, and a buffer that starts as a parameter does."""

    def __init__(self, config):
        super().__init__(config)
        start = torch.randn(config.hidden_size)
        self.shift = nn.Parameter(start.clone())
        self.register_buffer("start", start.clone())
        self.student = nn.Linear(config.hidden_size, config.hidden_size)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, ids, positions, attend):
        x = super().forward(ids, positions, attend)
        return x + self.shift - self.start + self.student(x) - self.teacher(x)


class Rotating(Looped):
    """Has frequencies that bfloat16 would round."""

    def __init__(self, config):
        super().__init__(config)
        self.register_buffer("inv_freq", 1e4 ** -torch.linspace(0, 1, 8), persistent=False)


class ExactlyRotating(Rotating):
    exact = ("inv_freq",)


class FixedVocabulary(Looped):
    def __init__(self, config):
        super().__init__(config)
        assert config.vocab_size == 600_000


class FirstRow(Looped):
    """Gives all rows the positions of the first."""

    def forward(self, ids, positions, attend):
        return super().forward(ids, positions[:1], attend)


class SharedHead(MultiToken):
    def __init__(self, config):
        super().__init__(config)
        self.second_head.weight = self.head.weight


class Routed(Looped):
    """Leaves out a block for some texts."""

    def forward(self, ids, positions, attend):
        x = self.embed(ids)
        for number, block in enumerate(self.layers):
            if number != 1 or ids[0, 0] % 2:
                x = x + block(x, attend)
        return x


class EarlyExit(Looped):
    """Ends after the first block on one of two ranks."""

    def forward(self, ids, positions, attend):
        x = self.embed(ids)
        for block in self.layers:
            x = x + block(x, attend)
            if torch.distributed.is_initialized() and torch.distributed.get_rank():
                break
        return x


class _Remembering(nn.Module):
    last = None

    def __init__(self, width):
        super().__init__()
        self.own = nn.Linear(width, width)

    def forward(self, x):
        before, _Remembering.last = _Remembering.last, self.own(x)
        return x + before * _Remembering.last


class Global(Plain):
    """Passes values from block to block through a variable."""

    def __init__(self, config):
        super().__init__(config)
        self.layers = nn.ModuleList(_Remembering(config.hidden_size) for _ in range(config.num_layers))

    def forward(self, ids):
        x = _Remembering.last = self.embed(ids)
        for block in self.layers:
            x = block(x)
        return x


@dataclass(frozen=True, kw_only=True)
class KillOnce:
    """A callback that kills the second rank after the third step, unless that has happened."""

    mark: str

    def after_step(self, step, state):
        if step.number == 3 and step.rank == 1 and not Path(self.mark).exists():
            Path(self.mark).touch()
            os.kill(os.getpid(), signal.SIGKILL)
