"""Expand the templates of the French Wikipedia, which uses them for most ordinals, centuries and units.

Several have the same name as an English template with another meaning. So in a French wiki, ``templates``
tries these first.
"""

import re
from collections.abc import Mapping

from tokenmill.data.wiki import marks
from tokenmill.data.wiki.arguments import Arguments, Expand

_ORDINAL = re.compile(r"([0-9]{1,4}|(?=[ivx])x{0,3}(?:ix|iv|v?i{0,3}))(er|re|e)( siècle)?")
_CENTURY = re.compile(r"[IVX]+|[0-9]+")
_EXPONENT = re.compile(r"[-−]?[0-9]")
_MONTHS = "janvier|février|mars|avril|mai|juin|juillet|août|septembre|octobre|novembre|décembre"
_DATE = re.compile(
    r"(?:0?([0-9]{1,2}|1er)[ /])??"
    rf"(?:(?:({_MONTHS})|0?(1[0-2]|[1-9])(?=[ /]))[ /]?)?"
    r"([0-9]{3,4})?"
)
"""Matches a date. Its groups are the day, the name of the month, the number of the month, and the year."""
_ABBREVIATIONS = {"no": "n°", "n°": "n°", "p.": "p.", "mme": "Mme", "mlle": "Mlle", "dr": "Dr"}


def expand_french(name: str, arguments: Arguments) -> str | None:
    """Return the marked text of a French template, or None if it is not one of those handled here."""
    # Some templates are named for the ordinal that they show, such as {{2e}} or {{XIXe siècle}}.
    if ordinal := _ORDINAL.fullmatch(name):
        return _join(ordinal[1].upper() + ordinal[2] + (ordinal[3] or ""), arguments.get(1))
    if name in _ABBREVIATIONS:
        return _join(_ABBREVIATIONS[name], arguments.get(1))
    return _TEMPLATES[name](arguments) if name in _TEMPLATES else None


def _join(*words: str) -> str:
    """Join the non-empty words with spaces."""
    return " ".join(filter(None, words))


def _write_ordinal(number: str) -> str:
    return number + ("er" if number in ("I", "1") else "e")


def _write_century(arguments: Arguments) -> str | None:
    """Expand ``s``, a century. Other uses give None: in the French Wiktionary, ``s`` makes headings."""
    return f"{_write_ordinal(arguments.get(1))} siècle" if _CENTURY.fullmatch(arguments.get(1)) else None


def _write_centuries(arguments: Arguments) -> str:
    """Expand ``sp``: two centuries and the word between them. The ordinals' endings are optional."""
    words = [word for word in arguments.numbered() if word not in ("e", "er", "s")]
    words = [_write_ordinal(word) if _CENTURY.fullmatch(word) else word for word in words]
    return _join(*words, "siècles" if arguments.last() == "s" else "siècle")


def _write_quantity(arguments: Arguments) -> str:
    """Expand ``unité``: a number and its units, each of which may be followed by an exponent."""
    text, *units = arguments.numbered() or [""]
    text += "".join(f" {word} {arguments.get(word)}" for word in ("à", "et", "ou") if arguments.get(word))
    if power := arguments.get("e"):
        text += "×10" + marks.superscript(power)
    for unit in units:
        text += marks.superscript(unit) if _EXPONENT.fullmatch(unit) else f" {unit}"
    return text


def _write_date(arguments: Arguments) -> str | None:
    """Expand a date from its day, month and year. A fourth argument only chooses link targets."""
    date = _DATE.fullmatch(_join(*map(arguments.get, (1, 2, 3))).lower())
    if not date or arguments.has_unread:  # an unread argument may ask for an age or another calendar
        return None
    month = _MONTHS.split("|")[int(date[3]) - 1] if date[3] else date[2]
    return _join("1er" if date[1] == "1" else date[1], month, date[4]) or None


FRENCH_ONLY: Mapping[str, Expand] = {
    **dict.fromkeys(("date", "date-", "date de naissance"), _write_date),
    "date de décès": lambda given: None if len(given.numbered()) > 3 else _write_date(given),  # with an age
    **dict.fromkeys(("refnec", "référence nécessaire", "réf. nécessaire"), lambda given: given.get(1)),
    "citation": lambda given: f"« {given.get(1)} »" if given.get(1) else None,
}
"""French templates that must not fall back to the English template of the same name."""
_TEMPLATES: Mapping[str, Expand] = {
    "e": lambda given: marks.superscript(given.get(1)) or "e",
    "s": _write_century,
    "s-": _write_century,
    "sp": _write_centuries,
    "sp-": _write_centuries,
    "unité": _write_quantity,
    "nombre": _write_quantity,
    "nb": _write_quantity,
    "lien": lambda given: given.get("texte", "fr", 1, "trad"),
    ",": lambda given: "",  # the separator between two footnotes
}
