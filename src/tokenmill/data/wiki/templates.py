"""Expand common wiki templates to the words that they would show.

``render`` calls ``expand_template`` for each template. A dump has templates only as source code, much of it
in Lua, so they are not run. Instead, the templates that contribute words to a sentence are rewritten here
from their arguments, and those that contribute none are listed. Any other template leaves a *hole*, and
``layout`` drops its sentence.
"""

import functools
import re
from collections.abc import Mapping
from typing import NamedTuple

from tokenmill.data.wiki import marks, quantities
from tokenmill.data.wiki.arguments import Arguments, Expand
from tokenmill.data.wiki.french import FRENCH_ONLY, expand_french
from tokenmill.data.wiki.preprocess import unescape, write_tex

_WITHOUT_WORDS = re.compile(
    r"(?:sfn|efn|refn|notetag|note label|ref label|#tag:ref|defaultsort:|displaytitle:).*|r|rp|ref|note"
    r"|inflation[-/]fn|-|clear|anchors?|flag ?(?:icon|deco)|increase|decrease|steady|ntsh|hs"
    r"|zwj|zwsp|wbr|shy|0"
)
"""Matches the footnote, icon and layout templates that occur within sentences, and add no words.

Templates on a line of their own need not be listed.
"""
_REQUEST = re.compile(
    r".*\b(?:needed|inline)|cn|fact|clarify|dubious|vague|who|whom|when|where|which|why|how|by whom|dead link"
    r"|according to whom|failed verification|better source|cita requerida|нет аи|要出典|来源请求"
)
"""Matches requests to editors. Their positional argument may be a remark, or part of the sentence."""
_SHORTENED = re.compile(
    r"convert|cvt|lang-.*|langx|zh|ipac?-.*|native name|v?cite .*|citation|harv.*|.* and age|bda|dda"
    r"|coord|railgauge|track gauge|format ?price"
)
"""Matches the templates that are written in a shorter form than Wikipedia shows."""
_CONSTANTS = {
    "nbsp|spaces|space|thinsp|sp|nbs|pad|hair space|hsp|quad": " ",
    "ndash|en dash|--|nsndns": "–",
    "mdash|em dash|mdashb": "—",
    "snd|snds|spnd|spaced ndash|spaced en dash|sndash|dash": " – ",
    "·|dot|middot": " · ",
    "•|bull|bullet": " • ",
    "'|`": "'",
    "'s": "'s",
    "' \"|'\"": "'\"",
    "\" '|\"'": "\"'",
    '-"': '"',
    "=": "=",
    "pipe": "|",
    "!(": "[",
    ")!": "]",
    "minus": "−",
    "times": "×",
    "pi": "π",
    "tau": "τ",
    "eqm": "⇌",
    "extinct|dagger|†": "†",
    "okina": "ʻ",
    "nbhyph": "-",
    "er": "er",
    "re": "re",
}
"""The text of templates without arguments. Each key lists template names, separated by "|"."""
_PATTERNS = {
    "nowrap|nobr|nobreak|small|smaller|big|larger|large|huge|midsize|nobold|noitalic|sc|smallcaps|small caps|"
    "math|mvar|var|em|strong|underline|u|abbr|tooltip|ipa link|ipalink|unicode|polytonic|vanchor|"
    "visible anchor|nastaliq|nq|keypress|key press|flag|flagu|flagcountry|flag country|nts|ntsc|bartable|"
    "format price|formatprice|not a typo|notatypo|proper name|as written|typo|url|chem2|overline|"
    "lien|нп5|iw|仮リンク|link-en|le|ruby|railgauge|track gauge": "{}",
    "angbr|angle bracket|vr|grapheme": "⟨{}⟩",
    "ipaslink": "/{}/",
    "ipablink": "[{}]",
    "abs|mabs": "|{}|",
    "mset": "{{{}}}",
    "sqrt|radic": "√({})",
    "gloss": "'{}'",
    "lit|literal translation": "lit. '{}'",
    "stn|rws": "{}",
    "us$|usd": "US${}",
    "gbp|£": "£{}",
    "euro|€|eur": "€{}",
    "isbn": "ISBN {}",
    "issn": "ISSN {}",
    "oclc": "OCLC {}",
    "doi": "doi:{}",
    "vol.": "vol. {}",
    "e": "×10" + marks.superscript("{}"),
    "10^": "10" + marks.superscript("{}"),
    "sup|exp": marks.superscript("{}"),
    "sub|ind": marks.subscript("{}"),
    "co2": "CO2",
    "h2o": "H2O",
}
"""Format strings for templates' first arguments. Each key lists template names, separated by "|"."""
_CELL_WORDS = {"yes": "Yes", "no": "No", "n/a": "N/A", "na": "N/A", "partial": "Partial", "won": "Won"}
_CELL_WORDS |= {"nom": "Nominated", "tba": "TBA", "unknown": "Unknown", "dunno": "?", "ya": "Yes"}
"""The default text of templates that fill a table cell, such as {{yes}}."""
_ACCIDENTALS = {"flat": "♭", "b": "♭", "sharp": "♯", "#": "♯", "natural": "♮"}
_SHIP_PREFIXES = ("uss", "hms", "hmas", "hmcs", "rms", "ss", "sms", "mv")
_FOREIGN = re.compile(r"lang-[a-z-]+[0-9]?|script/.*")
_LANGUAGE_CODE = re.compile(r"[a-z]{2,3}(?:-[a-z]+)?")
_PRONUNCIATION_LABELS = ("us", "uk", "lang", "pron", "local", "also", "icon", "ca", "au")


