"""The slow tests in parts of bounded duration, of which CI takes one: ``pytest --slow-part=NUMBER``."""

import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path

__all__ = ["MAX_PART_SECONDS", "choose_part", "cut_into_parts", "read_seconds"]

MAX_PART_SECONDS = 90.0
DEFAULT_SECONDS = 10.0  # for a test that the table does not know


def read_seconds() -> dict[str, float]:
    """Seconds of one slow test, by the beginning of its id."""
    return tomllib.loads(Path(__file__).with_name("slow_seconds.toml").read_text(encoding="utf-8"))


def cut_into_parts(tests: Iterable[str], seconds: Mapping[str, float]) -> list[list[str]]:
    """Parts of neighbouring tests, which share fixtures and pools; a test longer than a part is in none.

    Args:
        tests: pytest's ids, in any order.
        seconds: as from ``read_seconds``; the longest key with which an id begins counts.
    """
    parts: list[list[str]] = [[]]
    used_seconds = 0.0
    for test in sorted(tests):
        keys = [key for key in seconds if test.startswith(key)]
        own_seconds = seconds[max(keys, key=len)] if keys else DEFAULT_SECONDS
        if own_seconds > MAX_PART_SECONDS:
            continue
        if used_seconds + own_seconds > MAX_PART_SECONDS:
            parts.append([])
            used_seconds = 0.0
        parts[-1].append(test)
        used_seconds += own_seconds
    return parts


def choose_part(tests: Iterable[str], number: int) -> list[str]:
    """The tests of a part; numbers beyond the last part begin again with the first."""
    parts = cut_into_parts(tests, read_seconds())
    return parts[number % len(parts)]
