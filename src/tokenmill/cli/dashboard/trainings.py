"""Choose the training jobs that a UI view shows.

They may belong to one run, to the members of a sweep, or to several runs that are compared. Jobs are matched
by their *origin*, the name that they have in the recipe before a sweep copies them.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.operations.curves.curve_files import list_curve_files
from tokenmill.operations.curves.episode_files import list_episode_steps
from tokenmill.operations.curves.logged_steps import list_step_files
from tokenmill.run_folder.jobs.kinds import JobKind

ALL_JOBS = "all jobs"
"""The choice that selects every training job. It cannot be a job's name, since it has a space."""


@dataclass(frozen=True, kw_only=True)
class ShownTraining:
    """A training job whose curves a view shows."""

    run: OpenRun
    job: str
    label: str
    """The name that distinguishes this job from the others in the view."""

    @property
    def has_samples(self) -> bool:
        """Whether the job's steps can be traced back to their samples. Those of alignment jobs cannot."""
        return self._kind.stage != "alignment"

    @property
    def has_episodes(self) -> bool:
        """Whether this is a reinforcement-learning job that has recorded the episodes of a step."""
        now = self.run.now
        version = (now.stage(self.job), now.jobs[self.job].status.message)
        url = now.folder(self.job).url
        return not self.has_samples and self.run.remember(
            ("has episodes", self.job), version, lambda: bool(list_episode_steps(url))
        )

    @property
    def _kind(self) -> JobKind:
        folder = self.run.now.folder(self.job)
        return self.run.remember(("kind", self.job), folder.url, lambda: folder.job.kind)


@dataclass(frozen=True, kw_only=True)
class TrainingChoice:
    """The training jobs that a view shows, with the selected recipe job and its alternatives."""

    origins: Sequence[str]
    """The recipe's job names that the user can choose from. Empty if there is only one."""
    origin: str
    trainings: Sequence[ShownTraining]


def choose_trainings(runs: Sequence[OpenRun], query: Query) -> TrainingChoice:
    """Return the training jobs that the query's parameter ``job`` selects.

    The default is a job that all runs with training jobs have, preferably a running one. Without such a job,
    all training jobs are shown.
    """
    candidates = [(run, job) for run in runs for job in run.now.jobs if has_curves(run, job)]
    if not candidates:
        return TrainingChoice(origins=(), origin="", trainings=())
    origins = list(dict.fromkeys(run.now.origin(job) for run, job in candidates))

    # The first choice is the default.
    preferred_origins = _list_shared_origins(candidates, origins)
    origin = query.choice("job", dict.fromkeys([*preferred_origins, ALL_JOBS, *origins]))
    chosen = [(run, job) for run, job in candidates if origin in (ALL_JOBS, run.now.origin(job))]

    shows_run_name = len(runs) > 1
    shows_job_name = len(runs) == 1 or len({job for _, job in chosen}) > 1
    trainings = []
    for run, job in chosen:
        label = label_of(run.name if shows_run_name else "", job if shows_job_name else "")
        trainings.append(ShownTraining(run=run, job=job, label=label))
    selectable_origins = [*origins, ALL_JOBS] if len(origins) > 1 else ()
    return TrainingChoice(origins=selectable_origins, origin=origin, trainings=trainings)


def _list_shared_origins(candidates: Sequence[tuple[OpenRun, str]], origins: Sequence[str]) -> list[str]:
    """Return the recipe job names that each run among ``candidates`` has, with running jobs first."""
    run_origins = {(run, run.now.origin(job)) for run, job in candidates}
    shared = [origin for origin in origins if all((run, origin) in run_origins for run, _ in run_origins)]
    running = {run.now.origin(job) for run, job in candidates if run.now.jobs[job].status.state == "running"}
    return sorted(shared, key=lambda origin: origin not in running)


def label_of(*names: str) -> str:
    """Join the names of a run, a job and a model into a label, leaving out empty ones."""
    return " · ".join(filter(None, names))


def has_curves(run: OpenRun, job: str) -> bool:
    """Return whether a job is a training job that has started."""
    now = run.now
    if now.jobs[job].training is not None:
        return True

    def has_files() -> bool:
        folder = now.folder(job)
        return folder.job.layout == "gang" and bool(list_curve_files(folder.url) or list_step_files(folder))

    # A training job that has written no status is recognised by its logged steps.
    return run.remember(("has curves", job), (now.stage(job), now.jobs[job].status.message), has_files)
