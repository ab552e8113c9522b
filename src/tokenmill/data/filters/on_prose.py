"""Variants of the quality filters that judge only the prose of a document.

The published rules were made for plain prose, and would drop or damage code, tables and formulas.
``data.pipeline`` swaps a block for its variant here, which leaves that structure as it is.

The published rules on repetition, ellipses, and short or unpunctuated lines count all lines. With
``keep_prose``, a page of only prose that fails them is judged again by its lines of over 30 characters, if
there are at least three and they hold 80 % of the text. A thread is judged again without names, dates and
quotations.
"""

from dataclasses import replace

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.by_language import ByLanguage, ByLanguageConfig
from tokenmill.data.filters.c4_quality import C4QualityConfig, ProseC4, StructuredC4
from tokenmill.data.filters.fineweb_quality import FineWebQuality
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition
from tokenmill.data.filters.language import Language
from tokenmill.data.filters.split import Split, SplitConfig
from tokenmill.data.text.prose import KINDS_KEY, find_body, prose_of
from tokenmill.data.words import words_of

_MIN_LANGUAGE_CHARACTERS = 100
"""With less prose than this, the cells of tables and the comments of code show the language better."""


def keeping_structure(block: Block, config: object, *, keep_prose: bool = False) -> Block:
    """Return the variant of a block that preserves code, tables and formulas, under the same name.

    A block without such a variant is returned unchanged. With ``keep_prose``, the variant also spares
    ordinary prose that the published rules mistake for boilerplate.
    """
    if isinstance(config, ByLanguageConfig):
        # Use ``keep_prose`` only for English. FineWeb2's thresholds for other languages were tuned for the
        # published rules.
        return ByLanguage(
            config,
            lambda rules, options, code: keeping_structure(
                rules, options, keep_prose=keep_prose and code == "en"
            ),
        )
    if isinstance(config, SplitConfig):
        return Split(config, keep_structure=True)
    return _filtering_prose(block, config, keep_prose)


def _filtering_prose(block: Block, config: object, keep_prose: bool) -> Block:
    """Return the variant of a quality or language filter that judges only prose, or else ``block``."""
    if isinstance(config, C4QualityConfig):
        return ProseC4(config) if keep_prose else StructuredC4(config)
    if isinstance(config, GopherQualityConfig):
        words_only = _WordsOnlyGopherQuality(config)
        return _OnBody(words_only) if keep_prose else _OnProse(GopherQuality(config), words_only)
    if isinstance(block, Language):
        return _LanguageOfProse(block)
    if isinstance(block, GopherRepetition | FineWebQuality):
        return _OnBody(block) if keep_prose else _OnProse(block)
    return block


class _OnProse(Filter):
    """Wraps a filter that changes no text, so that the filter sees only a document's prose."""

    def __init__(self, rules: Filter, structured_rules: Filter | None = None) -> None:
        super().__init__(rules.name)
        self.tally = rules.tally
        self.takes_batches = rules.takes_batches
        self._rules = rules
        self._structured_rules = structured_rules or rules

    def judge(self, document: Document) -> str | None:
        prose = prose_of(document)
        document.annotate({KINDS_KEY: prose.kinds})
        if not prose.has_structure:
            return self._rules.judge(document)
        return self._structured_rules.judge(prose.document) if prose.document.text else "no_prose"


class _OnBody(_OnProse):
    """Judges a rejected document again by its paragraphs alone, since headings and lists are not boilerplate.

    This keeps everything that the filter keeps, and only rejected documents cost extra time. A forum thread,
    or a document with code, tables or formulas, gets no second chance.
    """

    def judge(self, document: Document) -> str | None:
        reason = super().judge(document)
        if reason is None or prose_of(document).has_structure:
            return reason
        body = find_body(prose_of(document))
        return reason if body is None or self._rules.judge(body) else None


class _WordsOnlyGopherQuality(GopherQuality, takes_batches=True):
    """Gopher's quality filter, except that punctuation does not count as words without letters.

    Dialogue and prose about code are full of punctuation.
    """

    def __init__(self, config: GopherQualityConfig) -> None:
        super().__init__(replace(config, min_alphabetic_ratio=0.0))
        self._min_alphabetic_ratio = config.min_alphabetic_ratio

    def judge(self, document: Document) -> str | None:
        if reason := super().judge(document):
            return reason
        words = words_of(document, self._config.language)
        is_enough = words.alphabetic >= self._min_alphabetic_ratio * words.non_symbols[0]
        return None if is_enough else "too_few_alphabetic_words"


class _LanguageOfProse(_OnProse):
    """Detects a document's language without its code, tables and formulas.

    They are left out entirely, since their placeholder words belong to no language.
    """

    def judge(self, document: Document) -> str | None:
        prose = prose_of(document)
        text = prose.without_spans().strip() if prose.spans else ""
        return self._rules.judge(prose.with_text(text) if len(text) >= _MIN_LANGUAGE_CHARACTERS else document)
