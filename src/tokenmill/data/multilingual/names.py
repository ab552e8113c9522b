"""Resolve a language name that the user typed to FineWeb2's code, and to language ID labels.

``recipes.corpus.language`` calls ``find_language`` for the ``language`` option of a recipe. A FineWeb2 code
is an ISO 639-3 code plus a script, such as ``deu_Latn``.

>>> [find_language(name).code for name in ("de", "deu", "deu_Latn", "de-DE", "German")]
['deu_Latn', 'deu_Latn', 'deu_Latn', 'deu_Latn', 'deu_Latn']
>>> norwegian = find_language("no")
>>> norwegian.code, norwegian.labels
('nob_Latn', ('no', 'nob_Latn', 'nob'))
"""

import difflib
import functools
import re
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.data.filters.fineweb2_languages import language_names, two_letter_codes
from tokenmill.errors import ConfigError

ENGLISH = "eng_Latn"
"""The code of English, the one language that FineWeb2's table lacks."""
_MAX_SUGGESTED = 4
_MAX_CHARACTERS = 80
_TAG = re.compile(
    r"(?P<language>[a-z]{2,3})(?:[-_](?P<script>[a-z]{4}))?(?:[-_](?P<region>[a-z]{2}|[0-9]{3}))?(?:\.utf-?8)?"
)
"""Matches a lower-case BCP 47 tag (de-de), FineWeb2 code (deu_latn) or locale (de_de.utf-8)."""


def _read_pairs(text: str) -> dict[str, str]:
    """Parse space-separated ``key:value`` pairs into a dictionary."""
    return {key: value for key, _, value in (pair.partition(":") for pair in text.split())}


_ALIASES = _read_pairs(
    # ISO 639 macrolanguages, mapped to the standard variety that FineWeb2 has.
    "no:nob nor:nob tl:fil tgl:fil ara:arb aze:azj est:ekk lav:lvs mon:khk msa:zsm nep:npi ori:ory sqi:als "
    "ku:kmr kur:kmr swa:swh uzb:uzn zho:cmn "
    # The bibliographic codes of ISO 639-2.
    "alb:als arm:hye baq:eus bur:mya chi:cmn cze:ces dut:nld fre:fra geo:kat ger:deu gre:ell ice:isl mac:mkd "
    "may:zsm per:fas rum:ron slo:slk tib:bod wel:cym "
    # Common English names that FineWeb2's table lacks, and the native names of the largest languages.
    "en:eng farsi:fas mandarin:cmn cantonese:yue kurdish:kmr norwegian:nob punjabi:pan tagalog:fil "
    "deutsch:deu español:spa français:fra italiano:ita nederlands:nld polski:pol português:por "
    "русский:rus 中文:cmn 日本語:jpn"
)
_COUNTRIES = _read_pairs("cn:cmn cz:ces dk:dan gr:ell ir:fas jp:jpn ua:ukr us:eng vn:vie")
"""Country codes that are often mistaken for language codes. They are used only for suggestions."""
_USUAL_SCRIPTS = _read_pairs(
    "arb:Arab asm:Beng azj:Latn ben:Beng guj:Gujr hin:Deva kan:Knda mal:Mlym mar:Deva min:Latn npi:Deva "
    "ory:Orya pan:Guru ron:Latn san:Deva snd:Arab tam:Taml tat:Cyrl tel:Telu tuk:Latn uig:Arab urd:Arab "
    "uzn:Latn zsm:Latn gom:Deva kmr:Latn"
)
"""The default script of languages that FineWeb2 has in several scripts.

Serbian has no default, because both of its scripts are common.
"""
_SCRIPTS = {"Hans": "Hani", "Hant": "Hani", "Kore": "Hang"}
"""Maps BCP 47 script names to the names that FineWeb2 uses for them."""
_LID_LABELS = {"eng": "en", "nob": "no", "fil": "tl", "gsw": "als", "kmr": "ku", "ckb": "ckb"}
"""Labels of fastText's lid.176, which follows Wikipedia, where they differ from the code in the table."""


@dataclass(frozen=True, kw_only=True)
class NamedLanguage:
    """A language in one script."""

    code: str
    """The ISO 639-3 code and the script, as in FineWeb2 and GlotLID, such as ``deu_Latn``."""
    variety: str = ""
    """A region or script variant that the user also typed, such as ``BR`` or ``Hant``.

    Language ID models do not distinguish such varieties.
    """

    @property
    def name(self) -> str:
        """The language's English name, or its code if no name is known."""
        return _names()[self.code] or self.code

    @property
    def labels(self) -> tuple[str, ...]:
        """The labels that language ID models may use for this language, starting with lid.176's label."""
        iso_code = self.code[:3]
        lid_label = _LID_LABELS.get(iso_code) or two_letter_codes().get(iso_code, iso_code)
        return tuple(dict.fromkeys([lid_label, self.code, iso_code]))


@functools.cache
def _names() -> dict[str, str]:
    """Return the English name of each supported language, by its FineWeb2 code."""
    return {ENGLISH: "English", **language_names()}


