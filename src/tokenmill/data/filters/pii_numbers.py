"""Find IBANs and the payment cards of all issuers, for version 4 of the block ``pii``.

``find_digit_runs`` scans a text once for runs of digits. The rules here and the rules for telephone numbers
then look only at these runs.
"""

import re
from collections.abc import Iterator, Sequence

import numpy as np

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.filters.pii_rules import Span, is_card_in_context, is_of_large_issuer, passes_luhn

DIGITS = "0123456789０１２３４５６７８９٠١٢٣٤٥٦٧٨٩۰۱۲۳۴۵۶۷۸۹"
_SEPARATORS = " \xa0\u2009\u202f()（）./\u2010\u2011\u2012\u2013\u2212－-"
# Maps every digit to "0" and every separator to "-", so that one simple pattern finds the runs.
_CLASSES = np.zeros(1 << 16, np.uint8)
_CLASSES[list(map(ord, DIGITS))] = ord("0")
_CLASSES[list(map(ord, _SEPARATORS))] = ord("-")
_RUN = lazy_pattern(rb"0(?:-{0,4}+0){4,}+")

# Lengths by country: the IBAN registry of ISO 13616, release 101 (swift.com). After the check digits, the
# countries of the first list have only digits.
_NUMERIC_IBANS = """
AE23 AT20 BA20 BE16 BI27 CR22 CZ24 DE22 DJ27 DK18 EE20 EG29 ES24 FI18 FO18 GL18 HR21 HU28 IL23 IS26 LT20
LY25 ME22 MN20 MR27 NO15 PL28 PT25 RS22 SD18 SE24 SI19 SK24 SO23 ST25 TL23 TN24 VA22 XK20
"""
_OTHER_IBANS = """
AD24 AL28 AZ28 BG22 BH22 BR29 BY28 CH21 CY28 DO28 FK18 FR27 GB22 GE22 GI23 GR27 GT28 HN28 IE22 IQ23 IT27
JO30 KW30 KZ20 LB28 LC32 LI21 LU20 LV21 MC27 MD24 MK19 MT31 MU30 NI28 NL18 OM23 PK24 PS29 QA29 RO24 RU33
SA24 SC31 SM27 SV28 TR26 UA29 VG24 YE30
"""
_MAX_IBAN_CHARACTERS = 44
"""Length of the longest IBAN, including its spaces."""
_MIN_IBAN_DIGITS = 10
_IBAN_GAP = "[ \xa0\u2009\u202f-]?"
_IBAN_HEAD = lazy_pattern(r"(?:(?<![0-9A-Za-z])|(?<=IBAN))([A-Za-z]{2}) ?[0-9]{2}")
_IBAN_BODIES = {
    entry[:2]: rf"(?:{_IBAN_GAP}[{characters}]){{{int(entry[2:]) - 4}}}(?![0-9A-Za-z])"
    for entries, characters in ((_NUMERIC_IBANS, "0-9"), (_OTHER_IBANS, "0-9A-Za-z"))
    for entry in entries.split()
}
"""For each country code, the pattern of its IBANs after the check digits."""

_CARD = lazy_pattern(
    r"[1-9][0-9]{3}(?<![0-9A-Za-z_/+]....)(?<![0-9][.-]....)"
    r"(?:(?<![0-9],....)|(?=[0-9]{8,15},\w))"  # not after a decimal comma, but in a row of CSV
    r"(?:[0-9]{8,15}|([ \xa0-])(?:[0-9]{6}\1[0-9]{4,5}"
    r"|[0-9]{4}\1[0-9]{4}(?:\1[0-9]{4}(?P<last>\1[0-9]{3})?|\1[0-9]{1,3}|[0-9])?))"
    r"(?![0-9A-Za-z_]|[.-][0-9A-Za-z])"
)
_MIN_CARD_DIGITS = 12
_SMALL_ISSUERS = lazy_pattern(r"(?:5[06-8]\d\d|6\d{3}|35\d\d|8[12]\d\d|8600|9792|9860|2205)\d{12}")
"""Matches the cards of smaller issuers.

These are Maestro, Elo, Dankort, Verve, RuPay, Hipercard, JCB, UnionPay, UzCard, Troy, Humo and BORICA.
"""
_CARD_LABEL = lazy_pattern(
    r"(?:(?<![a-z])(?:(?:credit|debit|master)?card|cc|visa|amex|maestro|diners|jcb|unionpay|uatp|rupay|carte"
    r"|carta|cartão|tarjeta|kart[aoyı]|карт[аеуы])(?![a-z])|karte|卡|カード|카드)[^\d.,;\n]{0,20}(?:\. ?)?\Z",
    re.I,
)
_PRODUCT_LABEL = lazy_pattern(
    r"\b(?:ean|upc|gtin|barcode|isbn|imei|iccid|sku|mpn|s/n|serial|item|part|model)\b[^.\n]{0,12}\Z", re.I
)
_LABEL_CHARACTERS = 40
_BYTE_CLASSES = _CLASSES[:256].tobytes()


