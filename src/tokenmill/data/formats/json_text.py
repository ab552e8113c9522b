"""A lenient JSON parser, which accepts more than RFC 8259 allows.

``jsonl`` uses it for lines that the strict parser refuses, and for files that are not one value per line. NaN
becomes null, and Infinity the string "inf", as in the rows of Parquet files. Strings may contain raw line
ends and tabs. Extra commas, a byte order mark and RFC 7464 separators are skipped. Records may be the items
of an array with any layout, or be concatenated without line ends.
"""

import codecs
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.formats.containers import Blocks

_CONSTANTS = {"NaN": None, "Infinity": "inf", "-Infinity": "-inf"}
_decode = json.JSONDecoder(strict=False, parse_constant=_CONSTANTS.get).raw_decode
_BETWEEN_VALUES = lazy_pattern("[\\s,\ufeff\x1e]*")
"""Matches white space, commas, byte order marks and RFC 7464 record separators."""
_BETWEEN_ARRAY_ITEMS = lazy_pattern("[\\s,\\[\\]\ufeff\x1e]*")
"""Matches the same characters as ``_BETWEEN_VALUES``, and also the brackets of arrays."""
_BEFORE_NEXT_RECORD = lazy_pattern(r"[\n,][^\S\n]*+(?=\{\s*[\"}])|\}[^\S\n]*+(?=\{\s*\")")
"""Matches just before what looks like the next record, where parsing resumes after an error."""
_MULTILINE_START = lazy_pattern(rb"\s*(\[|\{\s*\n)")
"""Matches the start of an array, or an opening brace at the end of a line."""
_STRING_OR_COMMA = lazy_pattern(r'("(?:[^"\\]++|\\.)*+"?)|,(?=\s*+[\]}])', re.DOTALL)
"""Matches a string, captured in group 1, or a trailing comma outside of strings."""
_FIRST_PREFIX_CHARACTERS = 256
_NEAR_END = 8
"""A parse error within this many characters of the buffer's end may be due to truncation.

It is the length of the literal ``Infinity``.
"""


def is_one_value(head: bytes) -> bool:
    """Whether ``head`` begins an array or multi-line values, rather than one value per line."""
    first_line, _, rest = head.lstrip().partition(b"\n")
    has_one_array_per_line = first_line.startswith(b"[") and rest.lstrip().startswith(b"[")
    return _MULTILINE_START.match(head) is not None and not has_one_array_per_line


def values_of(text: str) -> Iterator[tuple[int, Any]]:
    """Yield the offset and the value of each JSON value in a text of concatenated values.

    Raises:
        ValueError: the text continues with invalid JSON.
    """
    offset = _skip_match(_BETWEEN_VALUES, text, 0)
    parser = _ValueParser()
    while offset < len(text):
        value, end = parser.value_at(text, offset)
        yield offset, value
        offset = _skip_match(_BETWEEN_VALUES, text, end)


def _skip_match(pattern: re.Pattern[str], text: str, offset: int) -> int:
    """Return the offset after a match of ``pattern`` at ``offset``, or ``offset`` if there is none."""
    match = pattern.match(text, offset)
    return match.end() if match else offset


class _ValueParser:
    """Parses the JSON values of one text, and accepts trailing commas in arrays and objects."""

    def __init__(self) -> None:
        self._has_trailing_commas = False

    def value_at(self, text: str, offset: int) -> tuple[Any, int]:
        """Return the value at an offset and its end offset. Raises ValueError if it is invalid."""
        # Do not try the strict parser again after a trailing comma. Failing on every record would be slow,
        # since each error counts the lines of all the text before it.
        if not self._has_trailing_commas:
            try:
                return _decode(text, offset)
            except json.JSONDecodeError as error:
                if not text.startswith((",", "]", "}"), error.pos):  # Python 3.13 points at the comma
                    raise
            except RecursionError as error:
                raise ValueError("nested too deeply") from error
        parsed = _parse_with_commas(text, offset)
        self._has_trailing_commas = True
        return parsed


