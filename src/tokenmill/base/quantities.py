"""Parse durations and sizes as people write them for ``sbatch``.

Config fields and command-line options both accept these formats. See ``--time`` and ``--mem`` in sbatch(1).

>>> [parse_duration(text, "example") for text in ("12:00:00", "1-00:00:00", "90m", "1h30m")]
[43200.0, 86400.0, 5400.0, 5400.0]
>>> {parse_size(text, "example") for text in ("64G", "64GB", "64GiB")} == {64 * 2**30}
True
"""

import re
from typing import Literal

from tokenmill.errors import ConfigError

# The digits are bounded, so that no text overflows a float.
_DIGITS = "[0-9]{1,20}"
_NUMBER = rf"{_DIGITS}(?:\.{_DIGITS})?"
_CLOCK = rf"(?:({_DIGITS})-)?({_DIGITS}(?::{_DIGITS}){{0,2}})"  # 12:30, 12:00:00 or 1-12; groups: days, rest
_SECONDS = {"d": 86_400, "h": 3600, "min": 60, "m": 60, "s": 1}
_TERM = rf"({_NUMBER}) ?({'|'.join(_SECONDS)}) ?"  # one of the terms of 1h30m; groups: number, unit
_PREFIXES = "KMGTP"
# 64G, 64GiB, 512B or 512; groups: number, prefix, and a "B" without a prefix.
_SIZE = rf"({_NUMBER}) ?(?:([{_PREFIXES}{_PREFIXES.lower()}])(?:[iI]?[bB])?|([bB]))?"
_TIME_UNITS = {1: "seconds", 60: "minutes", 3600: "hours"}
_SIZE_UNITS = {1: "bytes", 2**20: "megabytes"}

Quantity = Literal["duration", "size"]
PATTERNS: dict[Quantity, str] = {"duration": f"^(?:{_NUMBER}|{_CLOCK}|(?:{_TERM})+)$", "size": f"^{_SIZE}$"}
"""Regular expressions for the accepted durations and sizes, for use in JSON schemas."""


def parse_duration(text: str, where: str, *, unit_seconds: int = 1) -> float:
    """Parse a duration into seconds.

    A bare number is in units of ``unit_seconds``, which is 60 for ``sbatch``. As for ``sbatch``, ``12:30`` is
    minutes and seconds, and ``1-12:30`` is days, hours and minutes.

    Raises:
        ConfigError: the text is not a duration. ``where`` names its source in the message.
    """
    word = text.strip()
    if re.fullmatch(_NUMBER, word):
        return _multiply(word, unit_seconds)
    if match := re.fullmatch(_CLOCK, word):
        days, clock = match.groups()
        numbers = [int(number) for number in clock.split(":")]
        units = (3600, 60, 1) if days or len(numbers) == 3 else (60, 1)
        seconds = sum(number * unit for number, unit in zip(numbers, units, strict=False))
        return float(_SECONDS["d"] * int(days or 0) + seconds)
    if re.fullmatch(f"(?:{_TERM})+", word):
        return sum(_multiply(number, _SECONDS[unit]) for number, unit in re.findall(_TERM, word))
    unit_name = _TIME_UNITS.get(unit_seconds, f"units of {unit_seconds} seconds")
    expected = f"a number of {unit_name}, or a time such as 12:00:00, 1-00:00:00, 90m or 2h"
    raise ConfigError("the value is not a duration", where=where, expected=expected, got=f"{text!r:.100}")


def parse_size(text: str, where: str, *, unit_bytes: int = 1) -> int:
    """Parse a size into bytes.

    A bare number is in units of ``unit_bytes``, which is 2**20 for ``sbatch``. As for ``sbatch``, every
    prefix is a power of 1024, so ``64G``, ``64GB`` and ``64GiB`` are the same.

    Raises:
        ConfigError: the text is not a size. ``where`` names its source in the message.
    """
    match = re.fullmatch(_SIZE, text.strip())
    if match is None:
        unit_name = _SIZE_UNITS.get(unit_bytes, f"units of {unit_bytes} bytes")
        expected = f"a number of {unit_name}, or a size such as 500M, 64G or 1.5T"
        raise ConfigError("the value is not a size", where=where, expected=expected, got=f"{text!r:.100}")
    number, prefix, byte_sign = match.groups()
    if prefix:
        return round(_multiply(number, 1024 ** (_PREFIXES.index(prefix.upper()) + 1)))
    return round(_multiply(number, 1 if byte_sign else unit_bytes))


def _multiply(number: str, unit: int) -> float:
    """Multiply a decimal number with one rounding, so that ``1.1h`` is exactly 3960 seconds."""
    whole, _, decimals = number.partition(".")
    return float(int(whole + decimals) * unit / 10 ** len(decimals))


def classify_field(name: str) -> Quantity | None:
    """Return whether a config field holds a duration or a size, by its name's suffix, or else None."""
    if name == "seconds" or name.endswith("_seconds"):
        return "duration"
    return "size" if name.endswith(("_bytes", "_bytes_per_node")) else None