class Expansion(NamedTuple):
    """The marked text of a template, which is None if the template's words are unknown."""

    text: str | None
    is_shortened: bool = False
    """Whether Wikipedia may show more, such as a conversion or the name of a language."""


def expand_template(name: str, arguments: Arguments) -> Expansion:
    """Expand a template from its lower-case name and its arguments."""
    if arguments.language == "fr":
        if name in FRENCH_ONLY:
            return Expansion(FRENCH_ONLY[name](arguments))
        if (text := expand_french(name, arguments)) is not None:
            return Expansion(text)
    if _REQUEST.fullmatch(name):
        has_positional_text = bool(arguments.source(1) or arguments.source(""))
        return Expansion(None if has_positional_text else arguments.get("text"))
    if _WITHOUT_WORDS.fullmatch(name):
        return Expansion("")
    text = (TEMPLATES[name](arguments) or None) if name in TEMPLATES else expand_family(name, arguments)
    if _SHORTENED.fullmatch(name) or arguments.has_unread or (name == "ipa" and arguments.source(2)):
        # Only for the English templates is it known that the short form still leaves a complete sentence.
        return Expansion(text, True) if text and arguments.language in ("en", "") else Expansion(None)
    return Expansion(text)


def expand_family(name: str, arguments: Arguments) -> str | None:
    """Expand a template that is recognized by a name prefix, such as ``lang-``, or return None."""
    if _FOREIGN.fullmatch(name):
        return write_foreign(arguments, 1)
    if name.startswith("ipa-"):
        return f"[{arguments.get(1)}]"
    if name.startswith(("cite ", "vcite ")):
        return _write_work(arguments)
    return None


def _write_constant(text: str, arguments: Arguments) -> str:
    """Return a placeholder for a fixed text, so that the text is not taken for markup."""
    return arguments.shelf.put(marks.LITERAL, text)


def _fill_pattern(pattern: str, arguments: Arguments) -> str:
    """Insert a template's first argument into a format string. A result of only marks becomes ""."""
    text = pattern.format(arguments.get(1, "text")).strip(" ")
    return text if marks.CONTROL.sub("", text) else ""


def _write_cell_word(word: str, arguments: Arguments) -> str:
    return arguments.get(1) or word


def _write_ship(prefix: str, arguments: Arguments) -> str:
    return f"{prefix} {arguments.get(1)}"


def _write_years(word: str, arguments: Arguments) -> str:
    return f"{word} {'–'.join(arguments.numbered()[:2])}".rstrip()


def write_foreign(arguments: Arguments, first: int) -> str | None:
    """Write a foreign word with its transliteration and translation, without naming the language.

    ``first`` is the number of the argument that holds the word.
    """
    meaning = arguments.get(first + 2, "lit", "translation")
    parts = (arguments.get(first, "text"), arguments.get(first + 1, "translit"), meaning and f"'{meaning}'")
    return ", ".join(filter(None, parts)) or None


