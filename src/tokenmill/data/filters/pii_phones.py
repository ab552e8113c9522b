"""Find telephone numbers in national and international form, for version 4 of the block ``pii``.

The library phonenumbers, a port of Google's libphonenumber, knows which numbers exist in a region and how
they are written. In many regions most strings of digits exist, so a number must also be written like a
telephone number. A *cue* before it relaxes this: a word such as "call" allows more forms, and a label such as
"Fax:" allows nearly all.

The candidates are the *runs* of digits from ``pii_numbers``. A run is first tried as one number, and then its
*words*, the parts between spaces, are searched. Cheap tests come first, so that few runs reach the library.

If a document has no region, the form of a number decides: it follows a cue, or stands in a sentence and has 9
to 12 digits that begin with 0. To bound the time, at most 5,000 numbers of a document are checked, plus one
per 100 characters. In very long tables, a number next to other figures is found only after a cue.
"""

import re
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cache
from itertools import accumulate
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.data.document import Document
from tokenmill.data.filters.model_languages import language_code
from tokenmill.data.filters.pii_numbers import DIGITS
from tokenmill.data.filters.pii_rules import Span
from tokenmill.data.groups import host_of
from tokenmill.errors import ConfigError

# The regions in which each language is official or widely used. For a language of many countries, only those
# with the most web pages are listed, since each further region makes more numbers valid by chance.
_REGIONS_BY_LANGUAGE = {
    language: tuple(regions.split(","))
    for language, _, regions in (
        entry.partition(":")
        for entry in """
        af:ZA am:ET ar:EG,SA,AE,MA,DZ,IQ,JO,TN,KW,LB as:IN az:AZ ba:RU be:BY bg:BG bn:BD,IN bo:CN bs:BA
        ca:ES,AD ce:RU cs:CZ cy:GB da:DK de:DE,AT,CH dv:MV dz:BT el:GR,CY en:US,GB,CA,AU,IN,IE,NZ,ZA
        es:ES,MX,AR,CO,CL,PE,VE et:EE eu:ES fa:IR,AF fi:FI fo:FO fr:FR,CA,BE,CH,LU fy:NL ga:IE gd:GB gl:ES
        gn:PY gu:IN gv:IM ha:NG,NE he:IL hi:IN hr:HR,BA ht:HT hu:HU hy:AM id:ID ig:NG is:IS it:IT,CH ja:JP
        jv:ID ka:GE kk:KZ kl:GL km:KH kn:IN ko:KR ku:TR,IQ ky:KG lb:LU lo:LA lt:LT lv:LV mg:MG mi:NZ mk:MK
        ml:IN mn:MN mr:IN ms:MY,SG,BN mt:MT my:MM nb:NO ne:NP nl:NL,BE nn:NO no:NO or:IN pa:IN,PK pl:PL
        ps:AF,PK pt:BR,PT qu:PE,BO rm:CH ro:RO,MD ru:RU,BY,KZ,UA rw:RW sd:PK si:LK sk:SK sl:SI so:SO sq:AL,XK
        sr:RS,BA,ME su:ID sv:SE,FI sw:TZ,KE,UG ta:IN,LK,SG te:IN tg:TJ th:TH ti:ER,ET tk:TM tl:PH tr:TR tt:RU
        ug:CN uk:UA ur:PK,IN uz:UZ vi:VN xh:ZA yo:NG zh:CN,TW,HK,SG zu:ZA
        ceb:PH ckb:IQ,IR fil:PH gsw:CH kmr:TR,IQ yue:HK,MO,CN
        """.split()  # noqa: SIM905
    )
}
_GENERIC_DOMAINS = frozenset(
    ("AC", "AI", "CC", "FM", "GG", "IO", "LY", "ME", "NU", "SH", "TK", "TO", "TV", "WS")
)
"""Country domains that are sold to sites all over the world, and so do not indicate a region."""

