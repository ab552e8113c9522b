"""Estimates of a job's time and memory and checks of its inputs, which an entry may provide for plans.

@checker(lambda config, request: Findings(...))
@estimator(lambda config, request: JobEstimate(...))
def run(config: TrainerConfig, task: Task) -> None: ...
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from tokenmill.errors import TokenmillError
from tokenmill.executors.job import Job
from tokenmill.executors.planning.hardware import Hardware
from tokenmill.executors.sources import Source


@dataclass(frozen=True, kw_only=True)
class InputOrigin:
    """Origin of an input: a job of the recipe with its own inputs, or files that exist."""

    job: str = ""
    """Name of the job; empty for a recipe input."""
    entry: str = ""
    config: Mapping[str, Any] = field(default_factory=dict)
    inputs: Mapping[str, "InputOrigin"] = field(default_factory=dict)
    files: Callable[[], Mapping[str, str]] = dict
    """Lists a recipe input, or the output of a complete job: logical name -> URL."""
    name: str = ""
    """The input as the recipe names it, for messages."""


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
class JobEstimate:
    """Estimated needs of a job."""

    tables: tuple[EstimateTable, ...]
    """For display."""
    values: Mapping[str, Any]
    """The same as plain values."""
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


@dataclass(frozen=True, kw_only=True)
class Findings:
    """Result of a check of a job whose inputs fit each other."""

    warnings: tuple[str, ...] = ()
    """Mismatches with which the job would run."""
    refusal: TokenmillError | None = None
    """Reason why the job does not fit its ranks; ``plan`` shows it after the layouts that do."""


def problem_text(error: TokenmillError) -> str:
    """An error in one line."""
    parts = [error.what, error.where and f"at {error.where}", error.expected and f"expected {error.expected}"]
    parts += [error.got and f"got {error.got}", error.fix]
    return "; ".join(filter(None, parts))


Estimator = Callable[[Any, EstimateRequest], JobEstimate]
Function = TypeVar("Function", bound=Callable[..., None])


def estimator(tell: Estimator, *, before_queue: bool = False) -> Callable[[Function], Function]:
    """Decorator that attaches an estimator, a function of config and request, to an entry.

    With ``before_queue`` it is quick, and ``tokenmill run`` calls it too, for jobs with GPUs.
    """

    def mark(function: Function) -> Function:
        function.__dict__["outlook"] = tell
        function.__dict__["before_queue"] = before_queue
        return function

    return mark


def is_before_queue(function: Callable[..., None]) -> bool:
    """Whether ``tokenmill run`` calls the estimator of an entry."""
    return bool(getattr(function, "before_queue", False))


def estimator_of(function: Callable[..., None]) -> Estimator | None:
    """Estimator of an entry; None if it has none."""
    estimate: Estimator | None = getattr(function, "outlook", None)
    return estimate


Checker = Callable[[Any, EstimateRequest], Findings]
Continuation = Callable[[Job, str, Mapping[str, Source]], int]
"""A job, its folder and its sources -> the step of another folder that it would continue after; 0: none."""


def checker(check: Checker) -> Callable[[Function], Function]:
    """Decorator that attaches a quick check, which raises if the entry's config and inputs do not fit.

    ``tokenmill plan`` and ``tokenmill run`` call it before anything is written.
    """

    def mark(function: Function) -> Function:
        function.__dict__["checker"] = check
        return function

    return mark


def checker_of(function: Callable[..., None]) -> Checker | None:
    """Check of an entry; None if it has none."""
    check: Checker | None = getattr(function, "checker", None)
    return check


def continues(find: Continuation) -> Callable[[Function], Function]:
    """Decorator of an entry that takes over checkpoints of the job's earlier configs, for the messages."""

    def mark(function: Function) -> Function:
        function.__dict__["continuation"] = find
        return function

    return mark


def continuation_of(function: Callable[..., None]) -> Continuation | None:
    """The argument of an entry's ``continues``; None if it has none."""
    find: Continuation | None = getattr(function, "continuation", None)
    return find
