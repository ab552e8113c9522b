"""The filter settings of each FineWeb2 language: thresholds, stop words and word splitter.

Penedo et al. 2025, "FineWeb2: One Pipeline to Scale Them All", arXiv 2506.20920. The values are read from
``fineweb2_languages.txt``, which also names their sources. Other modules use that table to look up language
codes and names too.
"""

import functools
import json
from dataclasses import dataclass
from pathlib import Path

from tokenmill.config.values import nearest
from tokenmill.data.filters.fineweb_quality import FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetitionConfig
from tokenmill.errors import ConfigError

TABLE = Path(__file__).with_suffix(".txt")
_OFF = 1.0
"""A limit that turns a rule off, since no share can exceed it."""
_MAX_DUPLICATE_CHARACTERS = 0.1
_MAX_SUGGESTED = 6


@dataclass(frozen=True, kw_only=True)
class LanguageRules:
    """FineWeb2's filter settings for one language."""

    name: str
    """The language's English name."""
    word_splitter: str
    """The word splitter that FineWeb2 used, such as ``spacy:de``."""
    min_score: float
    """Minimum score of the language identifier GlotLID."""
    repetition: GopherRepetitionConfig
    """Settings of the repetition filter, which runs first."""
    lines: FineWebQualityConfig
    """Settings of the line filter, which runs second."""
    quality: GopherQualityConfig
    """Settings of the quality filter, which runs third."""


@functools.cache
def _rows() -> dict[str, list[str]]:
    """Return each language's two-letter code, name, word splitter and thresholds, by its code."""
    lines = TABLE.read_text(encoding="utf-8").split("\n")
    rows = (line.split("\t") for line in lines if line and not line.startswith("#"))
    return {code: rest for code, *rest in rows}


def language_codes() -> list[str]:
    """Return the codes of all languages. A code is ISO 639-3 plus a script, such as ``deu_Latn``."""
    return list(_rows())


def language_names() -> dict[str, str]:
    """Return the English name of each language, by its code. A few languages have no name."""
    return {code: row[1] for code, row in _rows().items()}


@functools.cache
def two_letter_codes() -> dict[str, str]:
    """Return a map from ISO 639-3 to ISO 639-1 codes, for the languages that have both."""
    return {code[:3]: row[0] for code, row in _rows().items() if len(row[0]) == 2}


def rules_of(code: str, where: str = "language") -> LanguageRules:
    """Return FineWeb2's filter settings for a language.

    ``where`` names the option that the code came from, for the error message.

    >>> rules_of("deu_Latn").min_score
    0.821

    Raises:
        ConfigError: FineWeb2 has no such language.
    """
    if code not in _rows():
        raise ConfigError(
            f"FineWeb2 has no language {code!r}",
            where=where,
            expected=f"ISO 639-3 and a script, such as deu_Latn; the first column of {TABLE}",
            fix=_suggestion(code),
        )
    _, name, word_splitter, figures = _rows()[code]
    (
        min_score,
        max_duplicate_lines,
        top_ngram_limits,
        duplicate_ngram_limits,
        min_punctuated_ratio,
        max_newline_ratio,
        min_word_length,
        max_word_length,
        min_alphabetic_ratio,
        stop_words,
    ) = json.loads(figures)
    return LanguageRules(
        name=name,
        word_splitter=word_splitter,
        min_score=min_score,
        repetition=GopherRepetitionConfig(
            max_duplicate_lines=max_duplicate_lines or _OFF,  # 0 means off
            max_duplicate_paragraphs=_OFF,
            max_duplicate_line_characters=_OFF,
            max_duplicate_paragraph_characters=_OFF,
            top_ngrams=tuple(enumerate(top_ngram_limits, start=2)),
            duplicate_ngrams=tuple(enumerate(duplicate_ngram_limits, start=5)),
        ),
        lines=FineWebQualityConfig(
            min_punctuated_line_ratio=max(min_punctuated_ratio, 0.0),  # -1 means off
            max_short_line_ratio=_OFF,
            max_duplicate_characters=_MAX_DUPLICATE_CHARACTERS,
            max_newline_ratio=max_newline_ratio,
        ),
        quality=GopherQualityConfig(
            min_mean_word_length=min_word_length,
            max_mean_word_length=max_word_length,
            # This value is published as max_non_alpha_words_ratio, but used as a minimum.
            min_alphabetic_ratio=min_alphabetic_ratio,
            stop_words=tuple(stop_words),
        ),
    )


def _suggestion(text: str) -> str:
    """Return a hint with the languages that a short code, a name or a typo may mean."""
    wanted = text.lower().replace("-", "_")
    rows = _rows()
    short_code = wanted.partition("_")[0]
    if short_code in ("en", "eng", "english"):
        return "FineWeb2 does not cover English; use the FineWeb recipe: tokenmill run fineweb"
    short_code = "zh" if short_code == "zho" else short_code
    # Try the full code, the code without a script, the English name, and then a word of the name.
    found = (
        [code for code in rows if code.lower() == wanted]
        or [code for code, row in rows.items() if short_code and short_code in (code[:3], row[0])]
        or [code for code, row in rows.items() if row[1].lower() == wanted]
        or [code for code, row in rows.items() if wanted in row[1].lower().split()]
    )
    named = " or ".join(f"{code!r} ({rows[code][1]})" for code in found[:_MAX_SUGGESTED])
    return f"did you mean {named}?" if found else nearest(text, rows)
