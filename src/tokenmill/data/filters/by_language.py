"""Judges each document by the quality filters of its own language."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.c4_quality import C4Quality, C4QualityConfig
from tokenmill.data.filters.fineweb_quality import FineWebQuality, FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition, GopherRepetitionConfig
from tokenmill.data.filters.model_languages import language_code

__all__: list[str] = []

QualityConfig = GopherRepetitionConfig | GopherQualityConfig | C4QualityConfig | FineWebQualityConfig
QUALITY_FILTERS: Mapping[type, Callable[[Any], Filter]] = {
    GopherRepetitionConfig: GopherRepetition,
    GopherQualityConfig: GopherQuality,
    C4QualityConfig: C4Quality,
    FineWebQualityConfig: FineWebQuality,
}
"""The filters whose rules depend on the language, by their configs."""
Adapter = Callable[[Filter, QualityConfig, str], Block]
"""Gives another form of a filter, for its config and the short code of its language."""


@dataclass(frozen=True, kw_only=True)
class ByLanguageConfig:
    """Settings of the filters of several languages; a recipe's option ``language`` writes them for a list."""

    kind: Literal["by_language"] = "by_language"
    """Block type."""
    filters: Mapping[str, tuple[QualityConfig, ...]] = field(default_factory=dict)
    """The filters of each language in their order, by the name that the block ``language`` gives it.
    Documents of other languages pass, and are counted."""


class ByLanguage(Filter, takes_batches=True):
    """Drops a document for the first reason that a filter of its language gives."""

    def __init__(self, config: ByLanguageConfig, adapt: Adapter | None = None) -> None:
        super().__init__(config.kind)
        self._filters = {
            language: [self._build(each, language, adapt) for each in configs]
            for language, configs in config.filters.items()
        }
        self._languages_by_code = {language_code(language): language for language in config.filters}

    def _build(self, config: QualityConfig, language: str, adapt: Adapter | None) -> Filter:
        plain = QUALITY_FILTERS[type(config)](config)
        block = adapt(plain, config, language_code(language)) if adapt else plain
        assert isinstance(block, Filter)
        block.tally.events = self.tally.events  # such as the lines that C4 removes
        return block

    def judge(self, document: Document) -> str | None:
        """Apply the filters of the document's language, and count the outcome for that language."""
        language = str(document.metadata.get("language") or "")
        if language not in self._filters:  # another model may have called German deu_Latn
            language = self._languages_by_code.get(language_code(language), "")
        if language not in self._filters:
            self.tally.event("unjudged/no_filters_for_the_language")
            return None
        self.tally.event(f"found/{language}")
        for block in self._filters[language]:
            if reason := block.judge(document):
                return reason
        self.tally.event(f"kept/{language}")
        return None
