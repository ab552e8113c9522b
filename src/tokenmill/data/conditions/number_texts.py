"""Read the numbers that a spreadsheet has saved as texts, and recognize texts that do not sort by letters.

A CSV file has a cell as the spreadsheet showed it, such as ``6%`` or ``1.446,18 €``, and does not record the
country whose notation that is. So a text counts as a number only if it has a single plausible reading.
"""

from decimal import Decimal

from tokenmill.base.deferred import lazy_pattern

_CURRENCY = r"(?:[A-Z]{0,2}[$£¥\u20a0-\u20c0]|USD|EUR|GBP|CHF)"
_AMOUNT = lazy_pattern(
    rf"(?P<before>[-+(]?\s*(?P<currency>{_CURRENCY})?\s*[-(]?)"
    r"(?P<digits>[0-9](?:[0-9.,'\s]*[0-9])?)"
    rf"\)?\s*(?P<unit>%|{_CURRENCY})?\)?"
)
_ACCOUNTING_ZERO = lazy_pattern(rf"{_CURRENCY}\s*-|-\s*{_CURRENCY}")
_WITH_POINT = lazy_pattern(r"(?:[0-9]+|[1-9][0-9]{0,2}(?:[,'\s][0-9]{3})+)(?:\.[0-9]+)?")
_WITH_COMMA = lazy_pattern(r"(?:[0-9]+|[1-9][0-9]{0,2}(?:[.\s][0-9]{3})+)(?:,[0-9]+)?")
_SEPARATOR = lazy_pattern(r"[^0-9.]")

_MONTH = r"(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{0,6}"
_NUMBER_LIKE = lazy_pattern(rf"(?:[A-Z]{{1,3}}|{_MONTH})?\W*+\d(?:[\d\WT]|{_MONTH})*+[^\W\d]{{0,4}}\W*")
"""Matches a number with a short unit, a date or a time, in any notation."""
_NEVER_SORTED = lazy_pattern(
    rf"^\D{{0,4}}\(|^\W*-|^\d\d?([./-]\d\d?[./-]\d\d|[./-]\d{{4}}$|/)|{_MONTH}|(?i:[ap]m)$"
)
"""Finds a negative number, a date that does not begin with its year, or a time of the 12-hour clock."""
_YEAR_FIRST = lazy_pattern(r"(?:19|20)\d\d(?:([-/.]?)(?:0[1-9]|1[0-2])(?:\1[0-3]\d(?:[T ]?\d\d.*)?)?)?")
"""Matches a year, possibly followed by a month, a day and a time, as in ``2024/02`` or ``20240131120000``."""
_CODE = lazy_pattern(r"[A-Z]{1,3}-?(\d+)(?:\.\d+)?")
"""Matches a code such as ``B1``, ``C50.9`` or ``ID-2000``. The group is its first number."""
_HASH = lazy_pattern(r"(?i)(?=\d*[a-f])[0-9a-f]{8,}")
_DIGITS_ONLY_HASH = lazy_pattern(r"\d{32,}")
"""Matches a hash that happens to have no letter. That is so rare that a job would stop only after hours."""
_MAX_PREFIX_CHARACTERS = 8
"""A limit of up to this length, when compared with 32 digits or more, is taken for the prefix of a hash."""
_DIGITS_TO_ZERO = str.maketrans("123456789", "0" * 9)


def parse_amount(text: str) -> Decimal | None:
    """Return the number in a text with a percent sign, a currency or separators, or None if it is unclear.

    >>> [str(parse_amount(text)) for text in ("6%", "($1,446)", "1.446,18 €", "1,446", "1.446 €")]
    ['0.06', '-1446', '1446.18', 'None', 'None']
    """
    match = _AMOUNT.fullmatch(text)
    if match is None or text.count("(") != text.count(")"):
        return Decimal(0) if _ACCOUNTING_ZERO.fullmatch(text) else None
    digits = match["digits"]
    readings = set()
    if _WITH_POINT.fullmatch(digits):
        readings.add(Decimal(_SEPARATOR.sub("", digits)))

    # The point is the decimal sign in $1,446 and in 12.345%. A bare 1.234.567 is refused, since the 1.234 in
    # the same column would be taken for a fraction.
    if "," in digits:
        prefers_point = bool(readings) and match["currency"] in ("$", "£", "¥")
    else:
        prefers_point = not match["currency"] and match["unit"] in (None, "%")
    if not prefers_point and _WITH_COMMA.fullmatch(digits):
        readings.add(Decimal(_SEPARATOR.sub("", digits.replace(".", "").replace(",", "."))))
    if len(readings) != 1:
        return None

    [number] = readings
    if "-" in match["before"] or "(" in match["before"]:
        number = -number
    return number / 100 if match["unit"] == "%" else number


def is_number_like(text: str) -> bool:
    """Return whether a text looks like a number, an amount, a date or a time."""
    return bool(_NUMBER_LIKE.fullmatch(text.strip()))


def sorts_by_letters(text: str, limit: str) -> bool:
    """Return whether two number-like texts can be ordered by their letters.

    Hashes can, since they have no other order. Codes, numbers and dates can if their digits line up, and
    the most significant ones come first. The last parts of a date or a time may be left out.

    >>> sorts_by_letters("01067", "20095"), sorts_by_letters("2024-01-31", "2024-02")
    (True, True)
    >>> sorts_by_letters("10", "3"), sorts_by_letters("31.01.2024", "01.02.2024")
    (False, False)
    """
    if _HASH.fullmatch(text) or (len(limit) <= _MAX_PREFIX_CHARACTERS and _DIGITS_ONLY_HASH.fullmatch(text)):
        return True
    if _NEVER_SORTED.search(limit):
        return False
    code = _CODE.fullmatch(text)
    limit_code = _CODE.fullmatch(limit)
    if code and limit_code and len(code[1]) == len(limit_code[1]):  # R50 and R100 may be amounts of money
        return True
    shape = text.translate(_DIGITS_TO_ZERO)
    limit_shape = limit.translate(_DIGITS_TO_ZERO)
    if shape == limit_shape or shape.startswith((f"{limit_shape}-", f"{limit_shape}:")):
        return True
    are_dates = bool(_YEAR_FIRST.fullmatch(text) and _YEAR_FIRST.fullmatch(limit))
    return are_dates and (shape.startswith(limit_shape) or limit_shape.startswith(shape))
