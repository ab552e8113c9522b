"""``TaskManager`` finds the benchmark that a file belongs to, and builds its prompts.

    arc_easy.test.jsonl ──formats, definitions──▶ benchmark ──suite, asks──▶ question ─┐
    arc_easy.train.jsonl ──────────────────────────────────────────────────▶ examples ─┴─▶ Item, Problem

Every job that evaluates reads its questions through this class. A file's benchmark is given by the longest
matching pattern in ``formats``, or else by the file's name up to the first dot or dash. Any other file holds
prepared items, questions with choices, or conversations in the formats of fine-tuning. In a suite with CORE
tasks, their files may also have llm-foundry's names. The prompt options come from the suite, and ``asks``
overrides them. A *piece* is a file or a byte range of it.

In a few-shot prompt, ``prefix`` is the part that items share: the instruction and fixed examples. Sampled
examples differ per item and belong to ``query``. A zero-shot prompt is all in ``query``.
"""

import copy
import dataclasses
import fnmatch
import functools
import itertools
import re
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill.config.values import unknown
from tokenmill.data.rows import read_records
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.grading.tool_calls import load_calls
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.cache import source_of
from tokenmill.evaluation.tasks.choice_rows import (
    build_choice_benchmark,
    holds_choice_rows,
    refuse_hidden_passages,
)
from tokenmill.evaluation.tasks.conversations import (
    ConversationsConfig,
    holds_conversations,
    list_metrics,
    read_conversations,
    refuse_unknown_columns,
)
from tokenmill.evaluation.tasks.core import CORE_TASKS, core_tasks_of
from tokenmill.evaluation.tasks.core_items import check_core_options, read_core
from tokenmill.evaluation.tasks.definitions import read_definition
from tokenmill.evaluation.tasks.fewshot import FewShotPool, one_space, shuffle_indices
from tokenmill.evaluation.tasks.file_names import name_file_tasks, task_name
from tokenmill.evaluation.tasks.formulations import formulate, version_of
from tokenmill.evaluation.tasks.items import (
    PREPARED,
    REWARD,
    Item,
    OnRow,
    Problem,
    describe_row_error,
    ignore_row,
    item_of,
    parse_prepared,
    place_of,
    read_rows,
)
from tokenmill.evaluation.tasks.labels import LABEL_METRIC, read_labelled, read_labels
from tokenmill.evaluation.tasks.questions import NOT_A_ROW, Benchmark, GenerativeQuestion, Question, Row
from tokenmill.evaluation.tasks.suites import DEFAULT, SUITES, PromptingConfig, Suite
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.storage import paths

AnyBenchmark = Benchmark[Question | GenerativeQuestion]
OTHERS = "*"
"""Key in ``asks`` for all benchmarks that are not listed."""


