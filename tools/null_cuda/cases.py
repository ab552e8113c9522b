"""A case is a function that returns result rows, and runs in a fresh process on the stand-in.

    @case(mode="count", is_quick=True)
    def decode_step() -> Rows:
        with counting() as counts:
            ...
        yield new_row("syncs a step", counts.syncs, "syncs", at_most=2)

Any exception fails it, and so does attention by torch's math kernel. Its working directory is an empty
folder.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal
from unittest import mock

import torch
from tools.lib.program import Row, new_row
from tools.null_cuda.device import counting

from tokenmill.api.estimates import estimate_jobs
from tokenmill.config.values import build
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Recipe

__all__ = [
    "CASES",
    "EIGHT_H100",
    "Case",
    "Rows",
    "case",
    "command",
    "planned_model",
    "same_as_cpu",
    "within_plan",
]

Rows = Iterable[Row]
EIGHT_H100 = ("budget.hours=4", "budget.gpus=8", "budget.hardware=h100")
"""The budget with which the jobs of the recipe chat-model run."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """Arguments of ``case``."""

    name: str
    function: Callable[[], Rows]
    mode: str
    is_quick: bool
    num_gpus: int


CASES: list[Case] = []


def case(
    name: str = "", *, mode: Literal["count", "compute"], is_quick: bool = False, num_gpus: int = 1
) -> Callable[[Callable[[], Rows]], Callable[[], Rows]]:
    """Register a case.

    Args:
        name: by default the function's; its module's subject is put before it, as in ``training/llama-8b``.
        mode: ``count``: nothing is computed and values read as zeros, for real sizes; ``compute``: the CPU
            computes everything, for tiny sizes.
        is_quick: it belongs to ``--quick``, which CI runs; no such case may measure time.
        num_gpus: GPUs of the machine.
    """

    def register(function: Callable[[], Rows]) -> Callable[[], Rows]:
        module = getattr(function, "func", function).__module__
        full = f"{module.partition('cases_')[2]}/{name or function.__name__}"
        CASES.append(Case(name=full, function=function, mode=mode, is_quick=is_quick, num_gpus=num_gpus))
        return function

    return register


def same_as_cpu(name: str, work: Callable[[str], Any], *, at_most: float = 1e-5) -> Row:
    """Row with the largest difference between the numbers of ``work("cpu")`` and of ``work("cuda")``.

    Differences of numbers above one are relative.
    """
    expected = torch.as_tensor(work("cpu"), dtype=torch.float64, device="cpu")
    # A first-step check would turn off a wrong kernel, and so hide it from this comparison.
    unchecked = mock.patch("tokenmill.kernels.checking.verdicts.is_assumed_passed", return_value=True)
    with unchecked, counting() as counts:
        found = torch.as_tensor(work("cuda"), dtype=torch.float64, device="cpu")
    assert counts.launches, f"{name}: nothing ran on the GPU"
    assert found.shape == expected.shape, (
        f"{name}: {found.tolist()} on the GPU, {expected.tolist()} on the CPU"
    )
    difference = float(((found - expected).abs() / expected.abs().clamp(min=1)).max())
    return new_row(name, float(f"{difference:.2g}"), "from the CPU", at_most=at_most)


def within_plan(name: str, peak_bytes: float, planned_bytes: float) -> Row:
    """Row for a peak of memory that must be within 5 % of the planned one."""
    peak, planned = peak_bytes / 1e9, round(planned_bytes / 1e9, 2)
    ratio = round(peak_bytes / planned_bytes, 3)
    return new_row(name, peak, "GB", 2, peer=planned, ratio=ratio, at_least=0.95, at_most=1.05)


def planned_model(recipe: Recipe) -> TransformerConfig:
    """The model that ``plan`` expects of a recipe's job ``train``, whose size another job chooses."""
    others = {job.name for job in recipe.jobs} - {"train"}
    chosen = estimate_jobs(recipe, skipped=others)["train"].values["chosen"]
    return build(TransformerConfig, chosen["model"], recipe.name)


def command(arguments: Sequence[object], *, on_cpu: bool = False) -> str:
    """Standard output of ``tokenmill``, whose processes run on the stand-in too; asserts that it succeeds."""
    env = {**os.environ, "CUDA_VISIBLE_DEVICES": ""} if on_cpu else dict(os.environ)
    if on_cpu:
        del env["NULL_GPU_MODE"]
    words = [sys.executable, "-m", "tokenmill.cli", *map(str, arguments)]
    done = subprocess.run(
        words, env=env, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL
    )
    assert done.returncode == 0, f"tokenmill {arguments[0]}: {done.stdout[-1000:]}{done.stderr[-3000:]}"
    return done.stdout
