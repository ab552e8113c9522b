"""``Item`` and ``Problem``, the units of an evaluation, and how they are read and validated.

An item is a multiple-choice question, and a problem is answered by generating text. Both are read from JSON,
JSON lines, Parquet, Arrow or CSV. A row is either a benchmark's published row, which its task turns into an
item, or a *prepared* item that already has its prompt:

    {"id", "task", "query", "choices", "gold"}    an item; may have also_right, prefix, bare_query, common_end
    {"id", "task", "query", "answers", "judge"}   a problem; may have stops, prefix, max_new_tokens

A *piece* is a file or a byte range of it. A *judge* is the named rule that grades a generated answer. Files
are read by ``tokenmill.data.rows``, and any damaged row is an error.
"""

import dataclasses
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from tokenmill import storage
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.lines import read_lines_of
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.rows import is_table, read_records, refuse_broken
from tokenmill.errors import InputError
from tokenmill.evaluation.tasks.core import Span
from tokenmill.evaluation.tasks.questions import NOT_A_ROW, GenerativeQuestion, Question, Row
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import files_of_paths, list_input
from tokenmill.tokens.chat.messages import Chat

PREPARED = "items"
"""Format of files that hold prepared items."""
REPLY = "reply"
"""Name of the default judge for conversations, which scores exact match and word overlap."""
REWARD = "reward"
"""Name of the judge that calls a reward function, and of its metric.

The function is set in the job's config, so that no data file can name code to run.
"""
TOOL_CALLS = "tool_calls"
"""Name of the judge for tool calls. Its accepted answer is a JSON list of calls, which may be empty."""
PREPARED_VERSION = "prepared"
"""The prompt version of prepared items, whose prompts were built elsewhere."""


@dataclass(frozen=True, kw_only=True)
class Item:
    """A multiple-choice item, ready for scoring."""

    id: str
    """Identifier of the item, unique within its task."""
    task: str
    prompt_version: str
    prefix: str = ""
    """Instruction and few-shot examples shared with other items, and computed once for all."""
    query: str
    """The text before the answer. It may be empty."""
    choices: tuple[str, ...]
    """Possible continuations of the query. A single choice is right if greedy decoding generates it."""
    gold: int
    """Index of the right choice."""
    also_right: tuple[int, ...] = ()
    """Other right choices, where a benchmark has several."""
    bare_query: str | None = None
    """The context for the choices' unconditional log-probabilities (mutual information), or None."""
    common_end: str = ""
    """A suffix that all choices share. Partial scoring compares only the likelihood of this suffix."""
    span: Span = ""
    """The rule for which tokens are scored. Set only for the items of CORE."""
    has_labels: bool = False
    """Whether the choices are the labels of a file, as with ``choose_labels``."""
    chat: Chat | None = field(default=None, hash=False)
    """The conversation that a label answers, if the item is a chat. ``query`` is then only for display."""

    @property
    def digest(self) -> str:
        """SHA-256 of everything that determines the item's scores."""
        return _digest(self)

    @property
    def needs_end_token(self) -> bool:
        """Whether a label is the start of another, so that it would always win without an end token."""
        if not self.has_labels:
            return False
        return any(later.startswith(earlier) for earlier, later in itertools.pairwise(sorted(self.choices)))

    @property
    def openings(self) -> tuple[str, ...]:
        """Each choice without the common suffix. Empty if the item has no common suffix."""
        return tuple(choice.removesuffix(self.common_end) for choice in self.choices if self.common_end)


@dataclass(frozen=True, kw_only=True)
class Problem:
    """A question that the model answers by generating text."""

    id: str
    """Identifier of the problem, unique within its task."""
    task: str
    prompt_version: str
    prefix: str = ""
    """Text before the query that other problems have too."""
    query: str
    """Text that the model continues."""
    answers: tuple[str, ...]
    """The accepted answers. For a coding problem, these are the tests that must pass."""
    judge: str
    """Name of a judge in ``evaluation.grading.answers``."""
    stops: tuple[str, ...] = ()
    """Stop sequences, which are not part of the answer."""
    max_new_tokens: int = 256
    chat: Chat | None = field(default=None, hash=False)
    """The conversation to answer, if the problem is a chat. ``query`` is then only for display."""
    row: Mapping[str, Any] | None = field(default=None, hash=False)
    """The columns to pass to a reward function, including ``prompt``."""

    @property
    def digest(self) -> str:
        """SHA-256 of everything that determines the problem's scores."""
        return _digest(self)

    @property
    def checks_calls(self) -> bool:
        """Whether a reply is judged by its tool calls instead of its text."""
        return self.judge == TOOL_CALLS and self.chat is not None


_MAY_BE_EMPTY = ("prefix", "query", "bare_query", "common_end")
ItemT = TypeVar("ItemT", bound=Item | Problem)
OnRow = Callable[[Item | Problem, int, Row], None]
"""A callback that gets each item, the zero-based index of its row in the piece, and the whole row."""


