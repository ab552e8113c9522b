"""A job that scores ready-made answers, which are stored in a column of the benchmark's rows.

    rows with a column of answers ──run──▶ details/SHARD.jsonl ──runner.run_merge──▶ results/results.json

The answers go through the same judges as a model's answers, and the details have the same format. The job
needs no model and does not import torch.
"""

import dataclasses
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import __version__, storage
from tokenmill.config.values import nearest, plain
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.answer_records import score_problems
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.grading.answers import JUDGES
from tokenmill.evaluation.grading.replies import ModelResponse, cut_reply, reply_limits
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import DETAILS_VERSION
from tokenmill.evaluation.tasks.conversations import match_columns
from tokenmill.evaluation.tasks.file_names import list_input_files
from tokenmill.evaluation.tasks.formulations import LETTERS
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.questions import Row
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.chat.parsing import final_answer

_CHOICE_METRIC = "accuracy_per_character"
"""The primary metric of multiple-choice items whose task does not name one."""


@dataclass(frozen=True, kw_only=True)
class StoredAnswersConfig(EvaluateConfig):
    """Config of the job that scores stored answers.

    It has all options of an evaluation, but those for running a model have no effect.
    """

    column: str
    """The column that holds the answers. A pattern with ``*`` selects several columns, one per sample."""


@role("evaluation")
@ports(lambda _: Ports(needs=("items",), takes=("tasks", "shots"), gives=("details",)))
def run(config: StoredAnswersConfig, task: Task) -> None:
    """Score the answers in a column of the input ``items``.

    With ``sharding: {mode: count}``, each of N shards takes every Nth row.

    Raises:
        ConfigError: the rows expect tool calls, or a judge is unknown.
        InputError: a file lacks the column, or a row is invalid.
    """
    manager = TaskManager(
        config.suite,
        config.formats,
        config.asks,
        task.inputs("tasks"),
        task.inputs("shots"),
        config.conversations,
        has_model=False,
    )
    manager.name_tasks(list_input_files(task, "items"))
    items_with_answers: list[tuple[Item | Problem, list[str]]] = []
    for piece in task.inputs("items"):
        items_with_answers += read_stored_answers(manager, piece, [config.column], config.max_items)
    if task.job.sharding.mode == "count":
        items_with_answers = items_with_answers[task.shard.index :: task.num_shards]

    # Files may have different numbers of samples. An item with k samples is scored with pass@1 and pass@k.
    sample_counts = {1, *(len(answers) for _, answers in items_with_answers)}
    as_chat = config.as_chat or config.writing.as_chat
    options_by_sample_count = {
        count: dataclasses.replace(config.writing, pass_at=tuple({1, count}), as_chat=as_chat)
        for count in sample_counts
    }
    records = []
    for item, answers in items_with_answers:
        if task.stop_requested():
            raise TaskStopped
        records.append(_score(item, answers, manager, options_by_sample_count[len(answers)]))
    task.warn(*manager.warnings)
    task.counters.add("problems", len(records))
    with task.output(f"details/{task.shard_name}.jsonl") as file:
        for record in [_make_header(config, manager), *records]:
            file.write(storage.dump_json(record))


def read_stored_answers(
    manager: TaskManager, piece: Piece, patterns: Sequence[str], max_items: int = 0
) -> list[tuple[Item | Problem, list[str]]]:
    """Return each item of a file with its answers from the columns that match ``patterns``.

    A missing answer becomes an empty string.

    Raises:
        ConfigError: the rows expect tool calls.
        InputError: a pattern matches no column of any row.
    """
    rows: dict[tuple[str, str], Row] = {}

    def keep_row(item: Item | Problem, _: int, row: Row) -> None:
        rows[item.task, item.id] = row

    items = list(manager.read(piece, max_items, keep_row))
    if any(isinstance(item, Problem) and item.checks_calls for item in items):
        raise ConfigError(
            "the rows expect tool calls, which cannot be scored in stored answers",
            where=piece.name,
            fix="score only the text of the answers: --judge reply",
        )
    all_columns = list(dict.fromkeys(name for row in rows.values() for name in row))
    answer_columns = []
    for pattern in patterns:
        matching = match_columns(pattern, all_columns)
        if items and not matching:
            raise InputError(
                f"no column matches {pattern!r}, so the stored answers cannot be read",
                where=piece.name,
                got=f"the columns {', '.join(all_columns)}",
                fix=nearest(pattern, all_columns) or "name one of them: --answers NAME=COLUMN",
            )
        answer_columns += matching

    file_labels = {label for item in items for label in _list_labels(item)}
    items_with_answers = []
    for item in items:
        row = rows[item.task, item.id]
        item_labels = _list_labels(item)
        answers = [_read_cell(row.get(name), item_labels, file_labels) for name in answer_columns]
        items_with_answers.append((item, answers))
    return items_with_answers


def _list_labels(item: Item | Problem) -> list[str]:
    """Return the choices of a multiple-choice item, or the right answers of a problem."""
    labels = item.choices if isinstance(item, Item) else item.answers
    return [text.strip() for text in labels]