def _parse_with_commas(text: str, offset: int) -> tuple[Any, int]:
    """Parse a value that has trailing commas, and return it with its end offset.

    The commas are replaced with spaces in a prefix of the text, which grows until it holds the value.
    """
    prefix_length = _FIRST_PREFIX_CHARACTERS
    while True:
        prefix = _STRING_OR_COMMA.sub(lambda match: match[1] or " ", text[offset : offset + prefix_length])
        reaches_end = offset + prefix_length >= len(text)
        try:
            value, end = _decode(prefix)
            if reaches_end or end < prefix_length:  # otherwise a number may continue after the prefix
                return value, offset + end
        except json.JSONDecodeError as error:
            if reaches_end or not _may_be_truncated(prefix, error):
                raise json.JSONDecodeError(error.msg, text, offset + error.pos) from None
        except RecursionError as error:
            raise ValueError("nested too deeply") from error
        prefix_length *= 4


class _Window:
    """A sliding window over UTF-8 blocks.

    Attributes:
        text: the buffered text.
        base: the offset of ``text`` in the whole text.
        at_eof: whether the window reaches the end of the input.
    """

    def __init__(self, blocks: Blocks) -> None:
        self._blocks = blocks
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self.text = ""
        self.base = 0
        self.at_eof = False

    def move_to(self, offset: int) -> None:
        """Discard the text before an offset, and read until the remaining text has more than doubled.

        Doubling ensures that a long record is parsed again only a few times.
        """
        self.text = self.text[offset:]
        self.base += offset
        doubled_length = 2 * len(self.text)
        while not self.at_eof and len(self.text) <= doubled_length:
            block = next(self._blocks, b"")
            self.at_eof = block == b""
            self.text += self._decoder.decode(block or b"", final=self.at_eof)

    def skip_to_object(self) -> int:
        """Discard the buffered text and return the offset of the next brace, or of the end.

        The rest of a long broken record would otherwise count as many records.
        """
        while True:
            self.move_to(len(self.text))
            offset = self.text.find("{")
            if offset >= 0:
                return offset
            if self.at_eof:
                return len(self.text)


def values_in(
    blocks: Blocks, max_characters: int, on_fault: Callable[[str, int, str], None]
) -> Iterator[tuple[int, Any]]:
    """Yield the offset and the value of each record in a JSON array, or in multi-line values.

    Args:
        blocks: the text in UTF-8.
        max_characters: the maximum length of a record.
        on_fault: called with the reason, offset and detail for an invalid record.
    """
    window = _Window(blocks)
    offset = 0
    parser = _ValueParser()
    while True:
        # Skip to the start of the next record, reading more text if the window is used up.
        offset = _skip_match(_BETWEEN_ARRAY_ITEMS, window.text, offset)
        if offset == len(window.text):
            if window.at_eof:
                return
            window.move_to(offset)
            offset = 0
            continue

        end: int | None  # None if the record cannot be parsed
        try:
            value, end = parser.value_at(window.text, offset)
            may_continue = end == len(window.text)  # a number may have more digits
        except ValueError as error:
            may_continue = _may_be_truncated(window.text, error)
            end = None
            parse_error = str(error)

        is_too_long = len(window.text) - offset > max_characters
        if may_continue and not window.at_eof and not is_too_long:  # read more, and parse the record again
            window.move_to(offset)
            offset = 0
        elif end is not None:
            yield window.base + offset, value
            offset = end
        else:  # report the broken record, and resume at the next one
            on_fault("too_long" if is_too_long else "json", window.base + offset, parse_error)
            match = _BEFORE_NEXT_RECORD.search(window.text, offset + 1)
            offset = match.end() if match else window.skip_to_object()


def _may_be_truncated(text: str, error: ValueError) -> bool:
    """Whether a parse error may be due to truncation."""
    if not isinstance(error, json.JSONDecodeError):
        return False
    return error.msg.startswith("Unterminated string") or error.pos >= len(text) - _NEAR_END
