"""The protocol by which a job's entry function estimates its time and memory, and checks its inputs.

An entry is the function ``run(config, task)`` that a job calls. It attaches an estimator and a checker with
decorators, and ``tokenmill plan`` and ``tokenmill run`` call them before the job starts:

    @checker(lambda config, request: Findings(...))
    @estimator(lambda config, request: JobEstimate(...))
    def run(config: TrainerConfig, task: Task) -> None: ...

An entry may also declare a role, such as "sft", which tells plans what kind of work it does.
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

_Value = TypeVar("_Value", int, float, str)


@dataclass(frozen=True, kw_only=True)
class InputOrigin:
    """The origin of a job's input: another job of the recipe, with its own inputs, or existing files."""

    job: str = ""
    """Name of the job that produces the input. Empty for an input of the recipe."""
    entry: str = ""
    """Dotted name of that job's entry. To find out what the job does, use ``role`` instead."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The job's config as plain values."""
    inputs: Mapping[str, "InputOrigin"] = field(default_factory=dict)
    """The origin of each of the job's inputs."""
    files: Callable[[], Mapping[str, str]] = dict
    """Returns the URLs, by logical name, of a recipe input's files or of a complete job's output."""
    name: str = ""
    """The input as the recipe names it, for messages."""
    gpus: float = 0.0
    """GPUs per task of the job."""
    port: str = ""
    """Name of the job's output that is read."""
    source: Source | None = None
    """The paths and results of a recipe input."""

    @functools.cached_property
    def role(self) -> EntryRole:
        """The role that the job's entry declares, such as "sft".

        The role's name is empty if the entry declares none, or if the input does not come from a job.
        """
        return role_of_entry(self.entry) if self.entry else EntryRole()

    @property
    def model_from(self) -> str:
        """The name of the input that holds the model which the job starts from.

        For a job that averages models, its config decides this. For other jobs, the entry's role does.
        """
        if self.role.name == "average":
            return self.option("config_from", "") or str(self.options.get("inputs", ["checkpoints"])[0])
        return self.role.model_from

    @property
    def options(self) -> Mapping[str, Any]:
        """The part of the job's config that has the options of its role, such as the settings of SFT."""
        options = self.config.get(self.role.config_at) if self.role.config_at else self.config
        return options if isinstance(options, Mapping) else {}

    def option(self, name: str, default: _Value) -> _Value:
        """Return an option of the role, or ``default`` if the config has none of that name and type.

        A custom entry need not have every option of its role.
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
    """The resources and inputs for which a job is estimated or checked."""

    num_tasks: int
    """Number of tasks, or of ranks in a gang."""
    gpus: float = 0.0
    """GPUs per task."""
    memory_bytes: float = 0.0
    """Memory per task."""
    hardware: Hardware
    inputs: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """URLs of the files of each input that exists already, by input name."""
    vocab_size: int = 0
    """Vocabulary size of the recipe's tokenizer, or 0 if unknown."""
    job: str = "JOB"
    """Name of the job."""
    is_gang: bool = True
    """Whether the tasks are ranks of one gang."""
    origins: Mapping[str, InputOrigin] = field(default_factory=dict)
    """The origin of every given input, by input name."""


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
    """The source of the estimate.

    It is a time budget, a speed measured in the run, a hardware description, a device's typical speed, or the
    entry's workload.
    """
    num_threads: int = 1
    """CPU threads that each task keeps busy."""
    num_steps: int = 0
    """Number of steps of a fine-tuning job, derived from the size of its data. 0 for other jobs."""
    num_epochs: float = 0.0
    """Number of epochs of a fine-tuning job, or 0 if unknown."""


@dataclass(frozen=True, kw_only=True)
class JobEstimate:
    """Estimated needs of a job."""

    tables: tuple[EstimateTable, ...]
    """The tables that ``plan`` prints."""
    values: Mapping[str, Any]
    """The content of the tables as plain values, for JSON."""
    problem: str = ""
    """Reason why the job would not run, with a fix. Empty if no problem is known."""
    is_certain: bool = False
    """Whether the problem is certain: the job would be refused."""
    error: TokenmillError | None = None
    """The error with which the job would be refused, if the estimator has one."""
    summary: str = ""
    """One line about the options that were chosen automatically."""
    host_bytes: Mapping[str, int] = field(default_factory=dict)
    """Host memory per task, by job name, for this job and the jobs that prepare its inputs."""
    duration: Duration | None = None
    """Estimated wall time, or None if unknown."""
    disk_bytes: int = 0
    """Peak size of the job's folder in bytes, or 0 if unknown."""
    num_files: int = 0
    """Peak number of checkpoint and model files in the job's folder, or 0 if unknown."""
    model_bytes: int = 0
    """Bytes of the model weights that the job writes, or 0 if it writes none or that is unknown."""
    hardware: str = ""
    """Name of the hardware description that the estimate assumes."""
    hardware_warning: str = ""
    """A warning for the plan, if the job may well run on other GPUs than those of ``hardware``."""
    is_unknown: bool = False
    """Whether ``problem`` only says why there is no estimate, so that the job may well run."""
    epochs: Mapping[str, float] = field(default_factory=dict)
    """Epochs over each data source of known size by the end of training, including earlier training runs."""
    warnings: tuple[str, ...] = ()
    """Problems that do not keep the job from running, for the summary of the plan."""

    @classmethod
    def unknown(cls, reason: str) -> "JobEstimate":
        """Return the result for a job that cannot be estimated."""
        return cls(tables=(), values={}, problem=f"no estimate: {reason}", is_unknown=True)


@dataclass(frozen=True, kw_only=True)
class Findings:
    """The result of a check that has raised no error."""

    warnings: tuple[str, ...] = ()
    """Mismatches that do not keep the job from running."""
    refusal: TokenmillError | None = None
    """Reason why the job does not fit its ranks. ``plan`` shows it after the parallel layouts that fit."""


def problem_text(error: TokenmillError) -> str:
    """Return all parts of an error in one line."""
    parts = [
        error.what,
        f"at {error.where}" if error.where else "",
        f"expected {error.expected}" if error.expected else "",
        f"got {error.got}" if error.got else "",
        error.fix,
    ]
    return "; ".join(filter(None, parts))


Estimator = Callable[[Any, EstimateRequest], JobEstimate]
Function = TypeVar("Function", bound=Callable[..., None])


def estimator(tell: Estimator, *, before_queue: bool = False) -> Callable[[Function], Function]:
    """Return a decorator that attaches an estimator, a function of config and request, to an entry.

    Set ``before_queue`` if the estimator is fast. ``tokenmill run`` then calls it too, for jobs with GPUs.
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
"""A function that returns the step of another job folder from which a job would continue, or 0.

Its arguments are the job, its folder and its sources.
"""


def checker(check: Checker) -> Callable[[Function], Function]:
    """Return a decorator that attaches a fast check to an entry.

    The check raises an error if the config and the inputs do not fit together. ``tokenmill plan`` and
    ``tokenmill run`` call it before anything is written.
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
    """Return a decorator for an entry that continues from the checkpoints of its earlier configs.

    ``find`` is used only for the messages that say where a changed job will continue.
    """

    def mark(function: Function) -> Function:
        function.__dict__["continuation"] = find
        return function

    return mark


def continuation_of(function: Callable[..., None]) -> Continuation | None:
    """Return the function that an entry gave to ``continues``; None if it has none."""
    find: Continuation | None = getattr(function, "continuation", None)
    return find
