"""A job that tokenizes the prompts and right answers of benchmarks, for choosing a data mixture.

The small training runs of a mixture search are scored by their bits per byte on these answers. The inputs are
``items`` and ``tokenizer``, plus ``tasks`` for custom definitions. The output is ``answers/answers.json``
(see ``training.mixing.answers``).

Prompts are zero-shot. The right answer of a generative benchmark is its worked solution.
"""

import heapq
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tokenmill.config.values import check_range
from tokenmill.errors import InputError
from tokenmill.evaluation.scoring import encode_choices
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import OTHERS, AnyBenchmark, TaskManager
from tokenmill.evaluation.tasks.questions import Question, Row
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.mixing.answers import RightAnswers, write_answers


@dataclass(frozen=True, kw_only=True)
class RightAnswersConfig:
    """Config of the job that tokenizes the right answers of benchmarks."""

    max_items: int = 500
    """Maximum number of items per benchmark, sampled by a hash. 0 takes all items."""
    formats: Mapping[str, str] = field(default_factory=dict)
    """Maps file name patterns to the benchmark whose rows the files hold.

    Files that are named after a benchmark need no pattern.
    """

    def __post_init__(self) -> None:
        check_range(self, "max_items", at_least=0)


@role("evaluation_part")
@ports(lambda _: Ports(needs=("tokenizer",), takes=("items", "tasks"), gives=("answers",)))
def run(config: RightAnswersConfig, task: Task) -> None:
    """Tokenize the right answers of the benchmarks, pooling the subtasks of each benchmark.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: a file has no items, or an item is invalid or has no answer to score.
    """
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    answers = {}
    rows = []
    for name, items in sorted(_read(config, task).items()):
        chosen = heapq.nsmallest(config.max_items or len(items), items, key=lambda item: item.digest)
        answers[name] = _encoded(chosen, tokenizer)
        rows.append([name, len(items), len(chosen), answers[name].num_bytes])
    write_answers(task, answers)
    if rows:
        columns = ["benchmark", "items", "scored", "bytes of scored answers"]
        task.report.table("Benchmarks", columns=columns, rows=rows)


def _read(config: RightAnswersConfig, task: Task) -> dict[str, list[Item]]:
    """Read all input files as zero-shot items, grouped by benchmark."""
    asks = {OTHERS: PromptingConfig(num_shots=0)}
    manager = TaskManager("", config.formats, asks, task.inputs("tasks"), ())
    manager.benchmarks = {name: _with_solutions(benchmark) for name, benchmark in manager.benchmarks.items()}
    items_by_benchmark: dict[str, list[Item]] = {}
    for piece in task.inputs("items"):
        items = [_as_item(question) for question in manager.read(piece)]
        if not items:
            raise InputError(
                "a benchmark file has no items", where=piece.name, fix="remove it from inputs.items"
            )
        for item in items:
            items_by_benchmark.setdefault(item.task.partition(":")[0], []).append(item)
    return items_by_benchmark


def _with_solutions(benchmark: AnyBenchmark) -> AnyBenchmark:
    """Return a copy of the benchmark whose generative questions have their solution as the only choice."""

    def ask(row: Row) -> Question:
        question = benchmark.ask(row)
        if isinstance(question, Question):
            return question
        return Question(
            instruction=question.instruction, query=question.query, choices=(question.solution,), gold=0
        )

    return replace(benchmark, ask=ask, min_choices=1)


def _as_item(item: Item | Problem) -> Item:
    """Convert a ready-made problem, which has no solution, to an item with its first answer as the choice.

    An item is returned unchanged.
    """
    if isinstance(item, Item):
        return item
    if item.judge == "python":
        raise InputError(
            "a coding problem has only tests, and no reference answer to score",
            where=f"{item.task}, item {item.id}",
            fix="use the benchmark's published rows, which have solutions, or remove it from inputs.items",
        )
    # Separate the answer from the query with a space, unless the query ends in whitespace.
    answer = item.answers[0] if item.query[-1:].isspace() else f" {item.answers[0]}"
    common = {key: getattr(item, key) for key in ("id", "task", "prompt_version", "prefix", "query")}
    return Item(choices=(answer,), gold=0, **common)


def _encoded(items: Iterable[Item], tokenizer: Tokenizer) -> RightAnswers:
    """Tokenize the items' right answers, and count their bytes, as an evaluation does for a choice."""
    pairs: list[tuple[Sequence[int], Sequence[int]]] = []
    num_bytes = 0
    for item in items:
        answer = item.choices[item.gold]
        pairs += encode_choices(tokenizer, item.prefix + item.query, [answer])
        num_bytes += max(1, len(answer.removeprefix(" ").encode()))
    return RightAnswers(tokenizer_sha256=tokenizer.sha256, num_bytes=num_bytes, items=pairs)
