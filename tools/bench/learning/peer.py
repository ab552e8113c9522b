"""The baseline of bench/learning: a page of plain PyTorch, in which nothing was tuned.

A Llama with normed queries and keys, an embedding of unit variance and an own head, outputs that begin at
zero, a high rate for the embedding, a linear decay, and bfloat16 where the processor has it.
"""

import time

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.parallel.devices import cpu_has_bfloat16

__all__ = ["train_plain"]

LAYERS, WIDTH, HEADS, BATCH, SEQ = 3, 128, 2, 16, 128


def _weight(rows: int, columns: int, deviation: float) -> Tensor:
    return torch.nn.Parameter(torch.randn(rows, columns) * deviation)


def _norm(x: Tensor) -> Tensor:
    return functional.rms_norm(x, x.shape[-1:])


def _linear(x: Tensor, weight: Tensor) -> Tensor:
    return functional.linear(x, weight.to(x.dtype))


class _Model:
    def __init__(self, vocab_size: int) -> None:
        self.dtype = torch.bfloat16 if cpu_has_bfloat16() else torch.float32
        self.embedding, self.head = _weight(vocab_size, WIDTH, 1), _weight(vocab_size, WIDTH, 0)
        sizes = [
            (3 * WIDTH, WIDTH, WIDTH**-0.5),
            (WIDTH, WIDTH, 0),
            (4 * WIDTH, WIDTH, 0.6 * WIDTH**-0.5),
            (WIDTH, 2 * WIDTH, 0),
        ]
        self.layers = [[_weight(*size) for size in sizes] for _ in range(LAYERS)]
        angles = torch.arange(SEQ)[:, None] * 1e4 ** (-torch.arange(32) / 32)
        self._cos, self._sin = angles.cos().to(self.dtype), angles.sin().to(self.dtype)

    def _rotate(self, x: Tensor) -> Tensor:
        a, b = _norm(x).chunk(2, -1)
        return torch.cat([a * self._cos - b * self._sin, a * self._sin + b * self._cos], -1)

    def loss(self, tokens: Tensor, numbers: Tensor) -> Tensor:
        batch = tokens[numbers[:, None] * SEQ + torch.arange(SEQ + 1)]
        hidden = functional.embedding(batch[:, :-1], self.embedding).to(self.dtype)
        for qkv, out, up, down in self.layers:
            q, k, v = _linear(_norm(hidden), qkv).view(len(batch), SEQ, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
            mixed = functional.scaled_dot_product_attention(
                self._rotate(q), self._rotate(k), v, is_causal=True
            )
            hidden = hidden + _linear(mixed.transpose(1, 2).flatten(2), out)
            gate, value = _linear(_norm(hidden), up).chunk(2, -1)
            hidden = hidden + _linear(functional.silu(gate) * value, down)
        logits = _linear(_norm(hidden), self.head).flatten(0, 1)
        return functional.cross_entropy(logits, batch[:, 1:].flatten(), reduction="none").float().mean()


def train_plain(train: Tensor, heldout: Tensor, vocab_size: int, seconds: float) -> float:
    """Held-out loss in nats per token, after so many CPU seconds of steps on one thread."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    keep_freed_memory()
    model = _Model(vocab_size)
    rates = [
        ([model.embedding], 0.1),
        ([model.head], 0.006),
        ([w for each in model.layers for w in each], 0.003),
    ]
    groups = [{"params": params, "peak": rate} for params, rate in rates]
    optimizer = torch.optim.AdamW(groups, betas=(0.8, 0.98), eps=1e-10, weight_decay=0, fused=True)
    order, used, step = torch.randperm((len(train) - 1) // SEQ), 0.0, 0
    while used < seconds:
        began = time.process_time()
        torch.autograd.backward(model.loss(train, order[(step * BATCH + torch.arange(BATCH)) % len(order)]))
        for group in optimizer.param_groups:
            group["lr"] = group["peak"] * min((step + 1) / 20, 1, 0.02 + (1 - used / seconds) / 0.7)
        optimizer.step()
        optimizer.zero_grad()
        step, used = step + 1, used + time.process_time() - began
    with torch.no_grad():
        parts = torch.split(torch.arange((len(heldout) - 1) // SEQ), 8)
        return sum(model.loss(heldout, part).item() * len(part) for part in parts) / sum(map(len, parts))
