"""Let the job of gpu_step_trace run its first-step check, and trace that before the step."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.bench.gpu_step.record import recording
from tools.lib.alignment_jobs import task_of
from torch import Tensor

from tokenmill.kernels import grouped_mm
from tokenmill.kernels.checking.verdicts import CheckVerdict, forcing_checks
from tokenmill.training.first_step import check, job, passes
from tokenmill.training.first_step.pretraining import check_learner
from tokenmill.training.learner import Learner, build_learner
from tokenmill.training.planning.fitting import usable_bytes
from tokenmill.training.trainer_config import TrainerConfig

__all__ = ["build_checked_learner", "tracing_check"]


def build_checked_learner(
    config: TrainerConfig, model: Any, world: Any, loader: Any, **options: Any
) -> Learner:
    """Return ``build_learner``'s result after the check that a training begins with."""
    learner = build_learner(config, model, world, loader, **options)
    check_learner(config, task_of(Path("train").absolute(), {}), world, learner, 1)
    return learner


def _trace_check(work: passes.CheckWorkload, around_pass: check.AroundPass) -> CheckVerdict:
    facts = {"usable": usable_bytes(torch.cuda.get_device_properties(0).total_memory)}
    with recording(facts):
        verdict = check.check_workload(work, around_pass)
        facts["reserved"] = torch.cuda.max_memory_reserved()
    assert verdict.outcome == "passed", verdict
    return verdict


@contextlib.contextmanager
def tracing_check() -> Iterator[None]:
    """Trace the checks of jobs. All values read as zeros, so what depends on them is made up."""
    find_zeros = passes.find_zero_matrices
    loop = grouped_mm.grouped_mm_reference

    def find_no_zeros(model: Any) -> dict[str, Any]:
        find_zeros(model)  # for its cost
        return {}

    def loop_evenly(inputs: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
        ends.tolist()  # for its wait
        return loop(inputs, weight, torch.arange(1, len(ends) + 1) * len(inputs) // len(ends))

    with (
        forcing_checks(),
        mock.patch.object(job, "check_workload", _trace_check),
        mock.patch.object(job, "_DIVISORS", (1,)),  # the whole microbatch must fit
        mock.patch.object(job.JobCheck, "_fits_hosts", return_value=True),  # the stand-in is no GPU node
        mock.patch.object(passes, "find_zero_matrices", find_no_zeros),
        mock.patch.object(grouped_mm, "grouped_mm_reference", loop_evenly),
    ):
        yield
