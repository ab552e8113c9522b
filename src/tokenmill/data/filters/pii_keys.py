"""Decide whether a value's key is a cue for a telephone number or a card, for the block ``pii``.

A *cue* is a word that shows what a number is, and a key is a column name or a JSON key. Only the key's last
word counts: ``home_phone`` holds a telephone number, but ``phone_sales`` holds an amount. Words that only say
which number is meant, such as ``primary``, may follow the cue.

A cue counts anywhere in the key if the value is hardly anything else: a card's number has a check digit, and
few amounts have the form of a whole telephone number.
"""

import functools
import re
from collections.abc import Sequence

from tokenmill.data.filters.pii_phones import mentions_telephone
from tokenmill.data.filters.pii_rules import Span, is_of_large_issuer, mentions_card, passes_luhn

_WORD_GAP = re.compile(r"[_.: -]+|(?<=[a-z])(?=[A-Z])")
_SUFFIX = re.compile(
    r"(?:numbers?|num|no|nr|home|work|office|business|personal|private|primary|secondary|main|alt)?\d*",
    re.I,
)
"""Words that may follow a cue, as in ``phone_number_home``."""
_KEY_BEFORE = re.compile(r'"(\w[\w.: -]{0,80})": ?"?\Z')
_MAX_KEY_DISTANCE = 88
_WHOLE_PHONE = re.compile(r"0\d{8,12}|[2-9]\d{9}")
"""Matches a national number in plain digits. A Unix time, which begins with 1, does not match."""
_NUMBER_KEY = re.compile(r"\b(?:[ck]onta[ck]t|mobile?|cc|ccn|pan|payment)\b", re.I)
"""Matches further names of columns that may hold a telephone number or a card."""
_CODE_KEY = re.compile(
    r"(?:\b(?:sku|ref|isbn|ean|upc|gtin|asin|mpn|serial|invoice|order|tracking)| reference)"
    r"(?: (?:number|num|no|nr|code))?\Z",
    re.I,
)
_JOINED_LABEL = re.compile(
    r"(?:(?:(?:(?<![a-z])|(?-i:(?<=[a-z])(?=[A-Z])))(?:tel|fax|mobile?)|phone|telefon)"
    r"(?:_?(?:number|no))?(?P<equals>=)"
    r"|(?<![a-z])(?:tel|(?:tele)?(?:phone|fon)|fax|mobile?|(?P<card>card))[-_])(?=\(?\Z)",
    re.I,
)
"""Matches a label that touches the number after it, as in ``phone=``, ``Phone-`` and ``card_``."""
_MAX_LABEL_LENGTH = 20
_END_OF_NAME = re.compile(r"[A-Za-z_]")
_FALSE_LABEL = re.compile(
    r"(?:(?:(?<![a-z])i|smart|head|ear|micro)phone=\(?(?!0|\d{10})\d+"
    r"|mobile=20[0-3]\d(?:0[1-9]|1[0-2])[0-3]\d"
    r"|/(?:[a-z\d]+-){2,}(?:phone|mobile)-(?:20[0-3]\d(?:0[1-9]|1[0-2])|1[5-9])\d+)\Z",
    re.I,
)
"""Matches a device with its code, ``mobile=`` with a date, and an article's address with a date or time."""
_MAX_SLUG_LENGTH = 120
_GROUPED_PHONE = re.compile(r"(?=\d{1,5}\D)(?:\d\D{0,2}){9,}")


@functools.lru_cache(maxsize=1024)
def may_name_number(key: str) -> bool:
    """Return whether plain digits under a key may be a telephone number or a card, and not an amount.

    >>> may_name_number("homePhone"), may_name_number("views")
    (True, False)
    """
    words = _WORD_GAP.sub(" ", key)
    return _has_cue(words) or bool(_NUMBER_KEY.search(words))


@functools.lru_cache(maxsize=1024)
def names_code(key: str) -> bool:
    """Return whether a key names the code of a product, an order or the like.

    >>> names_code("payment_ref"), names_code("orderNumber"), names_code("card_ref")
    (True, True, False)
    """
    words = _WORD_GAP.sub(" ", key)
    return bool(_CODE_KEY.search(words)) and not _has_cue(words)


def frame_with_cue(key: str, value: str) -> tuple[str, str]:
    """Return the prefix and the suffix that show a column name or JSON key as a label before its value.

    Words such as "phone" or "card" are left out of the label if they come before the key's last word.

    >>> frame_with_cue("home_phoneNumber", "1"), frame_with_cue("mobile_app_downloads", "1")
    (('home phone Number: ', ''), ('app downloads: ', ''))
    """
    words = [word for word in _WORD_GAP.split(key) if not word.isdigit()]
    if mentions_card(" ".join(words)) and is_of_large_issuer(value) and passes_luhn(value):
        return "card: ", ""
    if "phone" in map(str.lower, words) and _WHOLE_PHONE.fullmatch(value):
        return "phone: ", ""
    last = len(words) - 1
    while last > 0 and _SUFFIX.fullmatch(words[last]):
        last -= 1
    earlier = [word for word in words[:last] if not _has_cue(word)]
    return " ".join([*earlier, *words[last:]]) + ": ", ""


def follows_false_cue(text: str, start: int) -> bool:
    """Return whether the JSON value at ``start`` has a key that only seems to name a phone or a card.

    That is the case if a word such as "phone" or "card" only comes before the key's last word.

    >>> follows_false_cue('{"phone_sales": 12000000}', 16)
    True
    """
    match = _KEY_BEFORE.search(text, max(0, start - _MAX_KEY_DISTANCE), start)
    if match is None:
        return False
    label, _ = frame_with_cue(match[1], "")
    return _has_cue(match[1]) and not _has_cue(label)


def detach_labels(text: str, runs: Sequence[Span]) -> str:
    """Return a text of the same length, with a plain label in place of each that touches a run of digits.

    The rules would take such digits for a part of an identifier. After a hyphen or an underscore, a telephone
    number must be whole, since the address of an article often ends in its id.

    >>> detach_labels("phone=7362996 best-phone-7362996", [(6, 13), (25, 32)])
    '  tel:7362996 best-phone-7362996'
    """
    pieces = []
    copied_until = 0
    for start, end in runs:
        if not text.endswith(("=", "-", "_", "("), 0, start):
            continue
        label = _JOINED_LABEL.search(text, max(0, start - _MAX_LABEL_LENGTH), start)
        if label is None or _FALSE_LABEL.search(text, max(0, start - _MAX_SLUG_LENGTH), end):
            continue
        digits = text[start:end]
        is_whole_phone = _WHOLE_PHONE.fullmatch(digits) or _GROUPED_PHONE.match(digits)
        if label["equals"] or label["card"] or is_whole_phone:
            plain_label = "card:" if label["card"] else "tel:"
            # The label must be a word of its own, so a space replaces the "_" of "home_fax".
            first = label.start()
            if first and _END_OF_NAME.match(text, first - 1):
                first -= 1
            pieces += [text[copied_until:first], plain_label.rjust(label.end() - first)]
            copied_until = label.end()
    return "".join([*pieces, text[copied_until:]])


def _has_cue(text: str) -> bool:
    return mentions_telephone(text) or mentions_card(text)
