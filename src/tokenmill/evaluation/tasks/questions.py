"""Types shared by this package: benchmarks, and the questions that they make of their rows.

A multiple-choice question has several ``formulations``; a generative question has one.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Generic, TypeVar

__all__ = ["Benchmark", "GenerativeQuestion", "Listing", "Publication", "Question", "Question_co", "Row"]

Row = Mapping[str, Any]
NOT_A_ROW = (KeyError, IndexError, TypeError, ValueError, AttributeError)
"""Exceptions of a prompt function for a row in the wrong format."""


@dataclass(frozen=True, kw_only=True)
class Listing:
    """A question for prompts that list the possible answers."""

    question: str
    """Text before the list."""
    answers: tuple[str, ...]
    """The answers as the list shows them, in the order of the choices."""
    instruction: str = ""
    """Text before the first example and the question."""
    is_mixed: bool = False
    """Shuffle the answers by a hash of their text, because the published order reveals the right one."""


@dataclass(frozen=True, kw_only=True)
class Question:
    """A multiple-choice question.

    Raises:
        ValueError: a right answer is not one of the choices, as in rows whose answers are kept secret.
    """

    instruction: str = ""
    """Text before the first example and the query."""
    query: str
    """Text before the answer; may be empty."""
    choices: tuple[str, ...]
    """Possible continuations of the query."""
    gold: int
    """Index of the right choice."""
    also_right: tuple[int, ...] = ()
    """Other right choices."""
    common_end: str = ""
    """Suffix of all choices that may be scored alone: the rest of a fill-in-the-blank sentence."""
    listing: Listing | None = None
    """The question for prompts that list the answers; None: not supported."""

    def __post_init__(self) -> None:
        for index in (self.gold, *self.also_right):
            if not 0 <= index < len(self.choices):
                raise ValueError(
                    f"the right answer is not one of the choices: {index} of {len(self.choices)}, from 0"
                )

    @property
    def solved(self) -> str:
        """The query with its right answer, as an example shows it."""
        return self.query + self.choices[self.gold]


@dataclass(frozen=True, kw_only=True)
class GenerativeQuestion:
    """A question whose answer is generated."""

    instruction: str = ""
    """Text before the first example and the query."""
    query: str
    """Text that the model continues."""
    solution: str
    """Text after the query in a few-shot example."""
    answers: tuple[str, ...]
    """Right answers; for programs the test that must pass."""
    judge: str
    """Name of a judge in ``evaluation.grading.answers``."""
    stops: tuple[str, ...] = ()
    """Stop sequences."""
    max_new_tokens: int = 256

    @property
    def solved(self) -> str:
        """The query with its solution, as an example shows it."""
        return self.query + self.solution


@dataclass(frozen=True, kw_only=True)
class Publication:
    """Published rows of a benchmark, which ``cache`` fetches."""

    url: str
    """A file behind ``https://``, or a file or glob behind ``hf://datasets/OWNER/NAME@COMMIT/``."""
    split: str
    """Name of the split."""
    sha256: str = ""
    """Checksum of the file; a commit of the Hub needs none."""
    branch: str = ""
    """Branch that is read if the Hub no longer has the commit."""
    rows: tuple[Row, ...] = field(default=(), hash=False)
    """The rows themselves, if they are published as part of a text; ``url`` then only credits it."""
    cache_key: str = ""
    """Text whose digest names the local copy; empty: ``url``."""


def hub_splits(files: str, split: str, shots: str = "", *, branch: str = "") -> dict[str, Any]:
    """``rows`` and ``shots`` of a benchmark on the Hub; ``{}`` in ``files`` stands for the split.

    >>> hub_splits("team/quiz@COMMIT/data/{}-*.parquet", "test", "train")["shots"].url
    'hf://datasets/team/quiz@COMMIT/data/train-*.parquet'
    """
    return {
        key: Publication(url=f"hf://datasets/{files.format(name)}", split=name, branch=branch)
        for key, name in (("rows", split), ("shots", shots))
        if name
    }


Question_co = TypeVar("Question_co", bound=Question | GenerativeQuestion, covariant=True)


@dataclass(frozen=True, kw_only=True)
class Benchmark(Generic[Question_co]):
    """A benchmark as data."""

    name: str
    """Name of its task, or the first part of the names of its tasks."""
    prompt_version: str
    """Changes whenever a prompt of its own formulation does."""
    listed_version: str = "1"
    """Changes whenever a prompt that lists the answers does."""
    ask: Callable[[Row], Question_co]
    """Prompt function; raises one of ``NOT_A_ROW`` for a row in the wrong format."""
    source: str
    """Origin of the rows and of the prompt."""
    licence: str
    formulation: str = "cloze"
    """Default formulation."""
    num_shots: int = 0
    """Default number of few-shot examples."""
    metric: str = "accuracy_per_character"
    """Primary metric, a name in ``results.json``."""
    subtask_key: str = ""
    """Column that splits the benchmark into subtasks."""
    id_key: str = "id"
    """Column with a row's id; rows without it are identified by file and offset."""
    min_choices: int = 2
    """1 tests whether greedy decoding generates the only choice."""
    rows: Publication | None = None
    """Its items as published; None: they must be given as files."""
    shots: Publication | None = None
    """Published rows for few-shot examples."""

    def task_of(self, row: Row) -> str:
        """Name of the task that a row belongs to."""
        return f"{self.name}:{row[self.subtask_key]}" if self.subtask_key else self.name


def spaced(answers: Iterable[str]) -> tuple[str, ...]:
    """Answers as continuations of a query that ends without a space."""
    return tuple(f" {answer}" for answer in answers)


def table(*benchmarks: Benchmark[Question_co]) -> Mapping[str, Benchmark[Question_co]]:
    """Benchmarks by name. A column that is null counts as missing: no prompt may contain "None"."""

    def drop_nulls(benchmark: Benchmark[Question_co]) -> Benchmark[Question_co]:
        ask = benchmark.ask
        return replace(benchmark, ask=lambda row: ask({k: v for k, v in row.items() if v is not None}))

    return MappingProxyType({benchmark.name: drop_nulls(benchmark) for benchmark in benchmarks})
