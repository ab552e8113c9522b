"""Sort and check the user's own files among the tasks of a recipe's ``benchmarks`` section.

    sums.yaml ──▶ tasks      sums.jsonl ──▶ items      sums.train.jsonl ──▶ shots      chats.csv ──▶ items

This runs before any job starts. It assigns each file to an input of the evaluation job, and reads the rows so
that mistakes show early.

The rows of a YAML task definition are the given files that are named after its task. If there are none, and
it is the only definition, they are all other given files. Failing that, they are the files with the task's
name in the definition's folder.
"""

import glob
import itertools
import logging
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.errors import ConfigError, InputError, MissingExtraError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.grading.answers import check_judge
from tokenmill.evaluation.grading.sandbox import Sandbox
from tokenmill.evaluation.grading.tool_calls import load_calls
from tokenmill.evaluation.harness.task_files import YAML_SUFFIXES, is_task_file
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.conversations import CALLS_SUFFIX, ConversationsConfig
from tokenmill.evaluation.tasks.definitions import read_definition
from tokenmill.evaluation.tasks.items import PREPARED, REPLY, REWARD, Item, Problem, list_whole_files
from tokenmill.evaluation.tasks.manager import OTHERS, TaskManager
from tokenmill.evaluation.tasks.suites import PromptingConfig, Suite
from tokenmill.evaluation.tasks.texts import (
    PERPLEXITY,
    ROW_FORMAT,
    holds_documents,
    name_text_tasks,
    read_texts,
)
from tokenmill.evaluation.tasks.trained_columns import (
    Columns,
    find_fallback_columns,
    find_trained_columns,
    merge_columns,
    read_first_rows,
    refuse_unfitting_columns,
)
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.chat.row_formats import has_column

_DOCUMENT_COLUMNS = re.compile(
    r"text|meta(data)?|(\w+_)?(id|ur[li]|path|date|time|timestamp|at|count|length)|title|authors?|source|dump"
    r"|(file_?)?name|licen[cs]e|lang(uage)?(_score)?|created|added|year|version",
    re.IGNORECASE,
)
"""Matches the columns that describe a document. Any other column next to ``text`` may hold answers."""
_MAX_COUNTED = 2048
"""Maximum number of prepared items per file that are read before any job starts. Such files can be large."""
MAX_COUNTED_TEXTS = 8
"""Maximum number of documents that are read before any job starts."""
_SPLITS = ("", r"\.test", r"\.\d{1,5}", r"\.validation", r"\.dev")
"""Patterns of the split suffixes after a task's name, in order of preference.

Only the first split that exists is scored, so that splits are not pooled.
"""
_log = logging.getLogger("tokenmill.driver")


