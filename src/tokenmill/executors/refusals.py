"""The request and the result of an executor's check before a run starts.

    run ──────┐
              ├─ RunRequest ──► Executor.check_run ──► RunCheck
    dry run ──┘

The run raises the first refusal before it writes anything, and the dry run prints them all. ``check_run`` is
the optional capability ``ChecksRuns``.
"""

import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.jobs.job import Job, Recipe

CLUSTER_LIMIT_TAG: Final = "cluster_limit"
"""Tag of the refusal of jobs that can never start, which a plan lists as ``RunCheck.limit_stops``."""
DEADLOCK_TAG: Final = "deadlock"
"""Tag of a refusal of jobs that would wait for each other forever. No plan of their time makes sense."""
LOCAL_GPUS_TAG: Final = "local_gpus"
"""Tag of a refusal that comes from this machine's GPUs, which a smoke test does not need."""
SHORTAGE_TAG: Final = "shortage"
"""Tag of a refusal that comes from a forecast of a job's needs, which a plan lists on its own."""


@dataclass(frozen=True, kw_only=True)
class RunRequest:
    """A run that is about to start."""

    recipe: Recipe
    run_url: str
    """Absolute path or URL of the run folder, which need not exist."""
    jobs: Sequence[Job]
    """The jobs that have yet to run, parents first."""
    unchanged_jobs: Collection[str] = ()
    """Names of the jobs that ask a queue for the same as when the run was last started."""
    is_dry_run: bool = False
    detach: bool = False
    """Whether the driver leaves once the jobs are queued."""
    controller: str = "process"
    """The value of ``--controller``."""
    dependency: str = ""
    """The value of ``--dependency``."""


@dataclass(kw_only=True)
class RunCheck:
    """The findings about a run that is about to start. Texts are sentences without a final period."""

    refusals: list[TokenmillError] = field(default_factory=list)
    """The reasons why the run cannot work."""
    refused_jobs: dict[str, TokenmillError] = field(default_factory=dict)
    """The refusals that hold for a single job, by its name. The jobs before it can still run."""
    limit_stops: list[str] = field(default_factory=list)
    """One line with a fix for each of the cluster's limits for which the run is refused."""
    risks: list[str] = field(default_factory=list)
    """Problems that will probably stop the run, but are too uncertain to refuse it."""
    exceeds_limits: bool = False
    """Whether one of the risks is a limit of the cluster, so that some jobs may never start."""
    warnings: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)
    """The checks that a dry run could not make, each with the reason."""
    notes: list[str] = field(default_factory=list)
    """The assumptions of a dry run, such as the size of the allocation."""
    is_remote: bool = False
    """Whether this is a dry run away from the cluster, so that the files here say little about the run."""
    max_seconds: float = 0.0
    """The time after which the run is stopped and does not continue by itself, or 0 if there is none."""

    @contextlib.contextmanager
    def collecting(self, job_name: str = "") -> Iterator[None]:
        """Keep an error of the ``with`` block as a refusal, so that the remaining checks are made too.

        Give ``job_name`` if the error holds only for that job, and the executor raises it again at its turn.
        """
        try:
            yield
        except TokenmillError as error:
            self.refuse(error)
            if job_name:
                self.refused_jobs[job_name] = error

    def add_exceeded_limits(self, lines: Sequence[str]) -> None:
        """Add the risks that come from the cluster's limits."""
        self.risks += lines
        if lines:
            self.exceeds_limits = True

    def refuse(self, error: TokenmillError) -> None:
        """Add a refusal, unless the same one has been found before."""
        if all(str(error) != str(known) for known in self.refusals):
            self.refusals.append(error)

    def raise_refusals(self) -> None:
        """Raise the first refusal, if there is one. The others are added to it as notes."""
        if not self.refusals:
            return
        first, *others = self.refusals
        for other in others:
            first.add_note(f"also: {other}")
        raise first


def check_detach(executor: Executor, *, detach: bool) -> None:
    """Raise ``ConfigError`` if a driver is to detach from tasks that would end with it."""
    if detach and not executor.queues:
        raise ConfigError(
            "--detach needs the slurm executor, or another executor that queues jobs",
            got=f"--detach with {executor.name}",
        )
