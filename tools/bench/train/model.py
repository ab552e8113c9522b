"""The whole step of bench/train --gpu: forward, backward, sums, clipping, AdamW, on random tokens."""

import functools
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from tools.lib.program import Row, new_row, timed_row
from torch import Tensor

from tokenmill.models.presets import preset
from tokenmill.models.rope import all_tables
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.training.monitoring.metrics import peak_flops, peak_memory_bytes
from tokenmill.training.optimization.clipping import clip_scale, gradient_norm
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

MIN_TOKENS_PER_SECOND = 50_000.0
STRETCH_TOKENS_PER_SECOND = 55_000.0


@dataclass(frozen=True, kw_only=True)
class Setting:
    """Model and options of a training step."""

    model: TransformerConfig
    seq_len: int
    microbatch_size: int
    num_microbatches: int
    device: torch.device
    dtype: torch.dtype = torch.bfloat16
    """Of parameters and activations; gradients and the optimizer's state are float32."""
    compiled: bool = False
    """By torch.compile, every block by itself; otherwise by this project's kernels."""

    @property
    def tokens_per_step(self) -> int:
        """Tokens of a step."""
        return self.seq_len * self.microbatch_size * self.num_microbatches


class Step:
    """A model, its gradients and its optimizer."""

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        with torch.device("meta"):
            model = Transformer(setting.model)
        self.model = model.to_empty(device=setting.device).to(setting.dtype)
        for parameter in self.model.parameters():
            with torch.no_grad():
                parameter.normal_(0.0, 0.02) if parameter.dim() > 1 else parameter.fill_(1.0)
        if setting.compiled:
            for block in self.model.layers.children():
                block.compile()
        parameters = dict(self.model.named_parameters())
        placements = {name: Placement.whole(*value.shape) for name, value in parameters.items()}
        layout = Layout.alone(setting.device)
        self.group = layout.data
        self.buckets = GradientBuckets(parameters, placements, layout)
        rows = {name: rows.values for name, rows in self.buckets.rows.items()}
        self.optimizer = AdamW(rows, OptimizerConfig())
        positions = torch.arange(setting.seq_len, device=setting.device)[None]
        self.rope = all_tables(setting.model, positions, setting.dtype)

    def run(self, tokens: Tensor) -> float:
        """Learn from [microbatches, B, S + 1] ids; gives the mean loss."""
        self.buckets.start_step()
        total = torch.zeros((), dtype=torch.float64, device=self.setting.device)
        for index, microbatch in enumerate(tokens):
            if index == len(tokens) - 1:
                self.buckets.start_last_microbatch()
            loss = self.model.loss(self.model(microbatch[:, :-1], rope=self.rope), microbatch[:, 1:])
            (loss / self.setting.tokens_per_step).backward()  # type: ignore[no-untyped-call]  # torch's
            total += loss.detach()
        self.buckets.finish_step()
        norm = gradient_norm(self.buckets.counted(), self.group)
        self.optimizer.step(self.buckets.gradients, learning_rate=1e-4, scale=clip_scale(norm, 1.0))
        self.buckets.gather()
        return float(total) / self.setting.tokens_per_step


def measure(setting: Setting, num_steps: int) -> dict[str, Any]:
    """Seconds of every step after a warm-up, losses, and the peak of memory."""
    step = Step(setting)
    shape = (setting.num_microbatches, setting.microbatch_size, setting.seq_len + 1)
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(0, setting.model.vocab_size, shape, generator=generator).to(setting.device)
    seconds, losses = [], []
    for _ in range(num_steps + 2):
        began = time.perf_counter()
        losses.append(step.run(tokens))  # the loss is read, so the device is done
        seconds.append(time.perf_counter() - began)
    return {"seconds": sorted(seconds[2:]), "losses": losses, "peak_bytes": peak_memory_bytes(setting.device)}


def rows_of(name: str, setting: Setting, metrics: dict[str, Any]) -> list[Row]:
    """Speed, share of the peak in both conventions, memory."""
    speed = setting.tokens_per_step / statistics.median(metrics["seconds"])
    slowest, fastest = metrics["seconds"][-1], metrics["seconds"][0]
    spread = [round(setting.tokens_per_step / span, 1) for span in (slowest, fastest)]
    row = new_row(f"{name}, seq_len {setting.seq_len}", speed, "tokens/s", 1, spread=spread)
    losses = metrics["losses"]
    row |= {"losses": [round(loss, 4) for loss in losses], "ok": losses[-1] < losses[0]}
    memory = new_row(f"{name}, memory", metrics["peak_bytes"] / 1e9, "GB")
    return [row, *_shares(name, setting, speed), memory]


def _shares(name: str, setting: Setting, speed: float) -> list[Row]:
    """MFU with the scores of all pairs of tokens, and with those alone that causal attention needs."""
    model, peak = setting.model, peak_flops(setting.device, setting.dtype)
    if peak is None:
        return []
    full = model.flops_per_token(setting.seq_len)
    halved = full - 6 * model.num_layers * model.num_heads * model.head_dim * setting.seq_len
    return [
        new_row(f"{name}, MFU, {convention} attention", 100 * speed * flops / peak, "% of peak", 2)
        for convention, flops in (("full", full), ("causal", halved))
    ]


def llama(compiled: bool, quick: bool) -> list[Row]:
    """Llama 3.2 1B: 1.24e9 parameters, 16 layers, width 2048."""
    setting = Setting(
        model=preset("llama-1b", 128_256),
        seq_len=4096,
        microbatch_size=4,
        num_microbatches=2 if quick else 8,
        device=torch.device("cuda"),
        compiled=compiled,
    )
    name = f"Llama 1.24B, blocks {'compiled' if compiled else 'of our kernels'}"
    return rows_of(name, setting, measure(setting, 3 if quick else 6))


def best(rows: list[Row]) -> Row | None:
    """The faster of the two ways to run the Llama, against what is wanted."""
    speeds = [row["value"] for row in rows if row["unit"] == "tokens/s"]
    if not speeds:
        return None
    row = timed_row("Llama 1.24B, the faster way", max(speeds), "tokens/s", at_least=MIN_TOKENS_PER_SECOND)
    return row | {"aim": STRETCH_TOKENS_PER_SECOND, "aim_reached": max(speeds) >= STRETCH_TOKENS_PER_SECOND}


WORKS: dict[str, Callable[[bool], list[Row]]] = {
    "llama_kernels": functools.partial(llama, False),
    "llama_compiled": functools.partial(llama, True),
}
"""Name -> measures it, quickly or not."""