@dataclass(kw_only=True)
class TaskFiles:
    """The user's benchmarks and files, sorted by the input of the evaluation job that they go to."""

    items: list[str]
    """Names of built-in benchmarks, and paths of files with questions."""
    definitions: list[str] = field(default_factory=list)
    shots: list[str] = field(default_factory=list)
    texts: list[str] = field(default_factory=list)
    """Paths of documents whose perplexity is measured."""
    are_texts_guessed: bool = False
    """Whether ``texts`` were recognized by their columns, and not declared by the user."""
    formats: dict[str, str] = field(default_factory=dict)
    """Maps file name patterns to the custom task whose rows the files hold."""
    with_trained_columns: set[str] = field(default_factory=set)
    """URLs of the files that have the columns which a model was fine-tuned on."""
    fallback_columns: list[str] = field(default_factory=list)
    """The models' training columns that yield to a file's standard column, by their standard names."""

    def choose_columns(self, options: ConversationsConfig, trained: Mapping[str, Columns]) -> dict[str, str]:
        """Return the column mapping of ``options``, plus the models' training columns that the files have.

        ``trained`` holds the columns that each model was fine-tuned on. Raises ``ConfigError`` if they
        disagree.
        """
        pieces = self._list_unassigned_files(options)
        columns_by_url = {piece.url: find_trained_columns(piece, options, trained) for piece in pieces}
        self.with_trained_columns = {url for url, columns in columns_by_url.items() if columns}
        columns = merge_columns(columns_by_url)
        for piece in pieces:
            # All files share one mapping, so the columns that were found in other files must fit this one.
            columns_of_other_files = {
                usual: own for usual, own in columns.items() if usual not in columns_by_url[piece.url]
            }
            refuse_unfitting_columns(piece, options, columns_of_other_files)
            fallbacks = find_fallback_columns(piece, options, columns_of_other_files)
            self.fallback_columns = sorted({*self.fallback_columns, *fallbacks})
        if columns:
            named = ", ".join(f"{own} as the {usual}" for usual, own in columns.items())
            _log.warning("your rows are read with the columns that the model was trained on: %s", named)
        return {**options.columns, **columns}

    def has_own_rows(self, options: ConversationsConfig) -> bool:
        """Return whether a file has rows that are neither a benchmark's nor prepared items."""
        return any(
            row for piece in self._list_unassigned_files(options) for row in read_first_rows(piece, options)
        )

    def _list_unassigned_files(self, options: ConversationsConfig) -> list[Piece]:
        """Return the files of rows that belong to no benchmark and no definition."""
        manager = TaskManager("", self.formats, {}, list_pieces(self.definitions), (), options)
        pieces = [piece for piece in list_pieces(self.items) if re.search(f"{ROW_FORMAT}$", piece.name)]
        return [piece for piece in pieces if manager.format_of(piece) == PREPARED]

    def separate_texts(self, options: ConversationsConfig, *, is_asked: bool) -> None:
        """Move the paths that hold documents from ``items`` to ``texts``.

        ``is_asked`` says whether the user has listed ``perplexity`` among the tasks.
        """
        manager = TaskManager("", self.formats, {}, list_pieces(self.definitions), (), options)
        prefers_text = is_asked or "text" in options.columns

        def is_text(piece: Piece) -> bool:
            if piece.url in self.with_trained_columns:
                return False
            # Documents may be named like a benchmark by chance, as math-notes.txt is.
            name = manager.format_of(piece)
            if name != PREPARED and not (is_asked and name in BENCHMARKS):
                return False
            if not prefers_text and (manager.holds_conversations(piece) or manager.holds_choice_rows(piece)):
                return False
            return holds_documents(piece, options)

        # A path may be a folder. It is moved only if all of its non-empty files hold documents.
        non_text_urls = []
        for path in self.items:
            pieces = [piece for piece in list_pieces([path]) if piece.num_bytes]
            if non_text_piece := next((piece for piece in pieces if not is_text(piece)), None):
                non_text_urls.append(non_text_piece.url)
            elif pieces:
                self.texts.append(path)
        self.items = [path for path in self.items if path not in self.texts]
        self.are_texts_guessed = not prefers_text
        if is_asked and not self.texts:
            raise InputError(
                "perplexity needs documents, but none of the given files contains any",
                expected=f"only text files, or rows with the column {options.columns.get('text', 'text')}",
                got=", ".join(non_text_urls or self.items),
                fix=f"tokenmill evaluate MODEL --tasks {PERPLEXITY} --data corpus.jsonl --text-column text",
            )

    def has_conversations(self, columns: Mapping[str, str] | None, reader: Mapping[str, Any]) -> bool:
        """Return whether any file in ``items`` has rows in a fine-tuning format."""
        options = ConversationsConfig(columns=columns or {}, reader=ReaderConfig(**reader))
        manager = TaskManager("", self.formats, {}, list_pieces(self.definitions), (), options)
        return any(map(manager.holds_conversations, list_pieces(self.items)))


@dataclass(kw_only=True)
class TaskKinds:
    """A summary of the kinds of tasks in an evaluation, which decides the chat template and the API."""

    has_conversations: bool = False
    has_calls: bool = False
    """Whether a conversation ends in a tool call."""
    has_choice_rows: bool = False
    """Whether a file without a definition has questions with choices."""
    has_own_rows: bool = False
    """Whether any file belongs neither to a benchmark nor to a definition. Prepared items count too."""
    has_texts: bool = False
    """Whether any documents are scored by perplexity."""
    num_texts: int = 0
    """Number of those documents, up to ``MAX_COUNTED_TEXTS``. It is 0 if they cannot be read."""
    takes_judge: bool = False
    """Whether any task would use the judge that the user chose."""
    with_choices: list[str] = field(default_factory=list)
    """The tasks that are scored by log-probabilities."""
    num_choices: int = 0
    """Number of multiple-choice items in the user's files.

    Long files of prepared items count only in part.
    """
    num_problems: int = 0
    """Number of generative problems in the user's files."""
    has_benchmarks: bool = False
    """Whether any built-in benchmark is included. Its items are not counted."""


