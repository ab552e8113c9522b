"""Format numbers, sizes, durations and prices for people, in reports and on the terminal.

>>> si(1234567), size(2_500_000), duration(75), duration(0.25)
('1.23 M', '2.50 MB', '1 min 15 s', '0.25 s')
>>> price(1234.5), price(0.0259), price(1e-5), hours(0.0617), hours(8.9e-5), rate(35.912), rate(0.5)
('1,234.50', '0.03', '< 0.01', '0.0617', '< 0.001', '35.9/s', '30.0/min')
"""

import math
import re
import time

_PREFIXES = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Matches characters that control a terminal or the text direction, except tabs and newlines."""


def si(value: float) -> str:
    """Format a number with an SI prefix and three significant digits, such as ``1.23 M``.

    A number below 1,000 has no prefix, and up to four significant digits.
    """
    for factor, prefix in _PREFIXES:
        if abs(value) >= factor:
            return f"{_three_digits(value / factor)} {prefix}"
    return str(value) if isinstance(value, int) else f"{value:.4g}"


def size(num_bytes: float) -> str:
    """Format a number of bytes with a decimal prefix, such as ``2.50 MB``."""
    text = si(round(num_bytes))
    return f"{text}B" if text[-1].isalpha() else f"{text} B"


def duration(seconds: float) -> str:
    """Format a duration in its one or two largest units, such as ``1 min 15 s``."""
    if seconds < 10:
        return f"{seconds:.2f} s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60} s"
    return f"{whole // 3600} h {whole % 3600 // 60} min"


def rough_duration(seconds: float) -> str:
    """Format an estimated duration, without more precision than an estimate has.

    >>> rough_duration(0.3), rough_duration(75.2), rough_duration(1234)
    ('1 s', '1 min 15 s', '21 min')
    """
    if seconds < 10:
        return f"{math.ceil(seconds)} s"
    if 600 <= seconds < 3570:  # from 10 minutes to what would be rounded to 60
        return f"{round(seconds / 60)} min"
    return duration(seconds)


def about(amount: str) -> str:
    """Mark a formatted amount as an estimate.

    >>> about("2.5"), about("< 0.01")
    ('about 2.5', 'less than 0.01')
    """
    return amount.replace("<", "less than") if amount.startswith("<") else f"about {amount}"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, adding an "s" unless the count is 1.

    >>> counted(1, "file"), counted(1200, "file")
    ('1 file', '1,200 files')
    """
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def percent(part: float, whole: float) -> str:
    """Format ``part / whole`` in whole percent, or as a dash if ``whole`` is 0."""
    return f"{100 * part / whole:.0f} %" if whole else "–"


def with_error(value: float, error: float) -> str:
    """Format a value ± its error, both rounded to the error's second significant digit.

    >>> with_error(792.9648, 101.228), with_error(0.51234, 0.0354), with_error(1.0, 0.0)
    ('790 ± 100', '0.512 ± 0.035', '1 ± 0')
    """
    if not (0 < error < math.inf and math.isfinite(value)):
        return f"{value:.4g} ± {error:g}"
    digits = 1 - math.floor(math.log10(float(f"{error:.2g}")))
    return " ± ".join(f"{round(number, digits):.{max(0, digits)}f}" for number in (value, error))


def price(value: float) -> str:
    """Format an amount of money with two decimals."""
    return "< 0.01" if 0 < value < 0.01 else f"{value:,.2f}"


def hours(value: float) -> str:
    """Format core-hours or GPU-hours with three significant digits, or as a whole number from 1,000 on."""
    if 0 < value < 0.001:
        return "< 0.001"
    return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"


def rate(per_second: float) -> str:
    """Format a rate per second, or per minute if it is below one per second."""
    if per_second >= 1000:
        return f"{si(per_second)}/s"
    return f"{_three_digits(per_second)}/s" if per_second >= 1 else f"{_three_digits(60 * per_second)}/min"


def moment(seconds: float) -> str:
    """Format a Unix time as a UTC date and time, or return "" for 0."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds)) if seconds else ""


def printable(text: str) -> str:
    r"""Remove control characters, so that a terminal shows escape sequences instead of obeying them.

    >>> printable("a\x1b[31m red\x07 [b]\n")
    'a[31m red [b]\n'
    """
    return _CONTROL.sub("", text)


def escape_controls(text: str) -> str:
    """Replace the control characters in JSON text with escapes, which leaves its value unchanged."""
    return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def _three_digits(value: float) -> str:
    """Format a number below 1,000 with about three significant digits."""
    if abs(value) < 10:
        digits = 2
    elif abs(value) < 100:
        digits = 1
    else:
        digits = 0
    return f"{value:.{digits}f}"
