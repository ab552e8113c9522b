"""JSON lines, and the samples that are taken of a source."""

import hashlib
import json
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from tokenmill.errors import InputError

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
    positions = [int(position) for position in _SAMPLES[name].split()]
    if max(positions) >= len(candidates):
        raise InputError(
            f"the sample {name} has too few candidates",
            where="tools/testdata/samples.toml",
            expected=f"at least {max(positions) + 1}",
            got=str(len(candidates)),
            fix="run git fetch --unshallow in a shallow copy, or enter a new sample for a new commit",
        )
    return [candidates[position] for position in positions]


def stable_hash(text: str) -> int:
    """Return a number by which to shuffle or split, the same in every process."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest())