def check_task_files(
    files: TaskFiles,
    config: EvaluateConfig,
    option: Callable[..., str],
    *,
    finds_calls: bool = False,
    shares_judge: bool = False,
    has_model: bool = True,
) -> TaskKinds:
    """Read and check the user's files before any job starts, and warn about rows that are left out.

    Args:
        files: the sorted files.
        config: the config of the evaluation job.
        option: formats an option of the ``benchmarks`` section and its value, for messages.
        finds_calls: also read rows that end in a tool call.
        shares_judge: the judge may be meant for other rows, so an unused judge is no error.
        has_model: false if only stored answers are scored.

    Raises:
        ConfigError: a judge is unknown, missing or has nothing to judge, or few-shot examples are missing.
        InputError: rows cannot be read, or a file may hold either documents or questions.
    """
    definitions = list_pieces(files.definitions)
    shots = list_pieces(files.shots)
    options = config.conversations or ConversationsConfig()
    options = replace(options, tool_calls=finds_calls and options.as_chat)
    _refuse_answer_columns(files, options)
    manager = TaskManager(
        config.suite, config.formats, config.asks, definitions, shots, options, has_model=has_model
    )
    _refuse_missing_shots(files, manager, option)
    # Read each of the user's files, and note which kinds of tasks and which judges occur.
    kinds = TaskKinds(has_texts=bool(files.texts), num_texts=_count_texts(files.texts, config))
    builtin_names = [name for name in files.items if name in BENCHMARKS]
    judges: set[str] = set()
    task_urls: dict[str, str] = {}
    item_files = list_pieces(files.items)
    manager.name_tasks(item_files)
    for piece in item_files:
        name = manager.format_of(piece)
        is_chat = manager.holds_conversations(piece)
        kinds.has_conversations |= is_chat
        kinds.has_own_rows |= name == PREPARED
        has_choice_rows = manager.holds_choice_rows(piece)
        kinds.has_choice_rows |= has_choice_rows
        if is_chat or has_choice_rows:
            task_urls[manager.task_of(piece)] = piece.url
        if name in BENCHMARKS:
            builtin_names.append(name)
            continue
        is_prepared = name == PREPARED and not (is_chat or has_choice_rows)
        limit = min(config.max_items or _MAX_COUNTED, _MAX_COUNTED) if is_prepared else config.max_items
        items = list(manager.read(piece, limit))
        kinds.num_choices += sum(isinstance(item, Item) for item in items)
        kinds.num_problems += sum(isinstance(item, Problem) for item in items)
        problems = [item for item in items if isinstance(item, Problem) and not is_prepared]
        judges |= {problem.judge for problem in problems if not problem.checks_calls}
        kinds.has_calls |= any(load_calls(problem.answers[0]) for problem in problems if problem.checks_calls)
        kinds.with_choices += dict.fromkeys(item.task for item in items if isinstance(item, Item))
    own_files = [piece for piece in item_files if piece.url in task_urls.values()]
    _refuse_absent_columns(own_files, options)
    if has_model:
        _refuse_unused_shots(own_files, config, option)
    kinds.with_choices += [
        name for name in builtin_names if manager.options_of(name).formulation != "generative"
    ]
    kinds.has_benchmarks = bool(builtin_names)
    if kinds.has_calls:
        _check_names_of_calls(task_urls)
    if options.choose_labels and not kinds.has_conversations:
        raise ConfigError(
            "labels are to be chosen, but no task is a file of prompts with their labels",
            where=option("choose_labels"),
            fix="remove the option, or add such a file to the tasks",
        )
    kinds.takes_judge = kinds.has_conversations or REWARD in judges
    if shares_judge and not kinds.takes_judge:  # the judge is meant for other rows
        config = _without_judge(config)
    _check_judges(judges, kinds, config, option)
    _log_warnings(manager, files, config)
    return kinds


def _without_judge(config: EvaluateConfig) -> EvaluateConfig:
    """Return the config with only those options of conversations that concern their reading."""
    options = replace(config.conversations or ConversationsConfig(), judge=REPLY)
    return replace(config, conversations=None if options == ConversationsConfig() else options)


def _log_warnings(manager: TaskManager, files: TaskFiles, config: EvaluateConfig) -> None:
    if files.texts and (config.as_chat or config.asks):
        _log.warning("perplexity is measured on plain text, without a chat template or few-shot examples")
    for warning in manager.warnings:
        _log.warning("%s", warning)


def _check_names_of_calls(task_urls: Mapping[str, str]) -> None:
    """Raise ``ConfigError`` if one file's tool call task has the same name as another file's task."""
    for name, url in task_urls.items():
        if other := task_urls.get(name + CALLS_SUFFIX):
            raise ConfigError(
                f"the task name {name}{CALLS_SUFFIX} is reserved for the tool calls of {url}, "
                "but another file has that name",
                where=other,
                fix="rename one of the two files",
            )