class TaskManager:
    """Reads files of rows as items and problems, with their prompts.

    Args:
        suite: name of a built-in or custom suite. Empty means ``high-signal``.
        formats: maps file name patterns to the benchmark whose rows the files hold, or to ``items``.
        asks: prompt options that override the suite's, by benchmark. ``*`` matches all others.
        definitions: YAML files of custom tasks and suites (see the module ``definitions``).
        shots: files of few-shot rows, named like the item files.
        conversations: options for files of conversations.
        has_model: false if only stored answers are scored, which drops warnings about the prompts.

    Raises:
        ConfigError: a name or definition is invalid, or a few-shot file belongs to no benchmark.

    Attributes:
        benchmarks: all benchmarks by name, including custom ones.
        sources: the download URL of each benchmark whose cached copy was read.
        conversation_metrics: the primary metric of each task that is made from a single file of
            conversations or of questions with choices.
        warnings: messages about the files that were read, such as rows that were left out.
    """

    def __init__(
        self,
        suite: str,
        formats: Mapping[str, str],
        asks: Mapping[str, PromptingConfig],
        definitions: Sequence[Piece],
        shots: Sequence[Piece],
        conversations: ConversationsConfig | None = None,
        *,
        has_model: bool = True,
    ) -> None:
        self.benchmarks = dict(BENCHMARKS)
        suites = dict(SUITES)
        for piece in definitions:
            definition = read_definition(piece)
            registry: dict[str, Any] = suites if isinstance(definition, Suite) else self.benchmarks
            if definition.name in (PREPARED, *registry):
                raise ConfigError(
                    "the name in this definition is already used by another benchmark or suite",
                    where=piece.name,
                    got=definition.name,
                )
            registry[definition.name] = definition
        if (suite or DEFAULT) not in suites:
            raise unknown("suite", suite, suites, "suite")
        self.suite = suites[suite or DEFAULT]
        self._formats = formats
        self._asks = asks
        self._check_names()
        self._shots = self._group_shots(shots)
        self.sources: dict[str, str] = {}
        self.conversation_metrics: dict[str, str] = {}
        self.warnings: list[str] = []
        self._conversations = conversations or ConversationsConfig()
        self._has_model = has_model
        self._builders: dict[str, _PromptBuilder] = {}
        self._task_names: dict[str, str] = {}
        self._labels: dict[str, Sequence[str]] = {}

    def name_tasks(self, pieces: Iterable[Piece]) -> None:
        """Give files of the same name different tasks. ``pieces`` are all item files of the evaluation.

        Raises:
            ConfigError: the paths of two files give the same name.
        """
        self._task_names = name_file_tasks(piece for piece in pieces if self.format_of(piece) == PREPARED)

    def without_shots(self) -> "TaskManager":
        """Return a manager that asks the same questions without few-shot examples."""
        asks = {name: dataclasses.replace(self.options_of(name), num_shots=0) for name in self.benchmarks}
        manager = copy.copy(self)
        manager._asks = {**self._asks, **asks}  # noqa: SLF001 - the same class
        manager._builders = {}  # noqa: SLF001 - the same class
        return manager

    def task_of(self, piece: Piece) -> str:
        """Return the name of the task that a file of conversations or of questions with choices gives."""
        return self._task_names.get(piece.url) or task_name(piece)

    def _check_names(self) -> None:
        """Raise ``ConfigError`` if ``formats``, ``asks`` or the suite names an unknown benchmark."""
        suite_location = f"suite {self.suite.name}, asks"
        for name, where in [
            *((name, f"formats, {pattern}") for pattern, name in self._formats.items() if name != PREPARED),
            *((name, "asks") for name in self._asks if name != OTHERS),
            *((name, suite_location) for name in self.suite.asks),
        ]:
            if name not in self.benchmarks:
                raise unknown("benchmark", name, [PREPARED, *self.benchmarks], where)

    def _group_shots(self, shots: Sequence[Piece]) -> Mapping[str, Sequence[Piece]]:
        """Group the files of few-shot examples by benchmark."""
        files: dict[str, list[Piece]] = {}
        for piece in shots:
            name = self.format_of(piece)
            if name == PREPARED:
                raise ConfigError(
                    "a file of few-shot examples does not match any benchmark",
                    where=piece.name,
                    expected="a file name that begins with a benchmark's name, or a pattern in formats",
                )
            files.setdefault(name, []).append(piece)
        return files

    def format_of(self, piece: Piece) -> str:
        """Return the name of the benchmark whose rows a file holds, or ``items`` if there is none."""
        if patterns := self._match_patterns(piece):
            return self._formats[max(patterns, key=lambda pattern: (len(pattern), pattern))]
        if core_names := self._find_core_tasks(piece):
            return core_names[0]
        benchmark = re.split("[.-]", _file_name(piece), maxsplit=1)[0]
        return benchmark if benchmark in self.benchmarks else PREPARED

    def holds_conversations(self, piece: Piece) -> bool:
        """Return whether a file belongs to no benchmark and has rows in a fine-tuning format."""
        is_unassigned = self.format_of(piece) == PREPARED and not self._match_patterns(piece)
        return is_unassigned and holds_conversations(piece, self._conversations)

    def holds_choice_rows(self, piece: Piece) -> bool:
        """Return whether a file belongs to no benchmark and has questions with choices and answers."""
        is_unassigned = self.format_of(piece) == PREPARED and not self._match_patterns(piece)
        return is_unassigned and holds_choice_rows(piece, self._conversations)

    def _find_core_tasks(self, piece: Piece) -> Sequence[str]:
        """Return the suite's CORE tasks whose published file has the same name as this file."""
        names = () if self._match_patterns(piece) else core_tasks_of(_file_name(piece))
        return [name for name in names if name in self.suite.asks]

    def _read_core(self, piece: Piece, name: str) -> Iterator[Item]:
        options = self.options_of(name)
        check_core_options(name, options, self._shots.get(name, ()))
        return read_core(piece, name, options.num_shots or 0)

    def _match_patterns(self, piece: Piece) -> Sequence[str]:
        """Return the patterns in ``formats`` that match a file's name."""
        return [pattern for pattern in self._formats if fnmatch.fnmatchcase(_file_name(piece), pattern)]

    def options_of(self, name: str) -> PromptingConfig:
        """Return the prompt options of a benchmark, with all defaults resolved."""
        return self._options(name, has_shots=name in self._shots)

    def lacks_shots(self, name: str) -> bool:
        """Return whether a benchmark needs few-shot examples, but no file of examples was given."""
        has_examples = name in self._shots or name in CORE_TASKS  # CORE samples examples from its own rows
        return not has_examples and bool(self._options(name, has_shots=True).num_shots)

    def _options(self, name: str, *, has_shots: bool) -> PromptingConfig:
        """Resolve a benchmark's prompt options.

        ``asks`` wins over the suite, and the suite over the benchmark.
        """
        benchmark = self.benchmarks[name]
        defaults = self.suite.asks.get(name, PromptingConfig())
        if self.suite.may_lack_shots and name in self.suite.asks and not has_shots:
            defaults = dataclasses.replace(defaults, num_shots=0)
        options = self._asks.get(name, self._asks.get(OTHERS, defaults))
        candidates = (options.num_shots, defaults.num_shots, benchmark.num_shots)
        return dataclasses.replace(
            options,
            formulation=options.formulation or defaults.formulation or benchmark.formulation,
            num_shots=next(num for num in candidates if num is not None),
        )

    def metric_of(self, task: str) -> str:
        """Return the name of a task's primary metric, or an empty string if it is not a known benchmark."""
        name = task.partition(":")[0]
        if name not in self.benchmarks:
            return ""
        return self.suite.metrics.get(name, self.benchmarks[name].metric)

    def read(self, piece: Piece, max_items: int = 0, on_row: OnRow = ignore_row) -> Iterator[Item | Problem]:
        """Yield the items and problems of a piece, in order.

        Args:
            piece: a file or a part of it.
            max_items: limit for the whole file, or 0 for no limit. The file's first piece yields all of these
                items. They are the first ones, except that a downloaded benchmark's subtasks take turns.
            on_row: is called with each item's row before the item is yielded, except for CORE's items.

        Raises:
            ConfigError: the benchmark does not support the formulation.
            InputError: the file is unreadable or has changed, a row is invalid, or there are too few rows for
                few-shot examples.
        """
        name = self.format_of(piece)
        if source := source_of(piece.url):
            self.sources[name] = source
            # Item ids contain the piece's name. Drop its folder, which depends on the other input files.
            piece = dataclasses.replace(piece, name=_file_name(piece))
        if not max_items:
            yield from self._read(piece, name, on_row)
        elif piece.start == 0:
            items = self._read(dataclasses.replace(piece, end=piece.num_bytes), name, on_row)
            has_subtasks = source and name != PREPARED and self.benchmarks[name].subtask_key
            if has_subtasks:
                yield from _pick_evenly(list(items), max_items)
            else:
                yield from _take_first(items, max_items)
            items.close()  # the reader adds its warnings when it is closed

    def _read(self, piece: Piece, name: str, on_row: OnRow) -> Generator[Item | Problem, None, None]:
        """Choose the reader that fits the file, and yield its items.

        ``name`` is the result of ``format_of``.
        """
        if name == PREPARED and paths.is_description(piece.url):  # such as the README of a dataset folder
            return
        if self._conversations.choose_labels and self.holds_conversations(piece):
            yield from self._read_labelled(piece, on_row)
            return
        if self.holds_conversations(piece):
            self.conversation_metrics |= list_metrics(self.task_of(piece), self._conversations)
            yield from read_conversations(
                piece,
                self._conversations,
                self.warnings,
                on_row,
                task=self.task_of(piece),
                has_model=self._has_model,
            )
            return
        reader = self._conversations.reader
        if self.holds_choice_rows(piece):
            yield from self._read_choice_rows(piece, on_row)
            return
        if name == PREPARED:
            if not self._match_patterns(piece):
                refuse_unknown_columns(piece, self._conversations)
            yield from read_rows(piece, lambda row, _: parse_prepared(row), PREPARED, 2, reader, on_row)
            return
        if name in CORE_TASKS:
            # Two tasks may share one file. Alternate between them, so that max_items leaves neither out.
            tasks = [
                self._read_core(piece, core_name) for core_name in self._find_core_tasks(piece) or [name]
            ]
            yield from itertools.chain.from_iterable(zip(*tasks, strict=True))
            return
        # All other files hold the rows of a built-in or custom benchmark.
        if name not in self._builders:
            shots = self._shots.get(name, ())
            self._builders[name] = _PromptBuilder(self.benchmarks[name], self.options_of(name), shots)
        builder = self._builders[name]
        # A file matched to a built-in benchmark only by its name may still hold prepared items.
        is_matched_by_name = name in BENCHMARKS and not self._match_patterns(piece)

        def make(row: Row, default_id: str) -> Item | Problem:
            is_prepared = is_matched_by_name and {"task", "query"} <= row.keys()
            return parse_prepared(row) if is_prepared else builder.item(row, default_id)

        yield from read_rows(piece, make, name, self.benchmarks[name].min_choices, reader, on_row)

    def _read_labelled(self, piece: Piece, on_row: OnRow) -> Iterator[Item]:
        """Return the rows of a file of conversations as items whose choices are the file's labels."""
        task = self.task_of(piece)
        self.conversation_metrics[task] = LABEL_METRIC
        if piece.url not in self._labels:
            self._labels[piece.url] = read_labels(piece, self._conversations)
        return read_labelled(
            piece, self._conversations, self._labels[piece.url], self.warnings, on_row, task=task
        )

    def _read_choice_rows(self, piece: Piece, on_row: OnRow) -> Iterator[Item | Problem]:
        """Read a file of questions, choices and answers as a zero-shot task, and record its metric."""
        if self._has_model:
            refuse_hidden_passages(piece, self._conversations)
        benchmark = build_choice_benchmark(piece, self._conversations, self.task_of(piece))
        requested = self._asks.get(OTHERS, PromptingConfig())
        formulation = requested.formulation or benchmark.formulation
        options = dataclasses.replace(requested, formulation=formulation, num_shots=0)
        is_generative = formulation == "generative"
        self.conversation_metrics[benchmark.name] = "exact_match" if is_generative else benchmark.metric
        builder = _PromptBuilder(benchmark, options, ())
        columns = "question, choices, answer"
        return read_rows(piece, builder.item, columns, 2, self._conversations.reader, on_row)


