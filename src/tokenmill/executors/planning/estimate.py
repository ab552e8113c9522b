"""Estimates of a job's time and memory and checks of its inputs, which an entry may provide for plans.

@checker(lambda config, request: Findings(...))
@estimator(lambda config, request: JobEstimate(...))
def run(config: TrainerConfig, task: Task) -> None: ...
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeVar

from tokenmill.config.values import build, load_entry
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import EntryRole, role_of_entry
from tokenmill.run_folder.jobs.sources import Source

__all__ = [
    "Checker",
    "Continuation",
    "Duration",
    "EstimateRequest",
    "EstimateTable",
    "Estimator",
    "Findings",
    "Function",
    "InputOrigin",
    "JobEstimate",
    "checker",
    "checker_of",
    "continuation_of",
    "continues",
    "estimator",
    "estimator_of",
    "is_before_queue",
    "problem_text",
]

_Value = TypeVar("_Value", int, float, str)


@dataclass(frozen=True, kw_only=True)
class InputOrigin:
    """The source of an input: a job of the recipe with its own inputs, or files that exist."""

    job: str = ""
    """Name of the job; empty for a recipe input."""
    entry: str = ""
    """Dotted name of the job's entry. Code that asks what the job does reads ``role``."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The job's config as plain values."""
    inputs: Mapping[str, "InputOrigin"] = field(default_factory=dict)
    """The origin of each of the job's inputs."""
    files: Callable[[], Mapping[str, str]] = dict
    """Lists a recipe input, or the output of a complete job: logical name -> URL."""
    name: str = ""
    """The input as the recipe names it, for messages."""
    gpus: float = 0.0
    """GPUs per task of the job."""
    port: str = ""
    """The output of the job that is read."""
    source: Source | None = None
    """The paths and results of a recipe input."""

    @functools.cached_property
    def role(self) -> EntryRole:
        """The role that the job's entry declares; its name is empty if there is none, or no job."""
        return role_of_entry(self.entry) if self.entry else EntryRole()

    @property
    def model_from(self) -> str:
        """The input whose model the job passes on; a merge names it in its config, not in its role."""
        if self.role.name == "average":
            return self.option("config_from", "") or str(self.options.get("inputs", ["checkpoints"])[0])
        return self.role.model_from

    @property
    def options(self) -> Mapping[str, Any]:
        """The part of ``config`` that holds the options of the role."""
        options = self.config.get(self.role.config_at) if self.role.config_at else self.config
        return options if isinstance(options, Mapping) else {}

    def option(self, name: str, default: _Value) -> _Value:
        """Return an option of the role, or ``default`` if the config has none of that name and type.

        A custom entry need not have every option of its role; what it lacks is unknown to the plan.
        """
        value = self.options.get(name)
        return value if isinstance(value, type(default)) else default

    def option_key(self, name: str) -> str:
        """Return the dotted key by which ``--set`` changes an option of the role."""
        return f"jobs.{self.job}.{self.role.options_key}.{name}"

    def build_options(self) -> object:
        """Return ``options`` as the dataclass that the entry gets.

        Raises:
            ConfigError: there is no such entry, or the config does not fit it.
        """
        _, config_type = load_entry(self.entry, f"job {self.job}")
        config = build(config_type, self.config, self.job)
        return getattr(config, self.role.config_at, None) if self.role.config_at else config


@dataclass(frozen=True, kw_only=True)
class EstimateRequest:
    """Resources and inputs to estimate a job for."""

    num_tasks: int
    """Ranks of a gang, or tasks."""
    gpus: float = 0.0
    """GPUs per task."""
    memory_bytes: float = 0.0
    """Memory per task."""
    hardware: Hardware
    inputs: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Input -> URLs of its files, for inputs that exist already."""
    vocab_size: int = 0
    """Vocabulary size of the recipe's tokenizer; 0: unknown."""
    job: str = "JOB"
    """Name of the job."""
    is_gang: bool = True
    """Whether the tasks are ranks of one gang."""
    origins: Mapping[str, InputOrigin] = field(default_factory=dict)
    """Input -> its origin, for all inputs that are given."""


@dataclass(frozen=True, kw_only=True)
class EstimateTable:
    """A table of formatted cells."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, kw_only=True)
class Duration:
    """Estimated wall time of a job."""

    seconds: float
    basis: Literal["budget", "measured", "hardware", "typical", "workload"] = "typical"
    """Its source: a budget, a speed measured in the run, a hardware description, a device's typical speed,
    or the entry's workload."""
    num_threads: int = 1
    """CPU threads that each task keeps busy."""
    num_steps: int = 0
    """Steps of a fine-tuning, which follow from the amount of its rows; 0 for other jobs."""
    num_epochs: float = 0.0
    """Passes of a fine-tuning over its examples; 0: unknown."""