def _refuse_absent_columns(pieces: Sequence[Piece], options: ConversationsConfig) -> None:
    """Raise ``InputError`` if no row of the user's files has the column named as prompt or completion."""
    for standard_name in ("prompt", "completion"):
        name = options.columns.get(standard_name)
        if not (name and pieces):
            continue
        rows = read_chat_rows(pieces, options.reader, options.columns, Account())
        if not any(has_column(row, name) for _, row in rows):
            raise InputError(
                f"no row has the column {name}",
                where=", ".join(piece.url for piece in pieces),
                fix=f"correct or remove --{standard_name}-column",
            )


def _refuse_missing_shots(files: TaskFiles, manager: TaskManager, option: Callable[..., str]) -> None:
    """Raise ``ConfigError`` if a defined task should get few-shot examples, but has no rows for them."""
    custom_names = [name for name in files.formats.values() if name not in (PREPARED, *BENCHMARKS)]
    for name in filter(manager.lacks_shots, custom_names):
        fix = f"put {name}.train.jsonl next to its definition, or evaluate zero-shot: {option('shots', 0)}"
        raise ConfigError("a task has no rows for its few-shot examples", where=name, fix=fix)


def _refuse_unused_shots(pieces: Sequence[Piece], config: EvaluateConfig, option: Callable[..., str]) -> None:
    """Raise ``ConfigError`` if all tasks should get few-shot examples, which the user's files cannot."""
    if pieces and config.asks.get(OTHERS, PromptingConfig()).num_shots:
        raise ConfigError(
            "a file without a task definition cannot get few-shot examples",
            where=", ".join(piece.url for piece in pieces),
            fix="list a definition NAME.yaml among the tasks, and put solved rows in NAME.train.csv or "
            f"NAME.train.jsonl next to it; or evaluate the file zero-shot: {option('shots', 0)}",
        )


def _refuse_answer_columns(files: TaskFiles, options: ConversationsConfig) -> None:
    """Raise ``InputError`` for a file that was taken for documents, although a column may hold answers."""
    if not files.are_texts_guessed:
        return
    for piece in list_pieces(files.texts):
        if not re.search(f"{ROW_FORMAT}$", piece.name):
            continue
        names = dict.fromkeys(name for row in read_first_rows(piece, options) for name in row)
        if unused := [name for name in names if not _DOCUMENT_COLUMNS.fullmatch(name)]:
            path = shlex.quote(piece.url)
            answer_column = next((name for name in unused if name.lower() == "label"), unused[0])
            raise InputError(
                "a file may hold questions with answers, or documents whose perplexity is measured",
                where=piece.url,
                got=f"the columns {', '.join(names)}",
                fix=f"to score the answers: tokenmill evaluate MODEL --tasks {path} --prompt-column text "
                f"--completion-column {shlex.quote(answer_column)}; to measure the perplexity of the text: "
                f"tokenmill evaluate MODEL --tasks {PERPLEXITY},{path}",
            )


def _check_judges(
    judges: set[str], kinds: TaskKinds, config: EvaluateConfig, option: Callable[..., str]
) -> None:
    """Check that every judge can run, and that some task uses the options for conversations."""
    if REWARD in judges and config.writing.reward is None:
        raise ConfigError(
            "a task uses the judge `reward`, but no reward function is set",
            fix=option("judge", "MODULE.FUNCTION"),
        )
    options = config.conversations
    if options and options.answer_columns and replace(options, answer_columns=()) == ConversationsConfig():
        options = None  # any file may have stored answers
    # Documents and choice rows need no judge, but they do use the columns, the encoding and the sheet.
    is_for_reading = (kinds.has_texts or kinds.has_choice_rows) and options and options.judge == REPLY
    if options and not (kinds.takes_judge or is_for_reading):
        raise ConfigError(
            "a judge, column names, an encoding or a sheet is set, but no task uses this option",
            where=", ".join(option(name, "…") for name in ("judge", "columns", "encoding", "sheet")),
            expected="a file of conversations among the tasks, or a definition with judge: reward",
        )
    for judge in judges - {REWARD}:
        check_judge(judge, Sandbox(config.writing.sandbox))


