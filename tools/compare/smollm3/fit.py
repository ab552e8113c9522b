"""One rank of each training on the stand-in: python -m tools.compare.smollm3.fit PLAN OVERRIDES [JOB ...]."""

import contextlib
import functools
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.bench.gpu_step.check import build_checked_learner
from tools.compare.smollm3.inputs import RECIPE
from tools.lib.program import Row, new_row
from tools.null_cuda import cases_alignment, one_rank, worker
from tools.null_cuda.cases import CASES, Case, Rows, within_plan
from tools.null_cuda.device import counting

from tokenmill import recipes
from tokenmill.alignment import loop
from tokenmill.config import values
from tokenmill.kernels.checking.verdicts import CheckVerdict, forcing_checks
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.training.first_step import check, passes
from tokenmill.training.first_step import job as job_check
from tokenmill.training.planning.memory import MAX_TAPE_SHARE
from tokenmill.training.trainer_config import TrainerConfig


@contextlib.contextmanager
def _checking(job: Job, limit_bytes: int) -> Iterator[list[Row]]:
    """Let the job run its first-step check within the host memory that it asks for; yield its rows."""
    rows = []

    def run(work: passes.CheckWorkload, around_pass: check.AroundPass) -> CheckVerdict:
        verdict = check.check_workload(work, around_pass)
        assert verdict.outcome == "passed", verdict
        label = f"first-step check, with {work.tape_bytes / 1e9:.1f} GB on the host"
        rows.append(_judge_peak(label, limit_bytes))
        return verdict

    def fits_host(_: object, work: passes.CheckWorkload) -> bool:
        return work.tape_bytes <= MAX_TAPE_SHARE * job.resources.memory_bytes

    with (
        forcing_checks(),
        mock.patch.object(job_check, "check_workload", run),
        mock.patch.object(job_check.JobCheck, "_fits_hosts", fits_host),
        mock.patch.object(passes, "find_zero_matrices", return_value={}),  # all values read as zeros
    ):
        yield rows
    if not rows:
        rows.append(new_row("the first-step check is left out", 1, "errors", at_most=0))


def _judge_peak(work: str, limit_bytes: int) -> Row:
    peak = torch.cuda.max_memory_reserved() / 1e9
    return new_row(work, peak, "GB reserved", 1, at_most=round(limit_bytes / 1e9, 1))


def _pretrain(job: Job, model: TransformerConfig, planned: Any) -> Rows:
    model = replace(model, rope_theta=(job.config.get("model") or {}).get("rope_theta", model.rope_theta))
    chosen = {**planned["config"], "model": values.plain(model), "model_changes": {}, "dtype": "bfloat16"}
    config = values.build(TrainerConfig, {**job.config, **chosen}, job.name)
    world = one_rank.world_of(0, config.parallel.mesh(job.resources.tasks))
    loader = one_rank.loader(config.seq_len, mask_documents=config.mask_documents)
    learner = build_checked_learner(config, model, world, loader, initialise=False)
    with counting() as counts:
        for step in (1, 2):
            learner.learn(step, overlap=True)
    yield within_plan("tensors", counts.peak_bytes, planned["total_bytes"])


def _fit(recipe: Recipe, name: str, outlook: Any) -> Rows:
    jobs = {job.name: job for job in recipe.jobs}
    job = jobs[name]
    model = values.build(TransformerConfig, jobs["stage1"].config["model"], "model")
    planned = outlook.get("asked", outlook)
    with _checking(job, planned["limit_bytes"]) as of_check:
        if "asked" in outlook:
            yield from _pretrain(job, model, planned)
        else:
            # A kept model would be gigabytes of zeros. The result's weights are gathered in the same way.
            with mock.patch.multiple(loop, _keep_model=mock.DEFAULT, adopt_kept=mock.DEFAULT):
                yield from cases_alignment.run_steps(recipe, model, name, num_steps=2)
    yield _judge_peak("steps", planned["limit_bytes"])
    yield from of_check


def main(plan: Path, overrides: Sequence[str], names: Sequence[str]) -> None:
    """Print the rows of some jobs, by default of all trainings, as lines of JSON."""
    outlooks = json.loads(plan.read_text())["outlooks"]
    recipe = recipes.load_recipe(RECIPE, overrides)
    for name in names or [job.name for job in recipe.jobs if job.layout == "gang"]:
        function = functools.partial(_fit, recipe, name, outlooks[name])
        CASES.append(Case(name=f"fit/{name}", function=function, mode="count", is_quick=False, num_gpus=1))
    worker.main("count", ["90"], ["fit/"], is_quick=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3:])