# Number of characters before a number that are searched for a cue. Plain numbers use the shorter range.
_CONTEXT = 48
_CLOSE_CONTEXT = 30
_MAX_DIGITS = 17
"""Maximum digits of a number: fifteen by ITU-T E.164, plus a prefix for calls abroad."""
_MIN_PLAIN_DIGITS = 7
"""Numbers with fewer digits need a cue."""
_MAX_WORDS = 6
"""Maximum number of space-separated parts in one telephone number."""
_MAX_RUN_WORDS = 12
"""A run of digits with more space-separated parts than this counts as a table row.

In a table row, a leading zero does not suggest a telephone number.
"""
_MAX_ZERO_LED_WORDS = 3
"""A run of digits also counts as a table row if it has more parts than this, all with a leading zero."""
_MAX_WRONG_GUESSES = 500
"""Limit on failed attempts to find a telephone number within longer runs of digits, per document.

Beyond it, such runs are assumed to be figures, and are searched only after a word such as "phone".
"""
_MAX_LOOKUPS = 5000
"""Number of library look-ups allowed per document, before the allowance for its length."""
_CHARACTERS_PER_LOOKUP = 100
"""A document gets one more look-up per this many characters. A look-up takes 0.1 ms."""
_MIN_DIGITS_WITHOUT_PREFIX = 8
"""Minimum digits of a number that lacks its region's trunk prefix.

Fewer digits are more often a postcode with a house number.
"""
_LIST_GAP = lazy_pattern(r" ?[,;|、，] ?| [^\W\d]{1,4} |或")
"""Matches the text between two numbers of a list. A label such as "Tel." then applies to both."""