def sort_task_files(names: Sequence[str]) -> TaskFiles:
    """Sort the section's benchmark names and paths into items, definitions and few-shot files.

    Raises:
        ConfigError: a definition is invalid, defines a suite, or has no rows.
    """
    definitions = [name for name in names if name.endswith(YAML_SUFFIXES)]
    files = TaskFiles(items=[name for name in names if name not in definitions], definitions=definitions)
    pieces = list_pieces(definitions)
    refuse_harness_files(pieces)
    for piece in pieces:
        task = read_definition(piece)
        if isinstance(task, Suite):
            raise ConfigError(
                "a file among the tasks is the definition of a suite, not of a task",
                where=piece.url,
                fix="list the files of the suite's tasks; or: tokenmill run evaluate --tasks FOLDER …",
            )
        paths = _find_rows(task.name, piece.url, files.items, is_only=len(pieces) == 1)
        shots = [path for path in paths if _holds_shots(path, task.name)]
        files.shots += shots
        files.items = [path for path in dict.fromkeys([*files.items, *paths]) if path not in shots]
        files.formats |= {glob.escape(_file_name(rows.url)): task.name for rows in list_pieces(paths)}
    return files


def refuse_harness_files(definitions: Sequence[Piece]) -> None:
    """Raise ``ConfigError`` if one of the definitions is an lm-eval task file, which this job cannot run."""
    for piece in definitions:
        if is_task_file(piece.url):
            raise ConfigError(
                "this job cannot run a task of lm-evaluation-harness",
                where=piece.url,
                fix=f"tokenmill evaluate MODEL --tasks {shlex.quote(piece.url)}",
            )


def _count_texts(paths: Sequence[str], config: EvaluateConfig) -> int:
    """Count the documents that get a perplexity, up to a limit. Return 0 if they cannot be read."""
    pieces = list_pieces(paths)
    options = config.conversations or ConversationsConfig()
    texts = read_texts(pieces, name_text_tasks(pieces), options, config.max_items, lambda _: None)
    try:
        return sum(1 for _ in itertools.islice(texts, MAX_COUNTED_TEXTS))
    except (InputError, MissingExtraError):  # the job reports the error, and its machine may have the extra
        return 0


def list_pieces(paths: Sequence[str]) -> list[Piece]:
    """Return a piece for each file at ``paths``. Names of built-in benchmarks are skipped."""
    urls = [storage.absolute(path) for path in paths if path not in BENCHMARKS]
    return list_whole_files(urls)


def _find_rows(task: str, definition_url: str, given: Sequence[str], *, is_only: bool) -> list[str]:
    """Return the paths of a custom task's rows, followed by those of its few-shot examples."""
    paths = [path for path in given if path not in BENCHMARKS]
    folder = definition_url.rpartition("/")[0]
    sibling_names = _match_names(sorted(storage.list_names(folder)), task, r"(\..+)?")
    shots = [path for path in paths if _holds_shots(path, task)]
    non_shot_paths = [path for path in paths if path not in shots]
    # Try the three sources of rows in the order that the module's docstring gives.
    rows = [path for path in non_shot_paths if _file_name(path).startswith((f"{task}.", f"{task}-"))]
    if not rows and is_only:
        rows = non_shot_paths
    if not rows:
        rows = [storage.join(folder, name) for name in _choose_split(sibling_names, task)]
    if not rows:
        raise ConfigError(
            f"the task {task} has no rows",
            where=definition_url,
            expected=f"a file such as {task}.jsonl or {task}.csv",
            fix="put the file next to the definition, or list it among the tasks",
        )
    return rows + (
        shots or [storage.join(folder, name) for name in _match_names(sibling_names, task, r"\.train")]
    )


def _match_names(names: Sequence[str], task: str, split_pattern: str) -> list[str]:
    """Return the file names that consist of the task's name, ``split_pattern`` and a suffix of rows."""
    return [name for name in names if re.fullmatch(re.escape(task) + split_pattern + ROW_FORMAT, name)]


def _choose_split(names: Sequence[str], task: str) -> list[str]:
    """Return the file names of the preferred split, and warn about the task's other files.

    Raises:
        ConfigError: a file that would not be read is the test split, or a numbered part of the rows.
    """
    chosen = next(filter(None, (_match_names(names, task, split) for split in _SPLITS)), [])
    unread = sorted({*names} - {*chosen, *_match_names(names, task, r"\.train")})
    test_files = _match_names(unread, task, r"\.(test|(test\.)?(part[-_]?)?\d{1,5})")
    if test_files:
        raise ConfigError(
            f"it is unclear which files hold the rows of the task {task}",
            got=", ".join([*chosen, *test_files]),
            fix="list the files to score among the tasks, next to the definition",
        )
    for name in unread:
        _log.warning("%s is not read for the task %s; to score it, list it among the tasks", name, task)
    return chosen


def _holds_shots(path: str, task: str) -> bool:
    return _file_name(path).startswith(f"{task}.train.")


def _file_name(path: str) -> str:
    return path.rpartition("/")[2]