def ignore_row(item: Item | Problem, number: int, row: Row) -> None:
    """Do nothing. This is the default ``OnRow`` callback."""


def _digest(value: Item | Problem) -> str:
    fields = dataclasses.asdict(value)
    del fields["prompt_version"]  # the prompt itself is hashed
    if fields.get("row"):  # a table may hold dates and bytes
        fields["row"] = json.dumps(fields["row"], default=str)
    # Leave out optional fields when they are empty, so that items keep their stored digests.
    for key in ("common_end", "span", "has_labels", "chat", "row"):
        if not fields.get(key):
            fields.pop(key, None)
    return hashlib.sha256(storage.dump_json(fields)).hexdigest()


def item_of(
    question: Question | GenerativeQuestion, bare_query: str | None = None, **common: str
) -> Item | Problem:
    """Build the item or problem for a question. ``common`` holds the fields that both types have."""
    if isinstance(question, GenerativeQuestion):
        return Problem(
            answers=question.answers,
            judge=question.judge,
            stops=question.stops,
            max_new_tokens=question.max_new_tokens,
            chat=None,
            row=None,
            **common,
        )
    return Item(
        choices=question.choices,
        gold=question.gold,
        also_right=question.also_right,
        bare_query=bare_query,
        common_end=question.common_end,
        span="",
        has_labels=False,
        chat=None,
        **common,
    )


def read_rows(
    piece: Piece,
    make: Callable[[Row, str], ItemT],
    file_format: str,
    min_choices: int = 2,
    reader: ReaderConfig | None = None,
    on_row: OnRow = ignore_row,
) -> Iterator[ItemT]:
    """Read and validate the items in a piece of a file, in order.

    Args:
        piece: a file or a part of it.
        make: builds the item from a row and a default id.
        file_format: the name of the rows' format, for messages.
        min_choices: minimum number of choices of an item.
        reader: options such as the encoding and the sheet.
        on_row: is called before each item is yielded.

    Raises:
        InputError: the file is unreadable, or a row is not a valid item.
    """
    for number, (position, row) in enumerate(read_records(piece, reader, "--{} {}" if reader else "")):
        where = place_of(piece, position)
        try:
            item = make(row, f"{piece.name}@{position}")
        except NOT_A_ROW as error:
            raise InputError(
                "a row cannot be read as an evaluation item",
                where=where,
                expected=f"a JSON object of the format {file_format}",
                got=describe_row_error(error, row),
                fix=_suggest_fix(error),
            ) from error
        check_item(item, where, min_choices)
        on_row(item, number, row)
        yield item


def describe_row_error(error: Exception, row: Any) -> str:
    """Describe why a benchmark's prompt function failed on a row.

    >>> describe_row_error(KeyError("id"), {"query": "Why?", "gold": None})
    "no key 'id' in a row with the columns query, gold"
    """
    if not isinstance(row, Mapping):
        return f"a value without columns: {row!r:.80}"
    if isinstance(error, KeyError):
        return f"no key {error} in a row with the columns {', '.join(map(str, row)) or '(none)'}"
    return f"{type(error).__name__}: {error}"


def whole_file(url: str, *, name: str = "", num_bytes: int | None = None) -> Piece:
    """Return a piece that covers a whole file. Without ``num_bytes``, the file must be local."""
    size = os.path.getsize(url) if num_bytes is None else num_bytes
    return Piece(
        url=url, name=name or url.rpartition("/")[2], file_index=0, start=0, end=size, num_bytes=size
    )


def make_whole_files(files: Iterable[InputFile]) -> list[Piece]:
    """Return a whole-file piece for each file of an input. Each piece keeps the file's ``columns``."""
    return [replace(whole_file(file.url, num_bytes=file.num_bytes), columns=file.columns) for file in files]


def list_whole_files(urls: Iterable[str]) -> list[Piece]:
    """Return a whole-file piece for each file at ``urls``. A URL with no files is skipped."""
    listed = (files_of_paths([url], "items") for url in urls if list_input(url))
    return [piece for files in listed for piece in make_whole_files(files)]


def place_of(piece: Piece, position: int) -> str:
    """Describe the location of a record from ``read_records``, for messages."""
    return f"{piece.name}, {'row' if is_table(piece.name) else 'byte'} {position}"


def _suggest_fix(error: Exception) -> str:
    """Return the advice for a row that raised ``error`` while it was turned into an item."""
    if isinstance(error, ValueError):  # the row has the right format but an invalid value
        return "fix the line"
    return (
        "name a file of published rows after its benchmark, or set formats in the config; for a custom "
        "benchmark, add its definition to --tasks or to the input `tasks`; conversations need the columns "
        "that sft reads, or --prompt-column NAME --completion-column NAME; for the perplexity of documents, "
        "name their column: --text-column NAME"
    )


