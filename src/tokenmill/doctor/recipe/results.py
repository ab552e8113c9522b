"""Turn the verdicts of ``tokenmill doctor --recipe`` into findings and a table.

A verdict is the result of one first-step check, which compares a model with plain mode (all fast paths off).
Each gang stores its verdicts in its job folder. This module does not import torch.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.doctor.findings import Finding
from tokenmill.executors.planning.estimate import EstimateTable
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder

_STATES = {"passed": "ok", "unchecked": "unchecked", "faulty": "broken", "unexplained": "broken"}
"""The state that the table shows for each outcome of a first-step check."""


@dataclass(frozen=True, kw_only=True)
class JobResult:
    """Result of the gang that has checked one job."""

    job: str
    ranks: int
    config: Mapping[str, Any]
    """The gang's ``JobCheckConfig``, so that a bug report includes the model sizes and the layout."""
    verdicts: Mapping[str, Mapping[str, Any]]
    """The fields of each ``CheckVerdict``, keyed by what was checked, such as one model of the job."""
    failure: str
    """The reason why the gang did not finish; empty if it did."""
    logs: str
    """The command that shows the gang's log."""


@dataclass(frozen=True, kw_only=True)
class RecipeResult:
    """The results of checking the jobs of one recipe."""

    name: str
    jobs: Sequence[JobResult]
    left_out: Sequence[str] = ()
    """Names of the GPU jobs that the doctor cannot check."""


def read_job_result(job: Job, folder: JobFolder, failure: str, logs: str) -> JobResult:
    """Read the verdicts that a gang stored in its job folder, even if the gang did not finish."""
    urls = [file.url for file in storage.list_files(folder.at("progress", "first_step_check"))]
    return JobResult(
        job=job.name,
        ranks=job.resources.tasks,
        config=job.config,
        verdicts={url.rpartition("/")[2].removesuffix(".json"): storage.read_json(url) for url in urls},
        failure=" ".join(failure.split()),
        logs=logs,
    )


def judge_recipe(result: RecipeResult) -> Iterator[Finding]:
    """Yield a fault for each mismatch and each failed gang, and a warning for anything left unchecked."""
    for job in result.jobs:
        if job.failure:
            yield Finding(kind="broken", text=f"job {job.job}: {job.failure}", fix=job.logs)
        elif not job.verdicts:
            text = (
                f"job {job.job}: nothing was compared; either the job already runs in plain mode, "
                "or its log gives the reason"
            )
            yield Finding(kind="warning", text=text, fix=job.logs)
        for subject, verdict in job.verdicts.items():
            yield from _judge_verdict(f"job {job.job}, {subject}", verdict)
    if result.left_out:
        yield Finding(kind="warning", text=f"doctor cannot check these jobs: {', '.join(result.left_out)}")


def _judge_verdict(where: str, verdict: Mapping[str, Any]) -> Iterator[Finding]:
    text = f"{where}: {verdict['detail']}"
    if verdict["outcome"] == "unchecked":
        yield Finding(kind="warning", text=f"{text}; so it was not checked")
    elif verdict["outcome"] == "faulty":
        fix = "the job's first-step check will turn these fast paths off; to report the bug, send doctor.json"
        yield Finding(kind="broken", text=f"{text}; at fault: {', '.join(verdict['off'])}", fix=fix)
    elif verdict["outcome"] == "unexplained":
        fix = "repeat the check on other GPUs; to report the bug, send doctor.json"
        yield Finding(kind="broken", text=f"{text}; no fast path explains the mismatch", fix=fix)


def recipe_table(result: RecipeResult) -> EstimateTable:
    """Return a table with a row for each verdict, and for each job that failed or has no verdict."""
    rows: list[tuple[str, ...]] = []
    for job in result.jobs:
        for subject, verdict in job.verdicts.items():
            tolerance_share = "–" if verdict["excess"] is None else f"{verdict['excess']:.0%}"
            state = _STATES[verdict["outcome"]]
            fast_paths = ", ".join(verdict["used"]) or "–"
            rows.append((job.job, str(job.ranks), subject, state, tolerance_share, fast_paths))
        if job.failure or not job.verdicts:
            state = "unfinished" if job.failure else "unchecked"
            rows.append((job.job, str(job.ranks), "–", state, "–", "–"))
    columns = ("job", "ranks", "check", "state", "share of tolerance", "fast paths")
    return EstimateTable(
        title=f"First-step check of the recipe {result.name}", columns=columns, rows=tuple(rows)
    )
