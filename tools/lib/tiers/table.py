"""The entries of ``programs.toml``, and their division into parts."""

import itertools
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

PART_SECONDS = 60
MAX_ROTATED_SECONDS = 120
"""A longer program runs only with --all, or by name."""
PARSE_SECONDS = 2
SHORT_SECONDS = 10


@dataclass(frozen=True, kw_only=True)
class Entry:
    """A program with small arguments; the head of ``programs.toml`` explains the fields."""

    name: str
    seconds: float
    arguments: str = ""
    needs: Sequence[str] = ()
    timed: str = ""
    elsewhere: str = ""
    is_modelled: bool = False
    has_rows: bool = True
    has_own_cache: bool = False
    on_trial: bool = False

    @property
    def all_needs(self) -> list[str]:
        """Its needs, with those that its arguments show."""
        return [*self.needs, *(name for name in ("data", "peers") if f"{{{name}}}" in self.arguments)]

    @property
    def is_long(self) -> bool:
        """Whether it is too long for a part."""
        return self.seconds > MAX_ROTATED_SECONDS

    @property
    def always_decides(self) -> bool:
        """Whether it runs in a part on any machine, and can fail it."""
        return not (self.on_trial or self.elsewhere or self.is_long or self.all_needs)

    @property
    def part_seconds(self) -> float:
        """Its time in a part in CI, which has no peers."""
        is_skipped = self.elsewhere or self.is_long or "peers" in self.all_needs
        return PARSE_SECONDS if is_skipped else self.seconds


def read_entries() -> list[Entry]:
    """Return the table."""
    table = tomllib.loads(Path(__file__).with_name("programs.toml").read_text(encoding="utf-8"))
    return [Entry(name=name, **fields) for name, fields in table.items()]


def divide(entries: Sequence[Entry]) -> list[list[Entry]]:
    """Return parts of like length. They depend on the table alone, so a number means the same everywhere."""
    total = sum(min(entry.part_seconds, PART_SECONDS) for entry in entries)
    parts: list[list[Entry]] = [[] for _ in range(max(1, round(total / PART_SECONDS)))]
    for entry in sorted(entries, key=lambda entry: -entry.part_seconds):
        min(parts, key=lambda part: sum(each.part_seconds for each in part)).append(entry)
    # A part that could not fail repeats a short program of another part.
    short = [entry for entry in entries if entry.always_decides and entry.seconds <= SHORT_SECONDS]
    undecided = [part for part in parts if not any(entry.always_decides for entry in part)]
    for part, entry in zip(undecided, itertools.cycle(short)):
        part.append(entry)
    return parts