def _write_japanese(arguments: Arguments) -> str:
    """Expand ``nihongo`` to its first argument, with the other arguments in brackets."""
    first, *rest = arguments.numbered() or [""]
    return f"{first} ({', '.join(rest)})" if rest else first


def _write_chinese(arguments: Arguments) -> str:
    """Expand ``zh`` to its characters (plain, simplified, traditional), pinyin and literal meaning."""
    names: tuple[int | str, ...] = (1, "c", "s", "t", "p", "l")
    return ", ".join(filter(None, map(arguments.get, names)))


def _write_phonemes(arguments: Arguments) -> str:
    """Expand ``IPAc-en``, whose arguments are phonemes and labels, to the phonemes between slashes."""
    sounds = "".join(part for part in arguments.numbered() if part.lower() not in _PRONUNCIATION_LABELS)
    return "/" + sounds.replace("_", " ").replace("'", "ˈ") + "/"


def _write_ipa(arguments: Arguments) -> str:
    """Expand ``IPA``, whose transcription may follow a language code."""
    has_language = arguments.get(2) and _LANGUAGE_CODE.fullmatch(arguments.get(1))
    return f"[{arguments.get(2)}]" if has_language else arguments.get(1)


def _write_foreign_link(arguments: Arguments) -> str:
    """Expand ``ill``, a link to another language. Until 2016, its first argument was the language."""
    if _LANGUAGE_CODE.fullmatch(arguments.get(1)) and not _LANGUAGE_CODE.fullmatch(arguments.get(2)):
        return arguments.get("lt", 4, 2)
    return arguments.get("lt", 1)


def _write_quotation(arguments: Arguments) -> str:
    text = arguments.get("text", "quote", "Text", 1)
    names = (arguments.get("author", "sign", "Autor", 2), arguments.get("title"), arguments.get("source", 3))
    author = ", ".join(name for name in names if name.strip(marks.NOTHING))
    return f"\n\n{text}\n\n— {author}\n\n{marks.NOTHING}" if author else f"\n\n{text}\n\n{marks.NOTHING}"


def _write_list(sign: str, arguments: Arguments) -> str:
    return "".join(f"\n{marks.ITEM}{sign}{item}" for item in arguments.numbered()) + "\n"


def _write_work(arguments: Arguments) -> str:
    """Expand a citation outside a footnote, as in a list of works, to its author, title and date."""
    title = arguments.get("title")
    if not title:
        return marks.NOTHING
    author = " ".join(
        filter(None, [arguments.get("first", "first1"), arguments.get("last", "last1", "author")])
    )
    date = arguments.get("year", "date")
    work = f"{author}, {title}" if author else title
    return f"{work} ({date})" if date else work


def _write_citation(arguments: Arguments) -> str:
    return f"« {arguments.get(1)} »" if arguments.language == "fr" else _write_work(arguments)


def _write_author_year(arguments: Arguments) -> str:
    *authors, year = arguments.numbered() or [""]
    return f"{' & '.join(authors)} ({year})"


def _write_code(arguments: Arguments) -> str:
    """Expand ``code`` to inline code. Its argument is kept literally unless it has templates or marks."""
    source = arguments.source("code") or arguments.source(1)
    if marks.CONTROL.search(source) or "{{" in source:
        return marks.inline_code(arguments.get("code", 1))
    return marks.inline_code(arguments.shelf.put(marks.LITERAL, unescape(source)))


def _write_formula(arguments: Arguments) -> str | None:
    tex = write_tex(arguments.source(1).replace("{{!}}", "|").replace("{{=}}", "="))
    return None if marks.CONTROL.search(tex) else arguments.shelf.put(marks.FORMULA, tex)


def _write_scripts(arguments: Arguments) -> str:
    """Expand ``su``, which has a subscript ``b`` and a superscript ``p``."""
    return marks.subscript(arguments.get("b")) + marks.superscript(arguments.get("p"))