@functools.cache
def _codes_by_language() -> dict[str, list[str]]:
    """Return a map from each ISO 639-3 code to the FineWeb2 codes of that language, one per script."""
    codes: dict[str, list[str]] = {}
    for code in _names():
        codes.setdefault(code[:3], []).append(code)
    return codes


@functools.cache
def _languages_by_name() -> dict[str, list[str]]:
    """Return a map from each lower-case language code or name to the ISO 639-3 codes that it may mean."""
    two_letters = two_letter_codes()
    by_full_name: dict[str, list[str]] = {}
    by_last_word: dict[str, list[str]] = {}
    for iso_code, fineweb_codes in _codes_by_language().items():
        name = _names()[fineweb_codes[0]].lower()
        name_without_remark = name.partition(" (")[0]
        for spelling in filter(None, {name, name_without_remark}):
            by_full_name.setdefault(spelling, []).append(iso_code)
        # Languages with a two-letter code are also found by the last word of their name. So "Arabic"
        # means "Standard Arabic", and none of its thirty dialects.
        if iso_code in two_letters:
            last_word = name_without_remark.rpartition(" ")[2]
            by_last_word.setdefault(last_word, []).append(iso_code)

    # A three-letter code, a two-letter code and an alias each mean exactly one language.
    iso_code_of = {iso_code: iso_code for iso_code in _codes_by_language()}
    iso_code_of |= {two_letter_code: iso_code for iso_code, two_letter_code in two_letters.items()}
    iso_code_of |= _ALIASES
    by_code_or_alias = {name: [iso_code] for name, iso_code in iso_code_of.items()}

    # Later maps win: codes and aliases override full names, which override last words.
    return by_last_word | by_full_name | by_code_or_alias


def find_language(text: str, where: str = "language") -> NamedLanguage:
    """Return the language that a code, a tag or an English name refers to, ignoring case.

    Raises:
        ConfigError: ``text`` matches no supported language, or is ambiguous.
    """
    # Split a tag into language, script and region. A known name is not split, even if it looks like a tag.
    typed = " ".join(text.lower().split())
    tag = _TAG.fullmatch(typed)
    if typed in _languages_by_name() or tag is None:
        name = typed
        script = ""
        region = ""
    else:
        name = tag["language"]
        script = (tag["script"] or "").title()
        region = (tag["region"] or "").upper()

    iso_codes = _languages_by_name().get(name, ())
    codes = [code for iso_code in iso_codes for code in _codes_by_language()[iso_code]]
    if not codes:
        raise _unknown(text, _find_near(name), where)
    # A code such as ``deu_Latn`` has the language in its first three letters, and the script after the
    # underscore. If no script was typed, use the language's default script if it has one.
    if script:
        candidates = [code for code in codes if code[4:] == _SCRIPTS.get(script, script)]
    else:
        candidates = [code for code in codes if code[4:] == _USUAL_SCRIPTS.get(code[:3], code[4:])]
    if not candidates:
        raise _unknown(text, codes, where)
    if len(candidates) > 1:
        raise ConfigError(
            f"the language {text!r} is ambiguous: it matches several languages or scripts",
            where=where,
            expected=_describe(candidates),
            fix=f"name the one that you mean, such as --set language={candidates[0]}",
        )
    return NamedLanguage(code=candidates[0], variety=script if script in ("Hans", "Hant") else region)


def _find_near(name: str) -> list[str]:
    """Return the language codes to suggest for a country code, a partial name or a misspelt name."""
    known = _languages_by_name()
    if name in _COUNTRIES:
        iso_codes = [_COUNTRIES[name]]
    else:
        # Prefer the names that contain the typed word. Otherwise, look for similar spellings.
        similar_names = [known_name for known_name in known if name in known_name.split()]
        if not similar_names:
            similar_names = difflib.get_close_matches(
                name[:_MAX_CHARACTERS], known, n=3 * _MAX_SUGGESTED, cutoff=0.75
            )
        iso_codes = [iso_code for similar_name in similar_names for iso_code in known[similar_name]]
    # There are 1,900 languages. Suggest the widely written ones first: English, and those with a two-letter
    # code.
    iso_codes.sort(key=lambda iso_code: iso_code != ENGLISH[:3] and iso_code not in two_letter_codes())
    return [code for iso_code in dict.fromkeys(iso_codes) for code in _codes_by_language()[iso_code]]


def _describe(codes: Sequence[str]) -> str:
    return " or ".join(f"{code!r} ({NamedLanguage(code=code).name})" for code in codes[:_MAX_SUGGESTED])


def _unknown(text: str, suggestions: Sequence[str], where: str) -> ConfigError:
    return ConfigError(
        f"unknown language {text[:_MAX_CHARACTERS]!r}",
        where=where,
        expected="English or one of FineWeb2's languages, by code or name: de, deu, deu_Latn, de-DE, German",
        fix=f"did you mean {_describe(suggestions)}?"
        if suggestions
        else "--set language=de, or --set 'language=[de,en]'",
    )
