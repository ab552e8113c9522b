"""The block ``by_language``, which judges each document by the quality filters of its own language."""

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

QualityConfig = GopherRepetitionConfig | GopherQualityConfig | C4QualityConfig | FineWebQualityConfig
QUALITY_FILTERS: Mapping[type, Callable[[Any], Filter]] = {
    GopherRepetitionConfig: GopherRepetition,
    GopherQualityConfig: GopherQuality,
    C4QualityConfig: C4Quality,
    FineWebQualityConfig: FineWebQuality,
}
"""The filter classes whose rules depend on the language, by their config classes."""
Adapter = Callable[[Filter, QualityConfig, str], Block]
"""A function that returns a variant of a filter, given the filter, its config and its language code."""


@dataclass(frozen=True, kw_only=True)
class ByLanguageConfig:
    """Quality filters for several languages.

    A recipe's ``language`` option generates this block when it lists several languages.
    """

    kind: Literal["by_language"] = "by_language"
    """Block type."""
    filters: Mapping[str, tuple[QualityConfig, ...]] = field(default_factory=dict)
    """The filters of each language, in order.

    The keys are language names as the block ``language`` writes them.

    Documents in other languages are kept and counted.
    """


class ByLanguage(Filter, takes_batches=True):
    """Applies the filters of a document's language, and drops it for the first reason that one gives."""

    def __init__(self, config: ByLanguageConfig, adapt: Adapter | None = None) -> None:
        super().__init__(config.kind)
        self._filters = {
            language: [self._build(filter_config, language, adapt) for filter_config in configs]
            for language, configs in config.filters.items()
        }
        self._languages_by_code = {language_code(language): language for language in config.filters}

    def _build(self, config: QualityConfig, language: str, adapt: Adapter | None) -> Filter:
        base_filter = QUALITY_FILTERS[type(config)](config)
        block = adapt(base_filter, config, language_code(language)) if adapt else base_filter
        assert isinstance(block, Filter)
        block.tally.events = self.tally.events  # share event counters, such as the lines that C4 removes
        return block

    def judge(self, document: Document) -> str | None:
        """Apply the filters of the document's language, and count the outcome for that language."""
        language = str(document.metadata.get("language") or "")
        # Language models name languages differently, such as "de" or "deu_Latn", so also match by code.
        if language not in self._filters:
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
