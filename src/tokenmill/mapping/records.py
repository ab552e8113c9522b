"""The binary records that carry a map's results through pipes and files, and the pickling of items.

A class that the user's script defines is pickled only once, together with the function. The pickles of items
and results refer to it by its digest. That keeps them small, and makes a result an instance of the caller's
own class, even when a later process reads it.
"""

import enum
import io
import json
import pickle
import re
import struct
from collections.abc import Mapping
from typing import Any, NamedTuple

import cloudpickle

_HEADER = struct.Struct("<BIQ")  # a record's kind, position and data length
_PROTOCOL = 5
_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
STDOUT_LABEL = "the command's stdout: "
"""In the details of a failed command, this text stands between its standard error and its output."""
_MAX_MESSAGE_CHARACTERS = 300
_MAX_CAUSE_CHARACTERS = 200
_LAST_WORD = re.compile(r" \S{0,100}$")


class RecordKind(enum.IntEnum):
    """The kinds of ``ItemRecord``. Only results and failures are stored in files."""

    RESULT = 0
    FAILURE = 1
    LOADED = 2
    """The child has loaded the function and the batch, so any later crash is caused by an item."""
    ENDED = 3
    """The child has ended the batch and waits for another. The data is its CPU time and peak memory."""
    SIGNALLED = 4
    """Signals arrived during the item whose record comes next. The data has one byte per signal."""


class ItemRecord(NamedTuple):
    """A message from the child process, usually about the item at ``position`` in its batch."""

    kind: int
    position: int = 0
    data: bytes = b""

    def pack(self) -> bytes:
        """Serialize the record as a header followed by its data."""
        return _HEADER.pack(self.kind, self.position, len(self.data)) + self.data


def failure_record(position: int, message: str, traceback: str = "") -> ItemRecord:
    """Return the record of a failure. It holds only text, since many exceptions cannot be unpickled."""
    texts = [text.encode(errors="backslashreplace").decode() for text in (message, traceback)]
    return ItemRecord(RecordKind.FAILURE, position, json.dumps(texts).encode())


def describe_cause(failure: ItemRecord) -> str:
    r"""Return the last line of a failure's traceback or standard error, unless its message has that line.

    >>> describe_cause(failure_record(0, "exit code 1", f"trying\nno such file\n{STDOUT_LABEL}42"))
    'no such file'
    >>> describe_cause(failure_record(0, "exit code 1", "no such file\nthe command's stdout:"))
    'no such file'
    """
    message, details = json.loads(failure.data)
    # If the output is blank, the label ends the details and has lost its space.
    lines = details.partition(STDOUT_LABEL.rstrip())[0].strip().splitlines()
    cause = " ".join(lines[-1].split()) if lines else ""
    return "" if cause in message else shorten_line(cause, _MAX_CAUSE_CHARACTERS)


def shorten_line(line: str, max_characters: int = _MAX_MESSAGE_CHARACTERS) -> str:
    """Cut a redacted line, between two words unless the last word is very long.

    A word may be a secret that only the submitting machine knows, which could not redact half of it.

    >>> shorten_line("login with hunter2-hunter2 failed", 20)
    'login with …'
    """
    if len(line) <= max_characters:
        return line
    return _LAST_WORD.sub("", line[:max_characters]) + " …"


def take_records(buffer: bytearray) -> list[ItemRecord]:
    """Remove the complete records from the start of a buffer, and return them."""
    records = []
    end = 0
    size = len(buffer)
    with memoryview(buffer) as view:
        while (start := end + _HEADER.size) <= size:
            kind, position, num_bytes = _HEADER.unpack_from(view, end)
            if start + num_bytes > size:
                break
            end = start + num_bytes
            records.append(ItemRecord(kind, position, view[start:end].tobytes()))
    del buffer[:end]
    return records


class Codec:
    """Pickles and unpickles items and results, replacing the user's own classes by their digests.

    ``definitions`` maps those digests to the classes and functions, as collected by a ``Digester``.
    """

    def __init__(self, definitions: Mapping[bytes, Any]) -> None:
        self._definitions = definitions
        self._digests = {id(value): digest for digest, value in definitions.items()}

    def dumps(self, value: object) -> bytes:
        """Return the pickle of a value."""
        if _is_plain(value):  # for a small item, creating a cloudpickler would be the largest cost
            return pickle.dumps(value, _PROTOCOL)
        file = io.BytesIO()
        pickler = _Pickler(file, _PROTOCOL)
        pickler.digests = self._digests
        pickler.dump(value)
        return file.getvalue()

    def loads(self, data: bytes) -> Any:
        """Return the value of a pickle."""
        # A pickle that does not name the function ``_definition`` refers to none of the user's classes.
        if b"_definition" not in data:
            return pickle.loads(data)  # noqa: S301 - the run is trusted
        unpickler = _Unpickler(io.BytesIO(data))
        unpickler.definitions = self._definitions
        return unpickler.load()


def _is_plain(value: Any) -> bool:
    """Return whether a value is None, a number, a string or bytes, or a flat container of those."""
    kind = type(value)
    if kind is tuple or kind is list:
        return _ATOMS.issuperset(map(type, value))
    if kind is dict:
        return _is_plain([*value, *value.values()])
    return kind in _ATOMS


def _definition(digest: bytes) -> object:
    """Placeholder that pickles call to look up a definition. ``_Unpickler`` substitutes the real lookup.

    ``persistent_id`` is not used, because it would cost a Python call for every number in a value.
    """
    raise pickle.UnpicklingError(
        "this pickle refers to a class of the script that created it; read it with tokenmill.map"
    )


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that replaces each of the user's classes and functions with a call of ``_definition``."""

    digests: Mapping[int, bytes]

    def reducer_override(self, value: object) -> Any:
        if id(value) in self.digests:
            return _definition, (self.digests[id(value)],)
        return super().reducer_override(value)


class _Unpickler(pickle.Unpickler):
    """An unpickler that resolves calls of ``_definition`` by looking the digest up in ``definitions``."""

    definitions: Mapping[bytes, Any]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self.definitions.__getitem__ if found is _definition else found
