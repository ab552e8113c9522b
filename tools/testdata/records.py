"""JSON lines, and the samples that are taken of a source."""

import hashlib
import json
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

Row = dict[str, Any]
Files = Iterator[tuple[str, bytes | list[bytes]]]
"""Paths below data/, each with its bytes, or with members that are compressed one by one."""
Item = TypeVar("Item")

_SAMPLES = tomllib.loads(Path(__file__).with_name("samples.toml").read_text())


def to_lines(rows: Iterable[Row]) -> list[bytes]:
    """Return rows as JSON lines, in one member."""
    return [b"".join(json.dumps(row, ensure_ascii=False).encode() + b"\n" for row in rows)]


def from_lines(data: bytes) -> list[Row]:
    """Return the rows of JSON lines."""
    return [json.loads(line) for line in data.splitlines()]


def take_sample(name: str, candidates: Sequence[Item]) -> list[Item]:
    """Return the candidates whose positions samples.toml lists, in that order."""
    return [candidates[int(position)] for position in _SAMPLES[name].split()]


def stable_hash(text: str) -> int:
    """Return a number by which to shuffle or split, the same in every process."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest())