@dataclass(frozen=True, kw_only=True)
class JobEstimate:
    """Estimated needs of a job."""

    tables: tuple[EstimateTable, ...]
    """The tables that ``plan`` prints."""
    values: Mapping[str, Any]
    """The content of the tables as plain values, for JSON."""
    problem: str = ""
    """Reason why it would not run, with a fix; empty if none is known."""
    is_certain: bool = False
    """Whether the problem is certain: the job would be refused."""
    error: TokenmillError | None = None
    """The refusal, if the estimator has one."""
    summary: str = ""
    """One line about options that were chosen."""
    host_bytes: Mapping[str, int] = field(default_factory=dict)
    """Job -> host memory that a task needs, of this job and of those that prepare its inputs."""
    duration: Duration | None = None
    """None if it is unknown."""
    disk_bytes: int = 0
    """Most bytes in the job's folder at one time; 0: unknown."""
    num_files: int = 0
    """Most files of checkpoints and models in the job's folder at one time; 0: unknown."""
    model_bytes: int = 0
    """Bytes of the weights that it writes; 0: none, or unknown."""
    hardware: str = ""
    """Name of the hardware description that it assumes."""
    is_unknown: bool = False
    """Whether ``problem`` only says why there is no estimate, so that the job may well run."""
    epochs: Mapping[str, float] = field(default_factory=dict)
    """Source of known size -> passes over it by the end of a training, with those of earlier trainings."""
    warnings: tuple[str, ...] = ()
    """Findings with which the job would run, for the summary of the plan."""

    @classmethod
    def unknown(cls, reason: str) -> "JobEstimate":
        """Return the result for a job that cannot be estimated."""
        return cls(tables=(), values={}, problem=f"no estimate: {reason}", is_unknown=True)


@dataclass(frozen=True, kw_only=True)
class Findings:
    """The result of a check that has raised no error."""

    warnings: tuple[str, ...] = ()
    """Mismatches with which the job would run."""
    refusal: TokenmillError | None = None
    """Reason why the job does not fit its ranks; ``plan`` shows it after the layouts that do."""


def problem_text(error: TokenmillError) -> str:
    """Return all parts of an error in one line."""
    parts = [error.what, error.where and f"at {error.where}", error.expected and f"expected {error.expected}"]
    parts += [error.got and f"got {error.got}", error.fix]
    return "; ".join(filter(None, parts))


Estimator = Callable[[Any, EstimateRequest], JobEstimate]
Function = TypeVar("Function", bound=Callable[..., None])


def estimator(tell: Estimator, *, before_queue: bool = False) -> Callable[[Function], Function]:
    """Return a decorator that attaches an estimator, a function of config and request, to an entry.

    ``before_queue`` promises that it is quick; ``tokenmill run`` then calls it too, for jobs with GPUs.
    """

    def mark(function: Function) -> Function:
        function.__dict__["outlook"] = tell
        function.__dict__["before_queue"] = before_queue
        return function

    return mark


def is_before_queue(function: Callable[..., None]) -> bool:
    """Return whether ``tokenmill run`` calls the estimator of an entry."""
    return bool(getattr(function, "before_queue", False))


def estimator_of(function: Callable[..., None]) -> Estimator | None:
    """Return the estimator of an entry; None if it has none."""
    estimate: Estimator | None = getattr(function, "outlook", None)
    return estimate


Checker = Callable[[Any, EstimateRequest], Findings]
Continuation = Callable[[Job, str, Mapping[str, Source]], int]
"""Given a job, its folder and its sources, it returns the step of another folder that the job would continue
after, or 0."""


def checker(check: Checker) -> Callable[[Function], Function]:
    """Return a decorator that attaches a quick check, which raises if config and inputs do not fit.

    ``tokenmill plan`` and ``tokenmill run`` call it before anything is written.
    """

    def mark(function: Function) -> Function:
        function.__dict__["checker"] = check
        return function

    return mark


def checker_of(function: Callable[..., None]) -> Checker | None:
    """Return the checker of an entry; None if it has none."""
    check: Checker | None = getattr(function, "checker", None)
    return check


def continues(find: Continuation) -> Callable[[Function], Function]:
    """Return a decorator for an entry that takes over the checkpoints of the job's earlier configs.

    ``find`` serves only the messages that say where a changed job will continue.
    """

    def mark(function: Function) -> Function:
        function.__dict__["continuation"] = find
        return function

    return mark


def continuation_of(function: Callable[..., None]) -> Continuation | None:
    """Return the function that an entry gave to ``continues``; None if it has none."""
    find: Continuation | None = getattr(function, "continuation", None)
    return find
