"""Detect the columns without which a fine-tuning would learn something else than its rows say.

Most unread columns are metadata, such as ids. The exceptions are a part of the question, such as ``context``,
and a label that marks bad answers. ``preparing.encoding`` passes each row that it has encoded to this module.
"""

import contextlib
import json
import re
from collections.abc import Collection, Iterator
from typing import Any

from tokenmill.errors import InputError
from tokenmill.tokens.chat.row_formats import PublishedRow, Row, RowError

ONLY_COLUMNS_OPTION = "--set 'jobs.JOB.config.only_columns=[NAME,NAME]'"
_TEXT_COLUMNS = ("input", "context", "choices", "options")
_MEDIA_COLUMNS = ("image", "images", "audio", "audios", "video", "videos")
_MEDIA_FILE = re.compile(
    r"^(https?://|data:)|\.(jpe?g|png|gif|webp|bmp|tiff?|wav|mp[34]|flac|ogg|m4a|webm|avi|mov)$"
)
_MAX_NAME_CHARACTERS = 255
"""A longer text in a media column is encoded content, and no name."""
_READ_COLUMNS = ("system", "history", "messages", "prompt", "chosen", "completion")
"""The standard columns that may repeat a part of the question."""


def check_question_is_whole(row: Row, unread: Collection[str]) -> None:
    """Raise RowError if one of the ``unread`` columns has a part of the question that the prompt lacks.

    >>> check_question_is_whole({"prompt": "Red or blue?", "choices": ["red", "blue"]}, ["choices"])
    """
    source = PublishedRow(row)
    for name in unread:
        if name.lower() not in _TEXT_COLUMNS and not _holds_media(name, row[name]):
            continue
        read_text = " ".join(_list_texts([source.peek(column) for column in _READ_COLUMNS]))
        if any(text not in read_text for text in _list_texts(row[name])):
            raise RowError(
                "partial_question", f"the prompt lacks the column {name}, so the model would never see it"
            )


def list_media_columns(row: Row) -> list[str]:
    """Return the columns that hold images, audio or video."""
    return [name for name, value in row.items() if _holds_media(name, value)]


def _holds_media(name: str, value: Any) -> bool:
    """Return whether a cell holds media or its address, unlike a container image's name.

    >>> _holds_media("image", "cats/1.JPG"), _holds_media("image", "python:3.11")
    (True, False)
    """
    if name.lower() not in _MEDIA_COLUMNS:
        return False
    if not isinstance(value, str):
        return isinstance(value, list | dict | bytes)
    return any(len(text) > _MAX_NAME_CHARACTERS or _MEDIA_FILE.search(text) for text in _list_texts(value))


def _list_texts(value: Any) -> Iterator[str]:
    """Yield the texts within a value, in lower case and with single spaces. The value may be JSON text."""
    if isinstance(value, str) and value.startswith(("[", "{")):
        with contextlib.suppress(ValueError, RecursionError):
            value = json.loads(value)
    if isinstance(value, dict):
        value = [item for key, item in value.items() if key not in ("role", "from")]
    if isinstance(value, list):
        for item in value:
            yield from _list_texts(item)
    elif value is not None:
        yield " ".join(str(value).lower().split())


class UnreadLabels:
    """Collects the labels of the rows that SFT learns, since 0 and 1 may mean bad and good, as in KTO."""

    def __init__(self) -> None:
        self._first_zero = ""  # the location of the first row with the label 0
        self._has_other_classes = False

    def add(self, row: Row, location: str) -> None:
        """Record the label of a row whose answer is learned."""
        source = PublishedRow(row)
        label = str(source.peek("label")).strip()
        if source.peek("label") in (None, "") or source.name("chosen"):
            return
        if label == str(source.peek("completion")).strip():  # the label is the answer
            return
        if label in ("0", "0.0"):
            self._first_zero = self._first_zero or location
        elif label not in ("1", "1.0"):
            self._has_other_classes = True

    def check(self) -> None:
        """Raise InputError if all labels are 0 or 1, and an answer with the label 0 would be learned."""
        if self._first_zero and not self._has_other_classes:
            raise InputError(
                "the rows' labels are 0 and 1, so the model may learn answers that are marked as bad",
                where=self._first_zero,
                fix="to drop the rows with the label 0: --set jobs.JOB.config.columns.label=label; if the "
                f"label is a class, list the other columns: {ONLY_COLUMNS_OPTION}",
            )