_TO_ASCII = str.maketrans(
    f"{DIGITS}\xa0\u2009\u202f（）＋\u2010\u2011\u2012\u2013\u2212－",
    "0123456789" * 4 + "   ()+------",
)
_OPENING = lazy_pattern(r"(?:[(（]?[+＋] ?[(（]?|[(（])\Z")
_SPACE = lazy_pattern(r"\s")
_WORD = lazy_pattern(r"[(（+＋]{0,3}\d(?:\S*\d)?")
# Text that touches the digits and makes them part of an identifier, an amount or a measurement.
_JOINED_BEFORE = lazy_pattern(r"(?:[0-9A-Za-z_=#$€£¥₹§^*×\\]|[0-9A-Za-z][/+-]|[0-9]:|[$€£¥₹§] )\Z")
_JOINED_AFTER = lazy_pattern(
    r"(?!x\d|ext)[0-9A-Za-z_@=^*×]|[,:][0-9]{1,3}(?![0-9(-])(?! [0-9]{2})|-[A-Za-z]|\.[a-z]{2,4}\b"
    r"| ?(?:[%‰°$€£¥₹₽元円万亿원]|(?:usd|eur|euros?|dollars|gbp|chf|pln|zł"
    r"|kč|kr|km|kg|mg|ml|px|[kmg]?hz|bytes|руб\w*|грн)\b)",
    re.I,
)
_YEAR = r"(?:1[5-9]|20)\d\d"
_DAY = r"(?:0?[1-9]|[12]\d|3[01])"
_OCTET = r"(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
_OTHER_FORM = lazy_pattern(
    rf"""\(?(?:{_DAY}([./-])\ ?{_DAY}\1\ ?(?:{_YEAR}|\d\d(?![./-]?\d))
        | {_YEAR}([./-]){_DAY}\2{_DAY})(?!\d)                          # dates
    | \(?{_YEAR}(?:[ ()/.-]+{_YEAR})+\Z | {_YEAR}\ ?[/-]\ ?\d\d\Z      # years
    | \d\d?\.[0-5][05]\ ?-\ ?\d\d?\.[0-5][05]                          # opening hours
    | [1-9]\d{{0,2}}(?:[ .]\d{{3}})*[ .]000\Z | [1-9]\d*00\ ?-\ ?[1-9]\d*00\Z  # round amounts, ranges
    | \+?\d+\.\d{{1,6}}\Z | \d\.\d+\Z                                  # decimals
    | (?:\d\ ){{4}} | .*/.*\ \d+\.\d+\Z                                # rows of figures
    | \d{{1,3}}\.\d\d?(?:[ -]+\d{{1,3}}\.\d\d?)+\Z                      # rows of decimals
    | (?:{_OCTET}\.){{3}}{_OCTET}\Z | 0\d{{4}}\ ?-\ ?0\d{{4}}\Z          # IP addresses, ranges of postcodes
    | 97[89][ -]?\d[\d -]{{9,}}\Z | [01]-\d{{2,7}}-\d{{1,6}}-\d\Z      # ISBNs
    """,
    re.X,
)
_PLAINLY_OTHER = lazy_pattern(
    rf"{_YEAR}\)?[./ –-]{{1,3}}\(?{_YEAR}|{_DAY}[./]{_DAY}[./]{_YEAR}(?: \d\d?)?|{_YEAR}[).]{{1,2}} \d{{1,2}}"
    rf"|{_YEAR}-[01]\d-[0-3]\d(?: \d\d)?|\d{{1,3}}\.\d{{1,3}}(?:[ ()–-]+\d{{1,2}}\.\d{{1,2}})?"
)
"""Matches the most common dates, years and decimals, which are skipped without checking their context."""
_THOUSANDS = lazy_pattern(r"[1-9]\d{0,2}(?:[ .]\d{3})+|\d{1,3}(?:\.\d{1,3}){3}")
_NORTH_AMERICAN = lazy_pattern(
    r"(?:1[ .-]?)?(?:\([2-9]\d\d\)[ -]?|[2-9]\d\d[ .-])[2-9]\d\d(?:[.-]| - | )\d{4}"
)
_WITH_TRUNK_PREFIX = lazy_pattern(r"\(?0[1-9](?:[ ()./-]{0,3}\d){7,10}")
"""Matches 9 to 12 digits that begin with 0, the trunk prefix of most regions."""
_DICTATED = lazy_pattern(r"\d{2,4}([ -])\d{2,3}(?:\1\d{2,3})+")
"""Matches digits in pairs and triples."""
# The patterns for cues and labels match text in lower case.
_TELEPHONE = (
    r"\b(?:t[eé]l|tlf|tfn|ph|fax|faks|fon|mob|cell|handy|puh|тел|моб|факс|τηλ|sđt|whatsapp|viber|(?:hot|help)line)\b"
    r"|(?:\b|tele|cell)phone|t[eé]l[eé](?:ph|f)on|telefoon|rufnummer|телефон|τηλέφων|电话|電話|手机|手機|传真|傳真"
    r"|热线|熱線|專線|携帯|전화|هاتف|تلفن|טלפון|फ़?ोन|โทร|điện thoại|telepon"
)
_LABEL = lazy_pattern(
    rf"(?:{_TELEPHONE})(?:[a-zа-я号码號碼番]{{0,6}}| number| no)(?: is)?[\s.:：|*]{{0,5}}\Z"
)
_AMBIGUOUS_LABEL = lazy_pattern(r"\b(?:cell|mob|ph|handy)[\s|*]*\Z")
"""Matches labels that are also ordinary words when no colon or full stop follows them."""
_CUE = lazy_pattern(
    rf"{_TELEPHONE}|\b(?:(?<!so.)call(?:s|ed|ing)?|dial|ring|text (?:us|me)|sms|toll.free|mobile?"
    r"|reach(?:ed)? (?:\w+ ){0,3}(?:at|on)"
    r"|(?:my|our|his|her|their|the) number(?! of)|bel|soita|hubungi|gọi|[tpmf](?=:))\b"
    r"|\b(?:[ck]onta[ck]?t|anruf|rufen|erreich(?:en sie|bar)|appel[ea]|joign|llam[ae]|móvil|celular"
    r"|ligue|chiam|cellulare|(?:za)?dzwo|(?:za)?volej|(?:по)?звон|καλέσ)"
    r"|联系|聯[絡繫]|致电|拨打|咨询|連絡|문의|연락|اتصل|تماس"
)
_OTHER_LABEL = lazy_pattern(
    r"(?:\b(?:is[bs]n(?:-1[03])?|doi|pmid|id|ean|upc|sku|asin|imei|order|serial|part|model|item|patent|case|account"
    r"|invoice|tracking|ref|reference|version|build|zip|vat|iso|iec|din|cas|pp|pages|nip|regon|krs|siret|siren|konto"
    r"|blz|iban|az|icq|инн|огрн|гост)\b|qq|编号|代码|账号|№)(?: number| no| code)?[\s.:：#|*-]{0,5}\Z"
)
"""Matches a label of another kind of number, such as an ISBN or an order number."""
_WORD_BEFORE = lazy_pattern(r"[^\W\d_][,.:：]?[ *]{0,3}\(?\Z")
_ORDINARY_WORD = lazy_pattern(r"\b(?:cell[\s.|*]*|ph[\s|*]*|(?:cell|ph) (?!phone|no\b)[^\d:]{1,16}:[\s*]*)\Z")
"""Matches "cell" and "ph" where they are not labels, as in "Dev Cell.", "at pH" and "cell counts:"."""
_ANNOUNCEMENT = lazy_pattern(
    rf"(?:\b(?:[tpmf]|mobile?)|(?:{_TELEPHONE})[^\d\n:]{{0,16}})[ *]{{0,2}}[:：][\s*]{{0,5}}\Z"
    r"|\b(?:call|dial|(?:us|me) (?:at|on)) \Z"
)
"""Matches other phrases that introduce a telephone number: "T:", "Phone (office):", "reach us at"."""
_IN_DOI = lazy_pattern(r"\b10\.\d{4,9}/[\w.()/-]*\Z", re.A)
_RANGE = lazy_pattern(r"(?:^|[ )])([1-9]\d*) ?- ?([1-9]\d*)(?= |\Z)")
_FIGURES = lazy_pattern(
    r"""(?:.*[ -])?(?:0|[1-9]\d*)\.\d+(?![\d.])            # a decimal
    | \(?(?:19[5-9]|20[0-3])\d\D+\d+\D+\d                  # a year, with a volume and a page
    | [1-9]\d*\ ?\(\d\d?\)\ ?\d+-\d{1,3}\Z                 # a volume, with an issue and pages
    | \d{4}-\d{4}(?:\ |-\d+-)                              # an ISSN, with pages or an article's number
    """,
    re.X,
)
_NEXT_FIGURE = lazy_pattern(r" (?:\d{3}|\d+[ .-]\d)|/[a-z]")
"""Matches text after a number which shows that it is part of a table row, or the prefix of a DOI."""
_MAX_NARROW_RANGE = 50
"""Two numbers that differ by at most this count as a range of pages.

Most articles have fewer pages, while the two halves of only one local number in 200 are this close.
"""
_MIN_DIGITS_WITH_AREA_CODE = 10
"""Minimum digits of a number without its trunk prefix that is recognized by how its digits are grouped.

Nearly any shorter number exists in one of a language's regions.
"""


