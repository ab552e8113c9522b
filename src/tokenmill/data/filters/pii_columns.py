"""Clean everything but a document's text, for version 5 of the block ``pii``.

    subject   Mail from ann@mail.org  ──►  Mail from email@example.com   a placeholder, as in the text
    id        ann@mail.org/7          ──►  pii-jfia…/7                   a pseudonym, to keep ids distinct

Each string or conversation of another column is judged as a row of its own, with the rules for text cells.
Most values cannot hold a match, and a quick test of their form skips them.
"""

import functools
from collections.abc import Collection
from typing import Any, cast
from urllib.parse import unquote, unquote_plus

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document
from tokenmill.data.filters import pii_keys
from tokenmill.data.filters.cell_rewriting import Judge
from tokenmill.data.formats.kept_rows import restore_values, spell_cells, store_values
from tokenmill.data.formats.text_cells import SPEAKERS, CellFinder, join_cells, replace_cells
from tokenmill.data.pseudonyms import PART, make_pseudonym, replace_all_parts
from tokenmill.data.row_layout import RowLayout
from tokenmill.data.row_text import RowText
from tokenmill.data.text.json_text import make_keys_unique
from tokenmill.run_folder.masking import Mask

_MAY_MATCH = lazy_pattern(r"[@＠﹫%\\]|&#|&commat;|\d\D{0,4}\d\D{0,4}\d|:[0-9A-Fa-f]*:")
_URL = lazy_pattern(r"(?:[A-Za-z][\w+.-]*://|www\.|tel:)\S+")
_NAME_KEY = lazy_pattern(r"(?i:(?:.*[\W_])?(?:id|url|uri)s?)|duplicate_of|.*[a-z]I[dD]s?")
"""Matches the keys whose values name something, such as ``customer_id``, and so must stay distinct."""
_WITH_ENTITY = lazy_pattern(r"(?<![^/?&#=])[^/?&#=]++&(?:#[xX]?\d+|commat);[^/?&#=]+")
"""Matches two parts of a name with an HTML entity between them, as in ``ann&#64;mail.org``."""
_CODE = lazy_pattern(r"\w[\w.-]*")
_PLAIN_NUMBER = lazy_pattern(r"-?[1-9]\d*(?:\.\d+)?")
_MAX_CACHED_CHARACTERS = 200
"""The test of a value up to this length is cached, since many documents share a date or a file name."""


