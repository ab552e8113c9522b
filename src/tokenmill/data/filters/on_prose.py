"""Applies the rules of prose to the prose of a document; its code, tables and formulas stay as they are."""

from dataclasses import replace

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.by_language import ByLanguage, ByLanguageConfig
from tokenmill.data.filters.c4_prose import ProseC4
from tokenmill.data.filters.c4_quality import C4QualityConfig
from tokenmill.data.filters.c4_structure import StructuredC4
from tokenmill.data.filters.fineweb_quality import FineWebQuality
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition
from tokenmill.data.filters.language import Language
from tokenmill.data.filters.split import Split, SplitConfig
from tokenmill.data.text.prose import KINDS_KEY, find_body, prose_of
from tokenmill.data.words import words_of

__all__ = ["keeping_structure"]

_MIN_LANGUAGE_CHARACTERS = 100
"""With less prose than this, the cells of tables and the comments of code show the language better."""


def keeping_structure(block: Block, config: object, *, keep_prose: bool = False) -> Block:
    """Return the form of a block that knows structure, under the same name, if it has one.

    With ``keep_prose``, it also spares ordinary prose that the published rules take for boilerplate.
    """
    if isinstance(config, ByLanguageConfig):
        # FineWeb2's thresholds for other languages were tuned for the published rules.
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
    """Shows only the prose to a filter that changes no text."""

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
    """Judges a rejected text again by its paragraphs, since headings and lists are no boilerplate.

    So it keeps whatever the filter keeps, and only rejected texts cost more time.
    """

    def judge(self, document: Document) -> str | None:
        reason = super().judge(document)
        if reason is None or prose_of(document).has_structure:
            return reason
        body = find_body(prose_of(document))
        return reason if body is None or self._rules.judge(body) else None


class _WordsOnlyGopherQuality(GopherQuality, takes_batches=True):
    """Does not count punctuation as words without letters: dialogue and prose on code are full of it."""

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
    """Leaves spans out, since the words that stand for them belong to no language."""

    def judge(self, document: Document) -> str | None:
        prose = prose_of(document)
        text = prose.without_spans().strip() if prose.spans else ""
        return self._rules.judge(prose.with_text(text) if len(text) >= _MIN_LANGUAGE_CHARACTERS else document)