class Cue(IntEnum):
    """The strength of the hint before a number that it is a telephone number, weakest first."""

    NONE = 0
    WORD = 1
    """A word nearby, which may mean something else, as "cell", "ring" and "contact" do."""
    LABEL = 2
    """A word for a telephone directly before the number, such as "Fax:"."""


def regions_of_language(code: str) -> tuple[str, ...]:
    """Return the ISO 3166 codes of a language's main regions, or () if the language is not listed.

    ``code`` is the language's shortest ISO 639 code.

    >>> regions_of_language("de"), regions_of_language("eo")
    (('DE', 'AT', 'CH'), ())
    """
    return _REGIONS_BY_LANGUAGE.get(code, ())


def check_regions(regions: Sequence[str]) -> None:
    """Raise ``ConfigError`` for a region that the library does not know."""
    known = _load_library().SUPPORTED_REGIONS
    for region in regions:
        if region not in known:
            meant = [region.upper()] if region.upper() in known else regions_of_language(region.lower())
            example = "GB" if region.upper() == "UK" else ", ".join(meant) or "DE, AT"
            raise ConfigError(
                f"unknown region {region!r}",
                where="pii.phone_regions",
                expected="ISO 3166 country codes, in capitals",
                fix=f"write them like [{example}]",
            )


def _load_library() -> Any:
    return optional("phonenumbers", "finding telephone numbers")