_FUNCTIONS: Mapping[str, Expand] = {
    "convert": quantities.write_quantity,
    "cvt": functools.partial(quantities.write_quantity, abbreviate=True),
    "val": quantities.write_value,
    "frac|sfrac|fraction|bruch": quantities.write_fraction,
    "chem": quantities.write_molecule,
    "birth date|death date|birth date and age|death date and age|start date|end date|start date and age|dts|"
    "start-date|end-date|film date|birth year and age|date table sorting|bda|dda": (quantities.write_date),
    "death year and age": lambda given: given.get(1),  # the second argument is the year of birth
    "circa|c.|ca": functools.partial(_write_years, "c."),
    "floruit|fl.|fl": functools.partial(_write_years, "fl."),
    "reign|r.": functools.partial(_write_years, "r."),
    "sclass|sclass2": lambda given: f"{given.get(1)}-class {given.get(2)}",
    "as of|asof": quantities.write_as_of,
    "coord": quantities.write_coordinates,
    "date|date-|date de naissance|date de décès|unité|nombre|nb|num|число": lambda given: " ".join(
        part for part in given.numbered() if part.lower() not in ("dmy", "mdy", "ymd", "iso")
    ),
    "oldstyledate": lambda given: f"{given.get(1)} [O.S. {given.get(3)}] {given.get(2)}",
    "lang|langue|rtl-lang|wikt-lang|script|color|colour|sort": lambda given: given.get("text", "texte", 2, 1),
    "transl|transliteration|tlit|resize|font color|longitem|native phrase": Arguments.last,
    "native name": lambda given: given.get(2),
    "langx": lambda given: write_foreign(given, 2),
    "nihongo|nihongo2|nihongo3": _write_japanese,
    "zh|lang-zh": _write_chinese,
    "ipac-en": _write_phonemes,
    "ipa": _write_ipa,
    "respell": lambda given: "-".join(given.numbered()).replace("-_-", " "),
    "audio": lambda given: given.get(2),
    "linktext": lambda given: "".join(given.numbered()),
    "ill|interlanguage link|interlanguage link multi": _write_foreign_link,
    "sortname|ship": lambda given: f"{given.get(1)} {given.get(2)}",
    "sic": lambda given: f"{given.get(1)}{given.get(2)}" + ("" if given.get("hide") else " [sic]"),
    "music": lambda given: _ACCIDENTALS.get(given.get(1)),
    "nuclide|nuclide2|simplenuclide|simplenuclide2": lambda given: f"{given.get(1)}-{given.get(2)}",
    "bibleverse|bibleref": lambda given: " ".join(given.numbered()[:2]),
    "quote|blockquote|bquote|cquote|quotation|quote box|poem quote|zitat|цитата": _write_quotation,
    "plainlist|plain list|flatlist|center|centre|columns-list|column-list": (
        lambda given: f"\n\n{given.last()}\n\n{marks.NOTHING}"
    ),
    "hlist|unbulleted list|ubl|vunblist": lambda given: ", ".join(given.numbered()),
    "bulleted list|collapsible list": functools.partial(_write_list, "*"),
    "ordered list": functools.partial(_write_list, "#"),
    "numblk": lambda given: given.get(2),
    "equation box 1": lambda given: f"\n\n{given.get('equation')}\n\n",
    "citation": _write_citation,
    "harvtxt|harvnb|harvp|harv": _write_author_year,
    "code|mono|kbd|samp": _write_code,
    "tmath": _write_formula,
    "su": _write_scripts,
    "br|break": lambda given: marks.BREAK,
}
"""The functions that expand the other templates. Each key lists template names, separated by "|"."""
TEMPLATES: Mapping[str, Expand] = {
    "!": functools.partial(_write_constant, "|"),
    **{
        name: functools.partial(write, text)
        for write, table in (
            (_write_constant, _CONSTANTS),
            (_fill_pattern, _PATTERNS),
            (_write_cell_word, _CELL_WORDS),
        )
        for names, text in table.items()
        for name in names.split("|")
    },
    **{prefix: functools.partial(_write_ship, prefix.upper()) for prefix in _SHIP_PREFIXES},
    **{name: expand for names, expand in _FUNCTIONS.items() for name in names.split("|")},
}
"""The function that expands each known template, by the lower-case name of the template."""