def find_digit_runs(text: str) -> list[Span]:
    """Return the spans of runs of five or more digits, which spaces and punctuation may separate."""
    # Mapping all digits to one byte lets the pattern begin with a literal, which ``re`` finds several times
    # as fast.
    if text.isascii():
        classes = text.encode().translate(_BYTE_CLASSES)
    else:
        codes = np.frombuffer(text.encode("utf-32-le", "surrogatepass"), "<u4")
        classes = _CLASSES.take(codes, mode="clip").tobytes()
    return [match.span() for match in _RUN.finditer(classes)]


def find_ibans(text: str, runs: Sequence[Span]) -> Iterator[Span]:
    """Yield the spans of the IBANs at the given runs of digits.

    An IBAN must have its country's length, and valid check digits by ISO 7064, MOD 97-10.
    """
    previous_end = 0
    for start, _ in runs:
        for head in _IBAN_HEAD.finditer(text, max(previous_end, start - _MAX_IBAN_CHARACTERS), start + 2):
            pattern = _IBAN_BODIES.get(head[1].upper())
            body = re.compile(pattern).match(text, head.end()) if pattern else None
            if body and _is_iban(text, head.start(), body.end()):
                previous_end = body.end()
                yield head.start(), previous_end
                break


def _is_iban(text: str, start: int, end: int) -> bool:
    value = "".join(filter(str.isalnum, text[start:end]))
    if sum(map(str.isdigit, value)) < _MIN_IBAN_DIGITS:
        return False
    # Lower case needs the word "IBAN" before it. Otherwise one in 97 hashes or phrases of the right length
    # would pass.
    if not value.isupper() and "iban" not in text[max(0, start - _LABEL_CHARACTERS) : start].lower():
        return False
    return int("".join(str(int(character, 36)) for character in value[4:] + value[:4])) % 97 == 1


def find_cards(text: str, runs: Sequence[Span]) -> Iterator[Span]:
    """Yield the spans of the payment card numbers in the given runs of digits.

    A number must have 12 to 19 digits, pass the Luhn check, and be a card according to its context.
    """
    for run_start, run_end in runs:
        if run_end - run_start < _MIN_CARD_DIGITS:
            continue
        for match in _CARD.finditer(text, run_start, run_end + 2):
            # Three digits after sixteen are either the end of the number or its security code. Try both.
            ends = [match.end(), match.start("last")] if match["last"] else [match.end()]
            end = next((end for end in ends if _is_card(text, match.start(), end)), None)
            if end:
                yield match.start(), end


def _is_card(text: str, start: int, end: int) -> bool:
    digits = re.sub(r"\D", "", text[start:end])
    if not passes_luhn(digits):
        return False
    before = text[max(0, start - _LABEL_CHARACTERS) : start]
    if _PRODUCT_LABEL.search(before):
        return False
    if is_of_large_issuer(digits) or _SMALL_ISSUERS.fullmatch(digits):
        return is_card_in_context(text, start, end)
    # An unknown issuer needs a label such as "card". Among cards, only 15-digit airline and old JCB numbers
    # begin with 1, whereas all current Unix times do.
    is_possible = digits[0] != "1" or len(digits) == 15
    return is_possible and bool(_CARD_LABEL.search(before))
