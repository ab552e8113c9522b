"""Reads the items for ``tokenmill map`` from its arguments, from files or from standard input.

The syntax is that of GNU parallel: ``:::`` starts a list of items, and ``::::`` is followed by files that
each hold a list.
"""

import codecs
import os
import re
import sys
from collections.abc import Callable, Sequence

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError

SEPARATORS = (":::", "::::", ":::+", "::::+")


def read_lists(
    words: Sequence[str], files: Sequence[str], *, is_null: bool, note: Callable[[str], None]
) -> list[list[str]]:
    """Return one list of items for each file and each ``:::``, in the order that GNU parallel uses.

    Without words and files, the items are read from standard input. With ``is_null``, items in files are
    separated by NUL bytes. ``note`` is called with remarks for the user.
    """
    if not words and not files:
        if not sys.stdin or sys.stdin.isatty():
            raise ConfigError("no items are given", fix="add them after the command, or use --arg-file FILE")
        files = ["-"]
    if words and words[0] not in SEPARATORS:
        words = [":::", *words]
    lists: list[list[str]] = []
    separator = "::::"  # the last separator seen; ``files`` come first, as if they followed "::::"
    for word in (*files, *words):
        if word in (":::+", "::::+"):
            fix = "write each pair on one line, and begin the command with: read a b <<< {};"
            raise ConfigError(f"linked lists ({word}) are not supported", fix=fix)
        if word in SEPARATORS:
            separator = word
            if word == ":::":
                lists.append([])
        elif separator == ":::":
            lists[-1].append(word)
        else:
            where = "standard input" if word == "-" else word
            lists.append(split_items(_read(word), where, is_null=is_null, note=note))
    if not lists or not all(lists):
        raise ConfigError(
            "a list of items is empty", fix="check the file or the program that produces the items"
        )
    return lists


def _read(url: str) -> bytes:
    return sys.stdin.buffer.read() if url == "-" else storage.read_bytes(url)


def split_items(data: bytes, where: str, *, is_null: bool, note: Callable[[str], None]) -> list[str]:
    """Split a file's content into items: its non-empty lines, or with ``is_null`` the parts between NULs.

    Bytes that are not valid UTF-8 are preserved.

    Raises:
        FormatError: a line has a NUL, which no argument can hold, or the text does not match its byte order
            mark.
    """
    if is_null:
        return os.fsdecode(data).removesuffix("\0").split("\0") if data else []
    _, encoding = storage.find_byte_order_mark(data)
    if encoding not in ("", "utf-8"):
        try:
            data = storage.decode_text(data).encode()
        except UnicodeDecodeError as error:
            raise FormatError(
                "the list of items is not valid text in the encoding of its byte order mark",
                where=where,
                got=str(error),
                fix="save it as UTF-8",
            ) from error
    if b"\0" in data:
        raise FormatError(
            "the list of items has NUL bytes",
            where=where,
            expected="one item on each line",
            fix="add --null for the output of `find -print0`; otherwise save the list as plain UTF-8 text",
        )
    # Lines end with LF or CRLF. A file without any LF is split at CR.
    lines = re.split(rb"\r*\n" if b"\n" in data else rb"\r", data)
    # Files that were joined by cat have a byte order mark each.
    lines = [line.removeprefix(codecs.BOM_UTF8) for line in lines]
    if num_empty := lines[:-1].count(b""):
        note(f"empty lines skipped in {where}: {num_empty:,}")
    if num_padded := sum(line != line.strip() for line in lines):
        note(f"lines in {where} with leading or trailing whitespace, which is kept: {num_padded:,}")
    return [os.fsdecode(line) for line in lines if line]
