"""Read rows by the columns that the user has named, as with ``--completion-column corrected``.

Fine-tuning and evaluation pass each row through ``NamedColumns`` before ``row_formats`` reads it. A named
column wins over everything else that the row could be read from: a column with the standard name or a
published name, and the same part of a conversation. Only a *fallback* yields to a column with the standard
name. It is a name that the user has not typed, such as one inherited from the model's earlier training.

>>> row = {"prompt": "2 + 2?", "completion": "5", "corrected": "4"}
>>> NamedColumns({"completion": "corrected"}).apply(row)["completion"]
'4'
>>> NamedColumns({"completion": "corrected"}, fallbacks=["completion"]).apply(row)["completion"]
'5'
"""

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from tokenmill.errors import InputError
from tokenmill.tokens.chat.row_formats import (
    NAMES,
    NoColumnError,
    PublishedRow,
    Row,
    RowError,
    has_column,
    read_column,
    refuse_columns,
    renamed,
)

SHADOWED_COUNTER = "rows_with_shadowed_column"
"""The counter of the rows for which ``NamedColumns.has_shadowed_fallback`` is true."""
_CONVERSATION_COLUMNS = ("messages", "completion", "chosen", "rejected")
"""The columns that may hold a whole conversation, and so a prompt."""


class NamedColumns:
    """Applies the user's column names to the rows of an input.

    Args:
        columns: maps a standard name to the rows' own name, as ``renamed`` takes it.
        fallbacks: the standard names for which a row's column with exactly that name wins.
    """

    def __init__(self, columns: Mapping[str, str], fallbacks: Collection[str] = ()) -> None:
        self._columns = columns
        self._fallbacks = fallbacks
        self._replaced: set[str] = set()  # the standard names whose value a named column has replaced
        self._lacking: dict[str, str] = {}  # by standard name, the place of a row without the named column

    def apply(self, row: Row) -> dict[str, Any]:
        """Return a row that is read by its named columns. Raises ``RowError`` if the row is malformed."""
        used = {
            standard: name
            for standard, name in self._columns.items()
            if standard not in self._fallbacks or row.get(standard) is None
        }
        result = renamed(row, used)
        named = {
            standard
            for standard, name in used.items()
            if standard not in self._fallbacks and has_column(row, name)
        }
        if named:
            _hide_rivals(result, named)
            _edit_conversations(result, named)
        return result

    def has_shadowed_fallback(self, row: Row) -> bool:
        """Return whether a fallback yields to a standard column that has another value in this row."""
        return any(
            row.get(standard) is not None and read_column(row, name) not in (None, row[standard])
            for standard, name in self._columns.items()
            if standard in self._fallbacks
        )

    @contextlib.contextmanager
    def reading(self, row: Row, place: str) -> Iterator[Row]:
        """Yield ``apply(row)``, and report a missing column by the name that the user gave."""
        try:
            yield self.apply(row)
        except NoColumnError as error:
            absent = [f"column {name}" for name in self._columns.values() if not has_column(row, name)]
            raise refuse_columns(row, " or ".join(absent) or error.wanted) from None
        self._check_consistent(row, place)

    def _check_consistent(self, row: Row, place: str) -> None:
        """Raise ``InputError`` if some rows are read from a column that the named one replaces in others.

        Rows may use either name for the same thing, as after two data sets were joined. But if a row has
        different values in both, the standard column holds something else, such as an uncorrected draft.
        """
        for standard, name in self._columns.items():
            if standard in self._fallbacks or standard not in NAMES:
                continue
            own_value = PublishedRow(row).peek(standard)
            if own_value in (None, ""):
                continue
            value = read_column(row, name)
            if value is None:
                self._lacking.setdefault(standard, place)
            elif value != own_value:
                self._replaced.add(standard)
            if standard in self._replaced and standard in self._lacking:
                raise InputError(
                    f"a row has no value in the column {name}, and would be read from the column that "
                    f"{name} replaces in other rows",
                    where=self._lacking[standard],
                    fix=f"fill in the column {name} in every row, or remove the rows that lack it",
                )


def _hide_rivals(row: dict[str, Any], named: Collection[str]) -> None:
    """Edit a renamed row so that no other column is read in place of the ``named`` ones."""
    # An empty value would yield to a column with a published name, such as ``question``.
    hidden = [
        name for standard in named if standard in NAMES and row[standard] == "" for name in NAMES[standard]
    ]
    if not {"text", "messages", "completion"}.isdisjoint(named):  # the text is learned, not its tokens
        hidden.append("input_ids")
    if "text" in named:
        hidden += [*NAMES["messages"], *NAMES["prompt"]]
    if "messages" in named:
        hidden.append("prompt")
    if "completion" in named and "label" in row:  # KTO reads a pair before a labelled answer
        hidden += [*NAMES["chosen"], *NAMES["rejected"]]
    if "completion" in named and PublishedRow(row).name("tools"):  # xLAM's calls come before a completion
        hidden.append("answers")
    for name in list(row):
        if name.lower() in hidden and name not in named:
            row[name] = None
    # A row with `instruction` and `output` would count as Alpaca's, whose instruction comes before `prompt`.
    published = PublishedRow(row)
    if "prompt" in named and published.name("prompt") != "prompt":
        row["completion"] = published.peek("completion")


def _edit_conversations(row: dict[str, Any], named: Collection[str]) -> None:
    """Replace the parts of a renamed row's whole conversations for which the user has named a column."""
    published = PublishedRow(row)
    for standard in _CONVERSATION_COLUMNS:
        messages = _read_conversation(published, standard)
        if not messages:
            continue
        *question, answer = messages
        if "prompt" in named and not any(message["content"] == row["prompt"] for message in question):
            question = _build_question(published, question)
        has_named_answer = standard == "messages" and "completion" in named
        edited = question if has_named_answer else [*question, answer]
        if edited != messages:
            row[published.name(standard)] = edited


def _read_conversation(published: PublishedRow, standard: str) -> list[dict[str, Any]]:
    """Return a column's messages if they include a question and end with an answer, or else []."""
    if not published.name(standard):
        return []
    try:
        content = published.content(standard)
    except RowError:  # the reader of the row reports this, if it needs the column
        return []
    if isinstance(content, str) or content[0]["role"] == "assistant" or content[-1]["role"] != "assistant":
        return []
    return content


def _build_question(published: PublishedRow, replaced: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return a row's prompt as messages. A plain prompt keeps the system message of the ``replaced`` ones."""
    prompt = published.content("prompt")
    if not isinstance(prompt, str):
        return prompt
    system = [message for message in replaced if message["role"] in ("system", "developer")]
    return [*system, {"role": "user", "content": prompt}]