def parse_prepared(row: Row) -> Item | Problem:
    """Build the item or problem from a prepared row, which already has its prompt.

    Raises:
        KeyError, TypeError: a field is missing, or is not a list.
    """
    return _prepared_problem(row) if "answers" in row else _prepared_item(row)


def _prepared_item(row: Row) -> Item:
    return Item(
        id=row["id"],
        task=row["task"],
        prompt_version=PREPARED_VERSION,
        prefix=row.get("prefix", ""),
        query=row["query"],
        choices=_require_list("choices", row["choices"]),
        gold=row["gold"],
        also_right=_require_list("also_right", row.get("also_right", [])),
        bare_query=row.get("bare_query"),
        common_end=row.get("common_end", ""),
    )


def _prepared_problem(row: Row) -> Problem:
    return Problem(
        id=row["id"],
        task=row["task"],
        prompt_version=PREPARED_VERSION,
        prefix=row.get("prefix", ""),
        query=row["query"],
        answers=_require_list("answers", row["answers"]),
        judge=row["judge"],
        stops=_require_list("stops", row.get("stops", [])),
        max_new_tokens=row.get("max_new_tokens", Problem.max_new_tokens),
    )


def _require_list(name: str, value: Any) -> tuple[Any, ...]:
    """Return the list in the field ``name`` as a tuple. Raises ``TypeError`` if it is not a list."""
    if not isinstance(value, list):
        raise TypeError(f"{name} is not a list")
    return tuple(value)


def check_item(item: Item | Problem, where: str, min_choices: int = 2) -> None:
    """Check that an item or problem can be scored.

    Raises:
        InputError: a text is missing, there are too few choices, or the right answer is not one of them.
    """
    # Collect all text fields by name, so that an error can say which one is wrong.
    texts: dict[str, Any] = {"id": item.id, "task": item.task, "prefix": item.prefix, "query": item.query}
    if isinstance(item, Item):
        texts |= {f"choices[{index}]": choice for index, choice in enumerate(item.choices)}
        texts |= {"bare_query": item.bare_query or "", "common_end": item.common_end}
        _check_choices(item, where, min_choices)
    else:
        texts |= {f"answers[{index}]": answer for index, answer in enumerate(item.answers)}
        texts |= {f"stops[{index}]": stop for index, stop in enumerate(item.stops)} | {"judge": item.judge}
        _check_problem(item, where)
    for name, text in texts.items():
        if not isinstance(text, str) or not (text or name in _MAY_BE_EMPTY):
            raise InputError(
                "a text field of an item is missing or empty", where=f"{where}, {name}", got=repr(text)
            )
    if isinstance(item, Item) and item.common_end:
        _check_common_end(item, where)


def _check_common_end(item: Item, where: str) -> None:
    for choice, opening in zip(item.choices, item.openings, strict=True):
        if not opening or opening == choice:
            raise InputError(
                "a choice lacks the common suffix, or has nothing before it",
                where=f"{where}, item {item.id}",
                expected=f"some text followed by {item.common_end!r}",
                got=repr(choice),
            )


def _check_choices(item: Item, where: str, min_choices: int) -> None:
    if len(item.choices) < min_choices:
        raise InputError(
            "an item has too few choices",
            where=where,
            expected=f"{min_choices} or more",
            got=str(len(item.choices)),
        )
    for index in (item.gold, *item.also_right):
        if type(index) is not int or not 0 <= index < len(item.choices):
            raise InputError(
                "the right answer is not one of the choices",
                where=f"{where}, item {item.id}",
                expected=f"gold from 0 to {len(item.choices) - 1}",
                got=repr(index),
            )


def _check_problem(problem: Problem, where: str) -> None:
    if problem.judge == REWARD and problem.row is None:
        raise InputError(
            "a prepared item has no source row to pass to the reward function",
            where=f"{where}, item {problem.id}",
            fix="pass rows that have a `prompt` column, or define a task in YAML",
        )
    if not problem.answers and problem.judge != REWARD:
        raise InputError("a problem has no right answer", where=f"{where}, item {problem.id}")
    if type(problem.max_new_tokens) is not int or problem.max_new_tokens < 1:
        raise InputError(
            "a problem has an invalid max_new_tokens, which leaves no room for an answer",
            where=f"{where}, max_new_tokens",
            expected="an integer of 1 or more",
            got=repr(problem.max_new_tokens),
        )


def read_lines(piece: Piece) -> Iterator[tuple[int, bytes]]:
    """Yield the non-blank lines that begin in a piece, with their byte offsets in the raw text."""
    source = ReadContext(piece=piece, config=ReaderConfig(), account=Account(on_broken=refuse_broken))
    with storage.open_input(piece.url) as file:
        lines = ((position, bytes(line)) for position, line in read_lines_of(file, source))
        yield from ((position, line) for position, line in lines if line.strip())