class ColumnCleaner:
    """Replaces the personal data in the other columns, the id and the URL of one document at a time.

    Args:
        judge_text: replaces the personal data in a document's text.
        judge_row: does the same for a text that was joined from cells.
        skipped_columns: the columns that stay as they are. ``id`` and ``url`` also mean those fields.

    Attributes:
        changed_columns: the names of the columns that ``clean`` has changed in the last document.
    """

    def __init__(self, judge_text: Judge, judge_row: Judge, skipped_columns: Collection[str]) -> None:
        self._judge_text = judge_text
        self._judge_row = judge_row
        self._skipped_columns = skipped_columns
        self.changed_columns: list[str] = []
        self._document = Document("", "")  # the current document, whose language and URL the rules need
        self._reason: str | None = None
        self._done_texts: set[str] = set()  # the row's text cells of several lines, which may be source code

    def clean(self, document: Document) -> str | None:
        """Clean a document whose text is done, and return a reason to drop it or None."""
        self._document = document
        self._reason = None
        self._done_texts = set()
        self.changed_columns = []
        layout = document.row_layout
        other_metadata = document.metadata
        if layout is not None:
            row, other_metadata = restore_values(document, layout)
            self._clean_row(row, layout)
        if changes := self._find_changes(other_metadata):
            document.metadata = document.metadata | changes  # copies of the document may share the old one
        self._clean_names()
        return self._reason

    def _clean_row(self, row: dict[str, Any], layout: RowLayout) -> None:
        """Clean the user's columns, except those that are the document's text, id or URL."""
        document = self._document
        fields = {name for name, place in layout.places if place in ("text", "id", "integer_id", "url")}
        values = spell_cells({name: row[name] for name in row if name not in fields}, layout)
        if isinstance(row.get("metadata"), dict):  # its keys are stored one by one
            values["metadata"] = row["metadata"]
        # A text column is done, apart from its attachments, unless the text is only a part, as `page.body`.
        text_columns = {name: values.pop(name) for name in layout.text_from if name in values}
        if len(text_columns) < len(layout.text_from):
            self._done_texts = {cell.text for cell in RowText(document).joined_cells if "\n" in cell.text}
        changes = self._find_changes(values)
        for name, value in text_columns.items():
            cleaned = value if name in self._skipped_columns else self._clean_attachments(value)
            if cleaned is not value:
                changes[name] = cleaned
        if not changes:
            return
        retyped = {name for name in changes if _outline(changes[name]) != _outline(row[name])}
        store_values(document, changes, retyped)
        if layout.text_from:
            document.text = RowText(document).text

    def _find_changes(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return the new value of each column that holds personal data."""
        changes = {}
        for name, value in values.items():
            cleaned = value if name in self._skipped_columns else self._clean(str(name), value)
            if cleaned is not value:
                changes[name] = cleaned
                self.changed_columns.append(str(name))
        return changes

    def _clean_names(self) -> None:
        """Give pseudonyms to the personal data in the document's id and URL."""
        document = self._document
        places = document.row_layout.places if document.row_layout else ()
        column_by_field = {place.removeprefix("integer_"): name for name, place in places}
        for field in ("id", "url"):
            column = column_by_field.get(field, field)
            if field in self._skipped_columns or column in self._skipped_columns:
                continue
            name = getattr(document, field)
            # The label "id" would rule out a telephone number.
            cleaned = self._clean_name(column if pii_keys.may_name_number(column) else "", name)
            if cleaned is name:
                continue
            setattr(document, field, cleaned)
            self.changed_columns.append(column)
            if field in column_by_field:  # the row must forget the cell's original spelling
                store_values(document, {column: cleaned}, [column] if name.isdecimal() else [])

    def _clean(self, key: str, value: Any) -> Any:
        """Return a cleaned copy of a JSON value, or the value itself if it has no personal data."""
        if isinstance(value, str):
            return self._clean_string(key, value)
        if isinstance(value, dict):
            return self._clean_object(value)
        if isinstance(value, list | tuple):
            if any(isinstance(item, dict) and not item.keys().isdisjoint(SPEAKERS) for item in value):
                return self._clean_conversation(key, value)
            items = [self._clean(key, item) for item in value]
            return items if any(new is not old for new, old in zip(items, value, strict=True)) else value
        # pandas stores a column of telephone numbers as floats if a cell is empty.
        is_whole = type(value) is int or (type(value) is float and value.is_integer())
        if is_whole and pii_keys.may_name_number(key):
            digits = str(int(value))
            cleaned = self._clean_string(key, digits)
            return value if cleaned is digits else cleaned
        return value

    def _clean_object(self, value: dict[Any, Any]) -> dict[Any, Any]:
        items = {key: self._clean(str(key), item) for key, item in value.items()}
        new_keys = {key: self._clean_string("", key) if isinstance(key, str) else key for key in value}
        if all(items[key] is value[key] and new_keys[key] is key for key in value):
            return value
        return {new_key: items[key] for key, new_key in make_keys_unique(new_keys).items()}

    def _clean_conversation(self, key: str, messages: Any) -> Any:
        """Clean a list of messages as a whole, since the cue for a number may be in the message before it."""
        if not _may_hold_match(key, str(messages)):
            return messages
        return self._clean_attachments(self._judge_as_row(key, messages))

    def _clean_attachments(self, value: Any) -> Any:
        """Give pseudonyms to the personal data in the URLs of a conversation's media."""
        edits = {}
        for cell in CellFinder({"column": value}, ["column"]).cells:
            if cell.kind == "attachment" and isinstance(cell.value, str) and _URL.fullmatch(cell.value):
                cleaned = self._clean_name("", cell.value)
                if cleaned is not cell.value:
                    edits[cell.address[1:]] = cleaned
        return replace_cells(value, edits) if edits else value

    def _clean_string(self, key: str, text: str) -> str:
        if not _MAY_MATCH.search(text) or text in self._done_texts:
            return text
        if pii_keys.names_code(key) and _CODE.fullmatch(text):
            return self._clean_name("id", text)
        if _PLAIN_NUMBER.fullmatch(text):
            return self._clean_plain_number(key, text)
        if _URL.fullmatch(text) or _NAME_KEY.fullmatch(key):
            return self._clean_name(key, text)
        if not _may_hold_match(key, text):
            return text
        return cast("str", self._clean_attachments(self._judge_as_row(key, text)))

    def _clean_plain_number(self, key: str, text: str) -> str:
        if not pii_keys.may_name_number(key):
            return text
        digits = text.removesuffix(".0")
        cleaned: str = self._judge_as_row(key, digits)
        return text if cleaned is digits else cleaned

    def _judge_as_row(self, key: str, value: Any) -> Any:
        """Apply the rules for text cells to one value. It is returned itself if nothing has changed."""
        column = "value" if key in ("", "language") else key
        row = self._wrap(join_cells(CellFinder({column: value}, [column]).cells))
        row.metadata[column] = value
        row.row_layout = RowLayout(columns=(column,), text_from=(column,), has_text_cells=True)
        self._reason = self._reason or self._judge_row(row)
        cleaned = row.metadata[column]
        return value if cleaned == value else cleaned

    def _clean_name(self, key: str, name: str) -> str:
        """Give a pseudonym to each part of an id or a URL that holds personal data."""
        if not _MAY_MATCH.search(name) or not _may_hold_match(key, name):
            return name
        for match in _WITH_ENTITY.finditer(name):
            if self._is_personal("", match[0]):
                name = name.replace(match[0], replace_all_parts(match[0]))
        pieces = []
        copied_until = 0
        for part in PART.finditer(name):
            if self._is_personal(key, part[0]):
                pieces += [name[copied_until : part.start()], make_pseudonym(part[0])]
                copied_until = part.end()
            key = part[0]  # as in phone=4157362996
        if pieces:
            return "".join([*pieces, name[copied_until:]])
        # A telephone number may have a slash in it.
        if "/" in name and "://" not in name and self._is_personal("", name):
            return replace_all_parts(name)
        return name

    def _is_personal(self, key: str, part: str) -> bool:
        """Return whether the rules match in a part of an id or a URL, which may be percent-encoded."""
        if not _MAY_MATCH.search(part) or (part.isdecimal() and not pii_keys.may_name_number(key)):
            return False
        for reading in dict.fromkeys((unquote(unquote(part)), unquote_plus(part))):
            label = pii_keys.frame_with_cue(key, reading)[0] if key.isidentifier() else ""
            # Without its backticks, the part cannot count as code.
            text = label + reading.replace("`", " ")
            document = self._wrap(text)
            if self._judge_text(document) or document.text != text:
                return True
        return False

    def _wrap(self, text: str) -> Document:
        """Return a document with a text, and with the language and the URL of the current document."""
        document = self._document
        return Document(document.id, text, document.url, {"language": document.metadata.get("language")})


def _may_hold_match(key: str, text: str) -> bool:
    """Return False if the form of a text rules out a match. This is much quicker than the rules."""
    if "@" in text or pii_keys.may_name_number(key):
        return True
    return _is_masked(text) if len(text) > _MAX_CACHED_CHARACTERS else _is_masked_cached(text)


def _is_masked(text: str) -> bool:
    return Mask().text(text) != text


_is_masked_cached = functools.lru_cache(maxsize=256)(_is_masked)


def _outline(value: Any) -> Any:
    """Return the keys and the types within a JSON value. A column's declared type depends on these alone."""
    if isinstance(value, dict):
        return {key: _outline(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_outline(item) for item in value]
    return type(value)