def _take_first(items: Iterator[Item | Problem], num: int) -> Iterator[Item | Problem]:
    """Yield the first ``num`` items.

    A row that offers tools but expects no call gives two problems, which count as one.
    """
    for item in items:
        yield item
        expects_no_call = isinstance(item, Problem) and item.checks_calls and not load_calls(item.answers[0])
        if not expects_no_call:
            num -= 1
        if not num:
            return


def _pick_evenly(items: Sequence[Item | Problem], num: int) -> list[Item | Problem]:
    """Pick ``num`` items evenly from all tasks, and keep their order.

    The first item of each task is picked, then the second of each, and so on.
    """
    counters: dict[str, Iterator[int]] = {}
    # An item's turn is its position among the items of its own task.
    turns = [next(counters.setdefault(item.task, itertools.count())) for item in items]
    picked = sorted(range(len(items)), key=turns.__getitem__)[:num]
    return [items[index] for index in sorted(picked)]


def _file_name(piece: Piece) -> str:
    return piece.name.rsplit("/", 1)[-1]


class _PromptBuilder:
    """Builds the items of one benchmark from resolved prompt options and few-shot files."""

    def __init__(self, benchmark: AnyBenchmark, options: PromptingConfig, shots: Sequence[Piece]) -> None:
        self._benchmark = benchmark
        self._options = options
        self._shots = shots
        self._version = version_of(benchmark, options.formulation)
        if options.num_shots:
            self._version += f" {options.num_shots}-shot"
        if options.num_shots and options.shots == "sampled":
            self._version += f" sampled {options.seed}"

    def item(self, row: Row, default_id: str) -> Item | Problem:
        """Build the item or problem for a row, with its few-shot examples."""
        question = self._question(row)
        id_key = self._benchmark.id_key
        item_id = str(row.get(id_key, default_id)) if id_key else default_id
        task = self._benchmark.task_of(row)
        prefix = ""
        query = question.instruction + question.query
        if self._options.num_shots:
            question = one_space(question)
            examples = self._select_examples(task, item_id, question)
            is_shared = self._options.shots == "fixed"
            prefix = question.instruction + (examples if is_shared else "")
            query = ("" if is_shared else examples) + question.query
        bare_query = None
        if self._options.mutual_information:
            bare_query = "Answer:" if question.query.endswith("Answer:") else ""
        common = {
            "id": item_id,
            "task": task,
            "prompt_version": self._version,
            "prefix": prefix,
            "query": query,
        }
        item = item_of(question, bare_query, **common)
        if isinstance(item, Problem) and item.judge == REWARD:
            return dataclasses.replace(item, row={**row, "prompt": prefix + query})
        return item

    def _question(self, row: Row) -> Question | GenerativeQuestion:
        return formulate(self._benchmark, row, self._options.formulation)

    def _select_examples(self, task: str, name: str, question: Question | GenerativeQuestion) -> str:
        """Return the few-shot examples for the item whose id is ``name``, joined into one text."""
        pool = self._pools.get(task) or FewShotPool(f"examples of {task}", [], self._question)
        order: Iterable[int] = range(pool.num_rows)
        if self._options.shots == "sampled":
            order = shuffle_indices(pool.num_rows, f"{self._options.seed} {task} {name}")
        return pool.examples(order, self._options.num_shots or 0, question)

    @functools.cached_property
    def _pools(self) -> Mapping[str, FewShotPool]:
        """The pool of few-shot rows for each subtask."""
        rows: dict[str, list[Row]] = {}
        for piece in self._shots:
            source_of(piece.url)  # raises if the cached copy has changed
            for position, row in read_records(piece):
                try:
                    rows.setdefault(self._benchmark.task_of(row), []).append(row)
                except NOT_A_ROW as error:
                    raise InputError(
                        "a row of few-shot examples does not have the benchmark's format",
                        where=place_of(piece, position),
                        expected=f"a JSON object of {self._benchmark.name}",
                        got=describe_row_error(error, row),
                    ) from error
        return {
            task: FewShotPool(f"examples of {task}", group, self._question) for task, group in rows.items()
        }