class PhoneFinder:
    """Finds the telephone numbers in documents.

    If ``regions`` is empty, the regions of each document's language are used. If a document has no region,
    its national numbers are judged only by their form, since nearly any digits exist in some region.

    Attributes:
        has_given_up: whether the last document used up its look-ups, so that numbers may have been missed.
    """

    def __init__(self, regions: Sequence[str]) -> None:
        self._library = _load_library()
        self._regions = tuple(regions)
        self._last_valid: tuple[object, Any] = (None, None)
        self._num_lookups = self._num_wrong_guesses = 0
        self.has_given_up = False

    def find(self, document: Document, text: str, runs: Sequence[Span]) -> Iterator[Span]:
        """Yield the spans of the telephone numbers among the runs of digits in ``text``.

        ``text`` is the document's text, possibly with earlier replacements.
        """
        regions = None
        previous_end = None  # the end of the last number that was found
        last_cue = Cue.NONE
        self._num_lookups = self._num_wrong_guesses = 0
        self.has_given_up = False
        max_lookups = _MAX_LOOKUPS + len(text) // _CHARACTERS_PER_LOOKUP
        for start, end in runs:
            if _PLAINLY_OTHER.fullmatch(text, start, end):
                continue
            if regions is None:
                regions = self.choose_regions(document)
            # Include a bracket or a plus sign before the digits.
            opening = _OPENING.search(text, max(0, start - 4), start)
            run_start = opening.start() if opening else start
            is_in_list = previous_end is not None and bool(_LIST_GAP.fullmatch(text, previous_end, run_start))
            list_cue = max(last_cue, Cue.WORD) if is_in_list else Cue.NONE
            for span, cue in self._find_in_run(text, (run_start, end), regions, list_cue):
                previous_end = span[1]
                last_cue = cue
                yield span
                if self._num_lookups > max_lookups:
                    break
            if self._num_lookups > max_lookups:
                self.has_given_up = True
                return

    def choose_regions(self, document: Document) -> tuple[str, ...]:
        """Return the regions whose national numbers a document may have."""
        language = str(document.metadata.get("language") or "")
        regions = self._regions or regions_of_language(language_code(language))
        domain = host_of(document.url).rpartition(".")[2].upper()
        country = "GB" if domain == "UK" else domain
        if country in self._library.SUPPORTED_REGIONS and country not in _GENERIC_DOMAINS:
            return tuple(dict.fromkeys((country, *regions)))
        return regions

    def _find_in_run(
        self, text: str, run: Span, regions: Sequence[str], list_cue: Cue
    ) -> Iterator[tuple[Span, Cue]]:
        """Yield the span of a run of digits if it is one number, or else the numbers among its parts.

        Each span comes with the strength of the hint, such as "Fax:", before the run. ``list_cue`` is the
        strength that the run inherits from the previous number of a list.
        """
        start, end = run
        candidate = _read_candidate(text, start, end)
        if not candidate and not _SPACE.search(text, start, end):
            return

        # Rule out the run by its context, before asking the library.
        before = text[max(0, start - _CONTEXT) : start].lower()
        has_cue = bool(list_cue) or _has_cue(before, text[start:end])
        if not has_cue and (end - start <= _MIN_PLAIN_DIGITS or text[start:end].isdigit()):
            return
        if _OTHER_LABEL.search(before[-20:]) and not _LABEL.search(before):
            return
        cue = max(list_cue, _grade_cue(before)) if has_cue else Cue.NONE

        # Try the whole run as one number.
        if candidate:
            number_start, value = candidate
            is_in_sentence = bool(_WORD_BEFORE.search(before[-6:]))
            is_valid = self._is_number(value, regions, has_cue, is_in_sentence)
            if is_valid and self._has_form(text, number_start, value, regions, cue):
                yield (number_start, end), cue
                return

        # Search among its words.
        has_parts = False
        for part in self._find_in_words(text, run, regions, cue):
            has_parts = True
            yield part, cue

        # After a label such as "Tel.", accept a number even if it lacks its area code or is from another
        # region.
        if candidate and has_cue and not has_parts and _LABEL.search(before):
            number_start, value = candidate
            is_long = _count_digits(value) >= _MIN_PLAIN_DIGITS
            is_figure = value.isdigit() and _AMBIGUOUS_LABEL.search(before)
            if is_long and not is_figure and self._has_form(text, number_start, value, regions, cue):
                yield (number_start, end), cue

    def _find_in_words(self, text: str, run: Span, regions: Sequence[str], cue: Cue) -> Iterator[Span]:
        """Yield the telephone numbers within a run that has other figures too.

        An example is "NY 10001 212-555-0100 24 hours".
        """
        words = [match.span() for match in _WORD.finditer(text, *run)]
        has_only_codes = len(words) > _MAX_ZERO_LED_WORDS and all(text[start] == "0" for start, _ in words)
        is_row = has_only_codes or len(words) > _MAX_RUN_WORDS
        previous_end = run[0]  # the end of the last number that was found, or else the run's start
        for index, (start, word_end) in enumerate(words):
            # The cue applies to the first word, and to a word directly after a number that was found.
            follows_number = previous_end > run[0] and words[index - 1][1] == previous_end
            is_cued = bool(cue) and (index == 0 or follows_number)
            if not is_cued and self._num_wrong_guesses >= _MAX_WRONG_GUESSES:
                return
            if start < previous_end or not (is_cued or _may_begin_number(text[start:word_end], is_row)):
                continue
            word_cue = cue if is_cued else Cue.NONE
            # A space alone does not continue the label's list.
            if index and text[previous_end:start].isspace():
                word_cue = min(word_cue, Cue.WORD)
            # Try the longest sequence of words first. The caller has already tried the whole run.
            for _, end in reversed(words[index : index + _MAX_WORDS]):
                candidate = _read_candidate(text, start, end) if (start, end) != run else None
                if not candidate:
                    continue
                number_start, value = candidate
                has_cue = is_cued and len(value) > _MIN_PLAIN_DIGITS
                is_valid = self._is_number(value, regions, has_cue, is_in_sentence=False)
                if is_valid and self._has_form(text, number_start, value, regions, word_cue):
                    previous_end = end
                    yield number_start, end
                    break
            else:
                if not is_cued:
                    self._num_wrong_guesses += 1

    def _is_number(self, value: str, regions: Sequence[str], has_cue: bool, is_in_sentence: bool) -> bool:
        """Return whether a value is a valid telephone number.

        Without a word such as "phone" before it (``has_cue``), it must also be written in the usual way.
        """
        if "+" in value:
            return self._parse_valid(value, None) is not None and (
                has_cue or not _THOUSANDS.fullmatch(value[1:])
            )
        # The North American form is accepted for any region. With only spaces, it may also be a row of
        # figures, so it then needs a cue or a sentence around it.
        if _NORTH_AMERICAN.fullmatch(value) and self._parse_valid(value, "US") is not None:
            return has_cue or is_in_sentence or not value.replace(" ", "").isdigit()
        if regions:
            return self._is_national_number(value, regions, has_cue, is_in_sentence)
        if has_cue:
            return _count_digits(value) >= _MIN_PLAIN_DIGITS
        return is_in_sentence and bool(_WITH_TRUNK_PREFIX.fullmatch(value))

    def _is_national_number(
        self, value: str, regions: Sequence[str], has_cue: bool, is_in_sentence: bool
    ) -> bool:
        """Return whether a value is a number of one of the regions. Arguments are as in ``_is_number``."""
        if has_cue:
            return any(self._is_complete(value, region) for region in regions)
        groups = re.findall(r"\d+", value)
        if len(groups) == 1 or sum(map(len, groups)) < _MIN_PLAIN_DIGITS or _THOUSANDS.fullmatch(value):
            return False
        if not is_in_sentence and not value.startswith(("0", "(")) and "-" not in value:
            return False
        return any(self._is_written_as_usual(value, groups, region) for region in regions)

    def _has_form(self, text: str, start: int, value: str, regions: Sequence[str], cue: Cue) -> bool:
        """Return whether digits are written as a telephone number, and not as pages, decimals or a DOI."""
        if "+" in value:
            return True
        if _IN_DOI.search(text, max(0, start - _CONTEXT), start) or _is_range(value, cue):
            return False
        if cue == Cue.LABEL:
            return True
        if _NORTH_AMERICAN.fullmatch(value):
            return not re.match(r"19[5-9]\d ", value)  # a year, and not the prefix 1 with an area code
        is_in_row = value[0] not in "0(" and _NEXT_FIGURE.match(text, start + len(value))
        if is_in_row or _FIGURES.match(value):
            return False
        has_common_form = not regions and bool(
            _WITH_TRUNK_PREFIX.fullmatch(value) or _DICTATED.fullmatch(value)
        )
        return has_common_form or any(self._is_grouped_as_dialled(value, region, cue) for region in regions)

    def _is_grouped_as_dialled(self, value: str, region: str, cue: Cue) -> bool:
        """Return whether a number is complete, and its digits are grouped as in its region."""
        number = self._parse_valid(value, region)
        if number is None:
            return False
        national = self._library.format_number(number, self._library.PhoneNumberFormat.NATIONAL)
        breaks = _find_breaks(value)
        usual_breaks = _find_breaks(national)
        num_digits = _count_digits(value)
        is_short = num_digits < _MIN_DIGITS_WITH_AREA_CODE
        has_area_code = max(usual_breaks, default=0) in breaks or value[0] == "("
        # The value lacks a prefix of the national form.
        if num_digits < _count_digits(national):
            return not is_short and (breaks <= usual_breaks or has_area_code)
        if breaks == usual_breaks:
            return True
        if is_short and len(breaks) == 1 and "-" in value:  # ISSNs and postcodes look like this too
            return has_area_code
        if re.search(r" \d ", value) and not value.startswith("00"):  # a day, or an issue
            return False
        # No quantity begins with a zero.
        is_usual = breaks <= usual_breaks or has_area_code or value[0] == "0"
        # People also dictate in pairs and triples, whereas years, volumes and pages differ in length.
        return is_usual or bool(cue and _DICTATED.fullmatch(value))

    def _is_complete(self, value: str, region: str) -> bool:
        """Return whether a number exists in a region, and is long or has all digits of its national form."""
        number = self._parse_valid(value, region)
        if number is None:
            return False
        if _count_digits(value) >= _MIN_DIGITS_WITHOUT_PREFIX or not value.replace(" ", "").isdigit():
            return True
        national = self._library.format_number(number, self._library.PhoneNumberFormat.NATIONAL)
        return _count_digits(value) >= _count_digits(national)

    def _is_written_as_usual(self, value: str, groups: Sequence[str], region: str) -> bool:
        """Return whether a number exists, and has the prefix and the groups that are usual in its region."""
        number = self._parse_valid(value, region)
        if number is None:
            return False
        national = self._library.format_number(number, self._library.PhoneNumberFormat.NATIONAL)
        usual_groups = re.findall(r"\d+", national)
        usual_digits = "".join(usual_groups)
        # Other digits than those of the national form are accepted only as a call from abroad, with "00".
        if usual_digits != "".join(groups):
            return value.startswith("00") and groups[0] == f"00{number.country_code}"
        # After a trunk prefix and an area code, people group the digits as they like.
        has_trunk_prefix = len(usual_digits) > len(str(number.national_number))
        if has_trunk_prefix and len(usual_digits) > 8:
            breaks_after_area_code = len(usual_groups[0]) in accumulate(map(len, groups))
            return breaks_after_area_code or (len(groups[0]) > 2 and value[0] in "0(")
        # A hyphen where the region writes a space is more often a range or a part number.
        return usual_groups == groups and (
            "-" in national or len(groups) > 2 or not re.search("[./-]", value)
        )

    def _parse_valid(self, value: str, region: str | None) -> Any:
        """Parse a number with the library. Returns None if the region has no such number."""
        if region and not _compile_outline(region).fullmatch("".join(filter(str.isdigit, value))):
            return None
        self._num_lookups += 1
        if self._last_valid[0] == (value, region):  # ``_has_form`` asks about the same number again
            return self._last_valid[1]
        try:
            number = self._library.parse(value, region)
        except self._library.NumberParseException:
            return None
        if not self._library.is_valid_number(number):
            return None
        self._last_valid = ((value, region), number)
        return number


