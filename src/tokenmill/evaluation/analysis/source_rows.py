"""Join the items of an evaluation back to the rows of the user's files.

The details of an evaluation hold only what was scored. To add the other columns to the table of items, this
module reads the user's files again, in the same way as the job did. A row is joined only if it still yields
the item's id, question and answers.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.config.values import build
from tokenmill.data.flat_tables.writing import SHEET_FORMATS
from tokenmill.errors import TokenmillError
from tokenmill.evaluation.analysis.item_table import ScoredItem
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.tasks.cache import source_of
from tokenmill.evaluation.tasks.choice_rows import split_choice_row
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import Item, Problem, list_whole_files
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.questions import Row
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.reporting.units import counted
from tokenmill.tokens.chat.row_formats import NAMES

_READING_KEYS = ("suite", "formats", "asks", "max_items", "conversations")
"""The config keys that turn rows into items. Other keys may name code, which should not be imported."""
_QUESTION_AND_ANSWER = (*NAMES["prompt"], *NAMES["completion"])


def join_source_rows(items: Sequence[ScoredItem], jobs: Sequence[JobFolder]) -> list[str]:
    """Fill in the row number and the other columns of each item that came from a user's file.

    ``jobs`` are the jobs that scored the items, which all read the same files. Returns notes about the items
    that could not be joined.
    """
    if not jobs:
        return []
    # Read the files as the first job did, but treat the stored answers of all jobs as answer columns.
    configs = [_build_reading_config(job) for job in jobs]
    options = configs[0].conversations or ConversationsConfig()
    answer_columns = [
        name for config in configs if config.conversations for name in config.conversations.answer_columns
    ]
    options = replace(options, answer_columns=tuple(dict.fromkeys(answer_columns)))

    item_by_key = {(item.task, item.id): item for item in items}
    notes = []
    user_tasks: set[str] = set()  # the tasks of the user's files that could be read
    for planned in jobs[0].list_planned_pieces("items"):
        try:
            if not source_of(planned.url):  # skip downloaded copies of published benchmarks
                manager = _open_manager(jobs[0], configs[0], options)
                user_tasks |= _join_file(item_by_key, manager, planned, configs[0].max_items, options)
        except (TokenmillError, OSError) as error:
            reason = error.what if isinstance(error, TokenmillError) else error.strerror
            notes.append(
                f"{planned.url} cannot be read, so its other columns are missing from the items: {reason}"
            )

    unjoined = Counter(item.task for item in items if item.row is None and item.task in user_tasks)
    for task, count in unjoined.items():
        notes.append(
            f"the rows of {task} have changed since they were scored, so the row number and the other "
            f"columns are missing for {counted(count, 'item')}"
        )
    _drop_repeated_columns(items, options.columns)
    return notes


def _build_reading_config(job: JobFolder) -> EvaluateConfig:
    values = {key: value for key, value in job.job.config.items() if key in _READING_KEYS}
    return build(EvaluateConfig, values, job.job.name)


def _open_manager(job: JobFolder, config: EvaluateConfig, options: ConversationsConfig) -> TaskManager:
    definitions, shots = (
        [_resize(piece) for piece in job.list_planned_pieces(name)] if job.planned_files(name) else []
        for name in ("tasks", "shots")
    )
    manager = TaskManager(config.suite, config.formats, config.asks, definitions, shots, options)
    manager.name_tasks(job.list_planned_pieces("items"))
    return manager


def _resize(planned: Piece) -> Piece:
    """Return a piece that covers the file at its current size, under the name that it had in the job."""
    files = list_whole_files([planned.url])
    return replace(files[0], name=planned.name, columns=planned.columns) if files else planned


def _join_file(
    items: Mapping[tuple[str, str], ScoredItem],
    manager: TaskManager,
    planned: Piece,
    max_items: int,
    options: ConversationsConfig,
) -> set[str]:
    """Join the rows of a file to their items, and return the tasks of these rows."""
    tasks = set()
    piece = _resize(planned)
    has_choice_rows = manager.holds_choice_rows(piece)
    is_sheet = find_type(planned.name).format in SHEET_FORMATS

    def join(reread: Item | Problem, number: int, row: Row) -> None:
        tasks.add(reread.task)
        item = items.get((reread.task, reread.id))
        if item is None or not _is_unchanged(item, reread):
            return
        item.row = number
        item.question = reread.query  # without the few-shot examples that all items share
        item.columns = options.hide_answers(row)
        item.is_from_sheet = is_sheet
        if has_choice_rows:
            item.question, item.columns = split_choice_row(item.columns, options)

    # Reading the file calls `join` for each row.
    for _ in manager.read(piece, max_items, join):
        pass
    return tasks


def _is_unchanged(item: ScoredItem, reread: Item | Problem) -> bool:
    """Return whether a row that was read again still has the question and answers that were scored."""
    if isinstance(reread, Item):
        right = [reread.choices[index].strip() for index in (reread.gold, *reread.also_right)]
    else:
        right = list(reread.answers)
    return reread.query in item.question and right == list(item.right)


def _drop_repeated_columns(items: Sequence[ScoredItem], column_mapping: Mapping[str, str]) -> None:
    """Remove the user's columns that only repeat the task, the question or the right answer.

    A column is removed only if that holds for all items of the task. Candidates are the columns with one of
    the usual names, and those that the user has named in ``column_mapping``.
    """
    candidates = {*_QUESTION_AND_ANSWER, "task", *(name.lower() for name in column_mapping.values())}
    is_repeated: dict[tuple[str, str], bool] = {}  # by task and column; one differing cell makes it False
    for item in items:
        for name, cell in item.columns.items():
            if name.lower() in candidates and is_repeated.get((item.task, name), True):
                is_repeated[item.task, name] = _is_shown(item, name, cell)
    for item in items:
        columns = item.columns.items()
        item.columns = {name: cell for name, cell in columns if not is_repeated.get((item.task, name))}


def _is_shown(item: ScoredItem, name: str, cell: object) -> bool:
    """Return whether the table of items already shows the value of ``cell`` in another column."""
    if name == "task":
        return cell == item.task
    return str(cell).strip() in (item.question.strip(), *item.right[:1])
