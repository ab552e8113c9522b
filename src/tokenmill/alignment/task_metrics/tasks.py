"""Read the evaluation tasks of a fine-tuning job, and find the metric that selects its best step.

``measuring`` scores these tasks during training. ``recipes.task_metrics`` also calls this module, which needs
no torch, so that an invalid ``keep_best`` is refused before any job starts.
"""

import hashlib
import heapq
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeGuard

from tokenmill.config.values import build, nearest, plain
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.evaluation.classification import MACRO_F1, are_labels
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.grading.checkers import choose_checker
from tokenmill.evaluation.grading.tool_calls import load_calls
from tokenmill.evaluation.tasks.file_names import rename_task
from tokenmill.evaluation.tasks.items import REPLY, Item, Problem, list_whole_files
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.operations.curves.labels import TASK_PREFIX
from tokenmill.run_folder.jobs.job import Piece

Question = Item | Problem
_NUM_PROBED = 128
"""Number of items at the start of a file that are read to decide whether its answers are free text."""
_CHOICE_METRIC = "accuracy_per_character"
_ANSWER_METRIC = "pass_at_1"


@dataclass(frozen=True, kw_only=True)
class TaskSource:
    """One entry of the option ``task_metrics``, with the inputs and the config of an evaluation job."""

    items: tuple[str, ...]
    tasks: tuple[str, ...] = ()
    shots: tuple[str, ...] = ()
    options: EvaluateConfig = field(default_factory=EvaluateConfig)
    is_eval_data: bool = False
    name: str = ""
    """Name of a single task that all files belong to, such as the shards of one split.

    If empty, each file is a separate task.
    """


@dataclass(frozen=True, kw_only=True)
class MeasuredTask:
    """A benchmark or a file of rows, with the items that each validation scores."""

    name: str
    questions: Sequence[Question]
    metrics: tuple[str, ...]
    """The primary metric, and macro F1 if the task may be a classification."""
    source: TaskSource
    manager: TaskManager

    def name_metric(self, metric: str) -> str:
        """Return the full name under which this task's ``metric`` appears in curves and trackers."""
        return f"{TASK_PREFIX}{self.name}/{metric}"


def read_tasks(sources: Sequence[Mapping[str, Any]], max_items: int) -> tuple[list[MeasuredTask], list[str]]:
    """Read the tasks of the option ``task_metrics``, with at most ``max_items`` items each.

    Returns the tasks, and a note for the user about each file or task that is not measured.
    """
    tasks: dict[str, MeasuredTask] = {}
    notes: list[str] = []
    if not max_items:
        return [], notes
    for values in sources:
        for task in _read_source(build(TaskSource, values, "task_metrics"), max_items, notes):
            first = tasks.setdefault(task.name, task)
            if first.questions != task.questions:
                notes.append(
                    f"the task {task.name} of --tasks is not measured, since --eval-data has the same name"
                )
    return list(tasks.values()), notes


def _read_source(source: TaskSource, max_items: int, notes: list[str]) -> Iterator[MeasuredTask]:
    """Yield the tasks of one source, and append to ``notes`` why any of its files is left out."""
    options = source.options
    manager = TaskManager(
        options.suite,
        options.formats,
        options.asks,
        list_whole_files(source.tasks),
        list_whole_files(source.shots),
        options.conversations,
    )
    if source.is_eval_data:  # validation rows may be named like a benchmark by chance
        manager.benchmarks.clear()
    else:  # validation files of one name are parts of one set, but files of --tasks are separate tasks
        manager.name_tasks(list_whole_files(source.items))
    by_name: dict[str, list[Question]] = defaultdict(list)
    file_names = set()
    for url in source.items:
        pieces = list_whole_files([url])
        if not pieces:
            notes.append(f"{url} is not measured, since it no longer exists")
        for piece in pieces:
            # Item ids start with the file's name. If that name is taken, use the URL to keep the ids unique.
            named = replace(piece, name=piece.url) if piece.name in file_names else piece
            file_names.add(piece.name)
            if source.name:
                named = rename_task(named, source.name)
            for question in _read_piece(manager, named, options.max_items, max_items, notes):
                by_name[question.task.partition(":")[0]].append(question)
    for name, all_questions in by_name.items():
        questions = sample_questions(all_questions, max_items)
        if not _expects_no_calls(questions):
            metrics = _list_metrics(name, questions, manager)
            yield MeasuredTask(
                name=name, questions=questions, metrics=metrics, source=source, manager=manager
            )