def mentions_telephone(text: str) -> bool:
    """Return whether a text has a word that may announce a telephone number."""
    return bool(_CUE.search(text.lower()))


def _has_cue(before: str, value: str) -> bool:
    """Return whether the text ``before`` a number has a word such as "phone" or "call".

    For an ungrouped or short number, the word must be close, with no other digits in between.
    """
    if value.isdigit() or _count_digits(value) <= _MIN_PLAIN_DIGITS:
        before = re.split(r"\d", before[-_CLOSE_CONTEXT:])[-1]
    return bool(_CUE.search(before))


def _grade_cue(before: str) -> Cue:
    """Return whether the lower-case text ``before`` a number ends in a label such as "fax:".

    The result is ``Cue.LABEL`` if it does, and otherwise ``Cue.WORD``.
    """
    is_label = _LABEL.search(before) or _ANNOUNCEMENT.search(before)
    return Cue.LABEL if is_label and not _ORDINARY_WORD.search(before) else Cue.WORD


def _is_range(value: str, cue: Cue) -> bool:
    """Return whether a value reads as a range, alone or after a volume: "1073-1081", "11 105-113"."""
    match = _RANGE.search(value)
    if not match or value.startswith(("0", "(")) or (cue == Cue.LABEL and match[0] != value):
        return False
    first, last = map(int, match.groups())
    if not cue and match[0] == value:
        return first < last < 10 * first
    return first < last <= first + _MAX_NARROW_RANGE


