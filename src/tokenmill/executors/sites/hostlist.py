"""SLURM's compact lists of node names; see "hostlist" in scontrol(1)."""

import itertools
import re

from tokenmill.errors import ConfigError

MAX_RANGE = 65_536
"""Largest range of numbers in a list, as in SLURM itself."""


def expand_hostlist(text: str) -> list[str]:
    """Expand a SLURM host list into node names, as ``scontrol show hostnames`` does.

    >>> expand_hostlist("gpu[08-10,12],login,rack[1-2]-n[1]")
    ['gpu08', 'gpu09', 'gpu10', 'gpu12', 'login', 'rack1-n1', 'rack2-n1']

    Raises:
        ConfigError: a range is malformed.
    """
    names: list[str] = []
    # Split at commas and spaces, except inside brackets.
    for item in re.findall(r"(?:\[[^\]]*\]|[^,\s])+", text):
        parts = re.split(r"\[([^\]]*)\]", item)  # ranges are at the odd places
        choices = [_expand_ranges(part, text) if index % 2 else [part] for index, part in enumerate(parts)]
        names += ["".join(choice) for choice in itertools.product(*choices)]
    return names


def _expand_ranges(ranges: str, text: str) -> list[str]:
    """Expand ranges such as ``08-10,12`` into numbers, keeping leading zeros. ``text`` is for errors."""
    numbers: list[str] = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        last = last or first
        if not (first.isdecimal() and last.isdecimal() and 0 <= int(last) - int(first) < MAX_RANGE):
            raise ConfigError(
                "this is not a valid node list", expected="names such as gpu[01-04,07],gpu12", got=text
            )
        numbers += [str(number).zfill(len(first)) for number in range(int(first), int(last) + 1)]
    return numbers