def _read_piece(
    manager: TaskManager, piece: Piece, limit: int, max_items: int, notes: list[str]
) -> list[Question]:
    """Return at most ``max_items`` checkable questions, sampled from the first ``limit`` items of a file."""
    try:
        first_questions = list(manager.read(piece, _NUM_PROBED))
        expected = [question.answers[0] for question in first_questions if is_compared_exactly(question)]
        is_free_text = bool(expected) and choose_checker(expected) is None
        if is_free_text:
            notes.append(
                f"the answers of {piece.name} are not scored during validation, since they are free text; "
                "to score them, pass --judge"
            )
        if is_free_text and len(expected) == len(first_questions):
            return []
        questions: Iterable[Question] = manager.read(piece, limit)
        if is_free_text:  # keep the file's other questions, such as tool calls
            questions = (question for question in questions if not is_compared_exactly(question))
        return sample_questions(questions, max_items)
    except (InputError, FormatError) as error:  # training also accepts rows without a question, such as text
        detail = ", ".join(filter(None, [error.what, error.where, error.got]))
        notes.append(f"{piece.name} is not scored during validation: {detail}")
        return []


def is_compared_exactly(question: Question) -> TypeGuard[Problem]:
    """Return whether the whole reply to a question must equal the right answer."""
    return isinstance(question, Problem) and question.judge == REPLY


def sample_questions(questions: Iterable[Question], count: int) -> list[Question]:
    """Return at most ``count`` questions, chosen by a hash of their ids.

    Taking the first questions would be biased, since a file may be sorted by label.
    """
    return heapq.nsmallest(
        count,
        questions,
        key=lambda question: hashlib.sha256(f"{question.task} {question.id}".encode()).digest(),
    )


def _expects_no_calls(questions: Sequence[Question]) -> bool:
    """Return whether every question offers tools but expects no call. An evaluation skips such a task."""
    return all(
        isinstance(question, Problem) and question.checks_calls and not load_calls(question.answers[0])
        for question in questions
    )


def _list_metrics(name: str, questions: Sequence[Question], manager: TaskManager) -> tuple[str, ...]:
    """Return a task's primary metric, followed by macro F1 if the task looks like a classification."""
    problems = [question for question in questions if isinstance(question, Problem)]
    default = _ANSWER_METRIC if problems else _CHOICE_METRIC
    primary = manager.conversation_metrics.get(name) or manager.metric_of(name) or default
    if problems:
        has_labels = are_labels([answer for problem in problems for answer in problem.answers])
    else:
        has_labels = len({frozenset(item.choices) for item in questions if isinstance(item, Item)}) == 1
    return tuple(dict.fromkeys([primary, MACRO_F1])) if has_labels else (primary,)


def find_selected(
    tasks: Sequence[MeasuredTask], wanted: str, notes: Sequence[str]
) -> tuple[MeasuredTask, str]:
    """Return the task and the metric that ``keep_best`` names as ``METRIC`` or ``TASK/METRIC``.

    If a task of ``--eval-data`` and one of ``--tasks`` both have the metric, that of ``--eval-data`` is
    chosen.

    Args:
        tasks: the tasks that are measured.
        wanted: the value of ``keep_best``.
        notes: the reasons why other files are not measured, for the error message.

    Raises:
        ConfigError: no task has the metric, or several have it.
    """
    known = {f"{task.name}/{metric}": (task, metric) for task in tasks for metric in task.metrics}
    name = wanted.removeprefix(TASK_PREFIX)
    matches = [key for key, (_, metric) in known.items() if name in (key, metric)]
    matches = [key for key in matches if known[key][0].source.is_eval_data] or matches
    if len(matches) == 1:
        return known[matches[0]]
    where = f"--keep-best {wanted}"
    if matches:
        raise ConfigError(
            "several tasks have the metric that selects the best step",
            where=where,
            got=", ".join(matches),
            fix=f"name the task too: --keep-best {matches[0]}",
        )
    if not known:
        remedy = "correct these rows or the flags that read them" if notes else "pass --eval-data FILE"
        raise ConfigError(
            "the best step is selected by a task's metric, but no task is measured",
            where=where,
            expected="" if notes else "--eval-data or --tasks, and --metric-items above 0",
            got="; ".join(notes),
            fix=f"{remedy}, or select by the held-out loss: --keep-best true",
        )
    metrics = list(dict.fromkeys(metric for _, metric in known.values()))
    raise ConfigError(
        "no task has the metric that selects the best step",
        where=where,
        expected=f"true, or one of {', '.join(known)}",
        got="; ".join(notes),
        fix=nearest(name, [*metrics, *known])
        or f"--keep-best {metrics[-1]}; true selects by the held-out loss",
    )


def identify_selection(task: MeasuredTask) -> dict[str, Any]:
    """Return the value of the job's option ``selection``, a fingerprint of the selecting task.

    It covers everything that the task's scores depend on, apart from the model.
    """
    options = task.source.options
    writing = replace(options.writing, reward=None)
    parts = [json.dumps([plain(writing), options.as_chat], sort_keys=True)]
    parts += [question.digest for question in task.questions]
    selection = {"digest": hashlib.sha256("\n".join(parts).encode()).hexdigest()}
    if options.writing.reward:  # the judge is kept as a name, so that the run notices edits of that function
        selection["judge"] = options.writing.reward.function
    return selection