def _find_breaks(value: str) -> set[int]:
    """Return the positions of the gaps in a number, as the count of digits after each gap.

    Counting from the end makes the positions independent of optional prefixes.
    """
    # The slice reverses the groups and omits the first one.
    return set(accumulate(map(len, re.findall(r"\d+", value)[:0:-1])))


def _may_begin_number(word: str, is_row: bool) -> bool:
    """Return whether a part of a run of digits looks like the start of a telephone number."""
    if word.startswith(("+", "(")):
        return True
    return len(word) > 2 and ("-" in word or (word[0] == "0" and not is_row))


@cache
def _compile_outline(region: str) -> re.Pattern[str]:
    """Return a pattern that matches the digits of any number that can be dialled in a region.

    It rules out most candidates before the library has to parse them.
    """
    library = _load_library()
    numbering_plan = library.PhoneMetadata.metadata_for_region(region)
    if numbering_plan.national_prefix_transform_rule:  # the library adds or moves digits
        return re.compile(r"\d*")
    numbers = "|".join(
        library.PhoneMetadata.metadata_for_region(sharing_region).general_desc.national_number_pattern
        for sharing_region in library.region_codes_for_country_code(numbering_plan.country_code)
    )
    prefix = f"(?:{numbering_plan.country_code})?(?:{numbering_plan.national_prefix_for_parsing or ''})?"
    return re.compile(rf"(?:{numbering_plan.international_prefix})\d{{7,}}|{prefix}(?:{numbers})")


