"""The types that describe a benchmark, and the questions that it builds from its rows.

A question has no few-shot examples yet. ``manager`` adds them, and turns the question into an ``Item`` or a
``Problem``. A multiple-choice question can be presented in several ways (see ``formulations``).
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Generic, TypeVar

Row = Mapping[str, Any]
NOT_A_ROW = (KeyError, IndexError, TypeError, ValueError, AttributeError)
"""The exceptions that a prompt function raises for a row in the wrong format."""


@dataclass(frozen=True, kw_only=True)
class Listing:
    """The parts of a question that are needed to list its answers under letters in the prompt."""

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
    """The text before the answer. It may be empty."""
    choices: tuple[str, ...]
    """Possible continuations of the query."""
    gold: int
    """Index of the right choice."""
    also_right: tuple[int, ...] = ()
    """Other right choices."""
    common_end: str = ""
    """A suffix of all choices that can be scored alone, such as the rest of a fill-in-the-blank sentence."""
    listing: Listing | None = None
    """The form of the question that lists the answers, or None if the benchmark has no such form."""

    def __post_init__(self) -> None:
        for index in (self.gold, *self.also_right):
            if not 0 <= index < len(self.choices):
                raise ValueError(
                    f"the right answer is not one of the choices: index {index} (counted from 0), "
                    f"but there are {len(self.choices)} choices"
                )

    @property
    def solved(self) -> str:
        """The query followed by its right answer, as shown in a few-shot example."""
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
    """The accepted answers. For a coding problem, these are the tests that must pass."""
    judge: str
    """Name of a judge in ``evaluation.grading.answers``."""
    stops: tuple[str, ...] = ()
    """Stop sequences."""
    max_new_tokens: int = 256

    @property
    def solved(self) -> str:
        """The query followed by its solution, as shown in a few-shot example."""
        return self.query + self.solution


@dataclass(frozen=True, kw_only=True)
class Publication:
    """The place where one split of a benchmark is published. ``cache`` downloads it."""

    url: str
    """An ``https://`` URL of a file, or a file or glob under ``hf://datasets/OWNER/NAME@COMMIT/``."""
    split: str
    """Name of the split."""
    sha256: str = ""
    """Checksum of the file. A URL with a Hub commit needs none."""
    branch: str = ""
    """Branch that an error suggests if the Hub no longer has the commit."""
    rows: tuple[Row, ...] = field(default=(), hash=False)
    """The rows themselves, if they were published inside a paper. ``url`` then only credits the source."""
    cache_key: str = ""
    """The text whose hash names the cached copy. Empty means ``url``."""


def hub_splits(files: str, split: str, shots: str = "", *, branch: str = "") -> dict[str, Any]:
    """Return the ``rows`` and ``shots`` arguments of a benchmark that is hosted on the Hub.

    ``{}`` in ``files`` is replaced with the name of the split.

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
    """The definition of a benchmark: its prompt function, its defaults and the source of its rows."""

    name: str
    """The benchmark's name. Its subtasks are named ``NAME:SUBTASK``."""
    prompt_version: str
    """Version of the prompts in the default formulation. It changes whenever such a prompt does."""
    listed_version: str = "1"
    """Version of the prompts that list the answers. It changes whenever such a prompt does."""
    ask: Callable[[Row], Question_co]
    """The function that turns a row into a question. It raises one of ``NOT_A_ROW`` for an invalid row."""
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
    """Column with a row's id. Rows without it are identified by their file and offset."""
    min_choices: int = 2
    """Minimum number of choices. With 1, the task tests whether greedy decoding generates the only choice."""
    rows: Publication | None = None
    """The published items, or None if the user must give them as files."""
    shots: Publication | None = None
    """Published rows for few-shot examples."""

    def task_of(self, row: Row) -> str:
        """Name of the task that a row belongs to."""
        return f"{self.name}:{row[self.subtask_key]}" if self.subtask_key else self.name


def spaced(answers: Iterable[str]) -> tuple[str, ...]:
    """Put a space before each answer, so that it can follow a query that ends without one."""
    return tuple(f" {answer}" for answer in answers)


def table(*benchmarks: Benchmark[Question_co]) -> Mapping[str, Benchmark[Question_co]]:
    """Index benchmarks by name, and make each treat null columns as missing.

    Otherwise a null value would appear in a prompt as "None".
    """

    def drop_nulls(benchmark: Benchmark[Question_co]) -> Benchmark[Question_co]:
        ask = benchmark.ask
        return replace(benchmark, ask=lambda row: ask({k: v for k, v in row.items() if v is not None}))

    return MappingProxyType({benchmark.name: drop_nulls(benchmark) for benchmark in benchmarks})