def _read_cell(cell: Any, item_labels: Collection[str], file_labels: Collection[str]) -> str:
    """Return the answer in a table cell as text.

    An assistant message, or a list that ends with one, gives its content. Any other list or mapping gives
    JSON. A whole number is spelled as in the labels (choices or right answers) of the cell's own item, or
    else as in the labels of the whole file.
    """
    message = cell[-1] if isinstance(cell, list) and cell else cell
    if isinstance(message, dict) and message.get("role") == "assistant" and "content" in message:
        cell = message["content"]
    if cell is None:
        return ""
    if isinstance(cell, list | dict):
        return json.dumps(cell, ensure_ascii=False)
    # The correct answers were converted with ``str`` too. But pandas turns an integer column with a gap into
    # floats, so one of the two columns may have 1.0 where the other has 1.
    spellings = [str(cell)]
    if type(cell) is int or (isinstance(cell, float) and cell.is_integer()):
        spellings += [f"{int(cell)}", f"{int(cell)}.0"]
    for labels in (item_labels, file_labels):
        for spelling in spellings:
            if spelling in labels:
                return spelling
    return spellings[0]


def _score(
    item: Item | Problem, answers: Sequence[str], manager: TaskManager, writing: GenerativeConfig
) -> Record:
    """Build the record of an item's stored answers. Empty answers count as missing, not as unparsed."""
    if isinstance(item, Problem):
        record = _score_problem(item, answers, writing)
    else:
        metric = manager.metric_of(item.task) or manager.conversation_metrics.get(item.task)
        record = _score_choice(item, answers, metric or _CHOICE_METRIC)
    is_missing = [not answer.strip() for answer in answers]
    flags = zip(record["unparsed"], is_missing, strict=True)
    record["unparsed"] = [is_unparsed and not is_empty for is_unparsed, is_empty in flags]
    record["template_mismatch"] = [False] * len(answers)  # no option of this job would change the answers
    if any(is_missing):
        record["num_missing"] = sum(is_missing)
    return record


def _score_problem(problem: Problem, answers: Sequence[str], writing: GenerativeConfig) -> Record:
    """Grade the answers as a chat model's replies, or as continuations if the rows are plain prompts."""
    is_chat = problem.chat is not None or writing.as_chat
    stops = reply_limits(problem, is_chat=is_chat).stops
    texts = tuple(cut_reply(answer, stops, is_chat=is_chat) for answer in answers)
    response = ModelResponse(texts=texts, num_tokens=0, is_chat=is_chat)
    [record] = score_problems([problem], lambda _: iter([(0, response)]), writing)
    return record


def _score_choice(item: Item, answers: Sequence[str], metric: str) -> Record:
    """Return the record of a multiple-choice item with stored answers.

    It has the format of a problem's record, because there are no likelihoods of the choices.
    """
    choices = [choice.strip() for choice in item.choices]
    right_indices = (item.gold, *item.also_right)
    chosen_indices = [_find_choice(final_answer(answer), choices) for answer in answers]
    return {
        "kind": "answer",
        "task": item.task,
        "id": item.id,
        "digest": item.digest,
        "prompt_version": item.prompt_version,
        "prompt": item.prefix + item.query,
        "choices": choices,
        "answers": [choices[index] for index in right_indices],
        "written": list(answers),
        "extracted": [None if index is None else choices[index] for index in chosen_indices],
        "remarks": [""] * len(answers),
        "scores": {metric: sum(index in right_indices for index in chosen_indices) / len(answers)},
        "num_tokens": 0,
        "dropped_tokens": 0,
        "as_chat": False,
        "finish_reasons": ["stop"] * len(answers),
        "unparsed": [index is None for index in chosen_indices],
    }


def _find_choice(answer: str, choices: Sequence[str]) -> int | None:
    """Return the index of the choice that an answer names by its text, or else by its letter."""
    if answer.strip() in choices:
        return choices.index(answer.strip())
    # Try again without regard to case or to a final period.
    folded_choices = [choice.casefold().removesuffix(".") for choice in choices]
    folded_answer = answer.strip().casefold().removesuffix(".")
    if folded_answer in folded_choices:
        return folded_choices.index(folded_answer)
    letters = list(LETTERS[: len(choices)])
    letter = JUDGES["letter"](answer, letters).extracted
    return letters.index(letter) if letter in letters else None


def _make_header(config: StoredAnswersConfig, manager: TaskManager) -> Record:
    unknown = dict.fromkeys(("step", "consumed_tokens", "seq_len"))
    return {
        "kind": "header",
        "version": DETAILS_VERSION,
        "code_version": __version__,
        "config": plain(config),
        "model": {"name": config.column, "column": config.column, "digest": "", **unknown},
        "tokenizer": {},
        "groups": {},
        "metrics": {name: manager.metric_of(name) for name in manager.benchmarks}
        | manager.conversation_metrics,
    }