def _read_candidate(text: str, start: int, end: int) -> tuple[int, str] | None:
    """Return the start offset and the ASCII form of a possible telephone number.

    Returns None for a date, an amount or an identifier.
    """
    if end - start > 2 * _MAX_DIGITS or _JOINED_AFTER.match(text, end):
        return None
    value = text[start:end].translate(_TO_ASCII)
    if value[0] == "(" and value.count("(") > value.count(")"):  # the bracket belongs to the sentence
        start += 1
        value = value[1:]
    if value[0] != "+" and _JOINED_BEFORE.search(text, max(0, start - 2), start):
        return None
    if value.count("(") != value.count(")") or ". " in value or _OTHER_FORM.match(value):
        return None
    if not 5 <= _count_digits(value) <= _MAX_DIGITS or _is_binary(value):
        return None
    return start, value


def _is_binary(value: str) -> bool:
    """Return whether all groups are powers of two or one less, as 2147483647 and 256 512 1024 are."""
    groups = re.split("[ -]", value)
    if not all(group.isdecimal() and len(group) > 2 and group[0] != "0" for group in groups):
        return False
    return all(1 in (number.bit_count(), (number + 1).bit_count()) for number in map(int, groups))


def _count_digits(value: str) -> int:
    return sum(map(str.isdigit, value))
