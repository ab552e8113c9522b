"""The block ``page_language``, which drops HTML pages in other languages before text extraction.

It classifies only the longest paragraphs of a page, and so saves the work of extracting pages that the block
``language`` would drop.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from tokenmill.config.values import Place, added_mapping, check_range
from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.fast.block_text import block_texts
from tokenmill.data.extraction.fast.picking import find_longest
from tokenmill.data.extraction.fast.scan import scan
from tokenmill.data.extraction.fast.text import find_size_breach
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.language import Language, LanguageConfig, check_thresholds
from tokenmill.data.filters.sample import draw
from tokenmill.data.text.html_detection import is_html

_BUDGET = Budget()
_SAMPLE_CHARACTERS = 200
"""Number of characters at the start of a paragraph that are classified."""
_MIN_BYTES = 40
"""Paragraphs that are shorter than this are ignored."""
_MIN_PAGE_BYTES = 300
"""A page is always kept if its longest paragraphs have less text than this in total."""
_SAMPLE_SEED = "page_language"


@dataclass(frozen=True, kw_only=True)
class PageLanguageConfig:
    """Settings of the language filter for HTML pages, which the block ``language`` must still follow.

    This filter only saves work.
    """

    kind: Literal["page_language"] = "page_language"
    """Block type."""
    model_path: str = ""
    """Path of a fastText language model, as in the block ``language``. If empty, lid.176.ftz is used."""
    languages: tuple[str, ...] = ("en",)
    """Languages to keep, as the model names them. If empty, all pages are kept."""
    num_paragraphs: int = 6
    """Number of longest paragraphs to check. A page is kept if any of them may be in a wanted language."""
    threshold: float = 0.2
    """Minimum score of a wanted language in a paragraph for the page to be kept, from 0 to 1."""
    thresholds: Mapping[str, float] = added_mapping()
    """Minimum scores of individual languages.

    Each replaces ``threshold`` for the paragraphs whose top language it is.
    """

    def __post_init__(self) -> None:
        check_range(self, "num_paragraphs", at_least=1)
        check_range(self, "threshold", at_least=0, at_most=1)
        check_thresholds(self.thresholds)

    def check_files(self, place: Place) -> None:
        """Check the model and the languages, as the block ``language`` does."""
        self.for_texts().check_files(place)

    def for_texts(self) -> LanguageConfig:
        """Return the settings of the language filter that judges a single paragraph."""
        return LanguageConfig(
            model_path=self.model_path,
            languages=self.languages,
            threshold=self.threshold,
            thresholds=self.thresholds,
        )


def derive_page_config(language: LanguageConfig) -> PageLanguageConfig:
    """Return the settings that drop pages ahead of a block ``language``, with its model and its languages.

    A threshold that is below the default lowers the threshold for pages in the same proportion.
    """

    def scale(threshold: float) -> float:
        return round(PageLanguageConfig.threshold * min(threshold / LanguageConfig.threshold, 1), 2)

    return PageLanguageConfig(
        model_path=language.model_path,
        languages=language.languages,
        threshold=scale(language.threshold),
        thresholds={label: scale(threshold) for label, threshold in language.thresholds.items()},
    )


class PageLanguage(Filter, takes_batches=True):
    """Drops a page if none of its longest paragraphs is in a wanted language. In doubt, it keeps the page."""

    def __init__(self, config: PageLanguageConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._language = Language(config.for_texts())

    def judge(self, document: Document) -> str | None:
        """Classify the page's longest paragraphs, longest first.

        If the page is dropped, its text becomes the classified samples.
        """
        if not self._config.languages or find_size_breach(document, _BUDGET):
            return None
        if not is_html(document.content):  # a plain text would be one paragraph
            return None
        page = scan(document.content)
        document.scanned = (document.content, page)  # so that the extractor need not parse the page again
        # `find_longest` fills these two arrays with the indices and the sizes of the longest paragraphs.
        longest, sizes = np.empty((2, min(self._config.num_paragraphs, len(page.blocks))), np.intp)
        count = find_longest(page.blocks, _MIN_BYTES, longest, sizes)
        if sum(sizes[:count].tolist()) < _MIN_PAGE_BYTES:
            return None
        samples = []
        # Try the longest paragraph alone first, since it decides nearly all pages that are kept.
        for indices in (longest[:1], longest[1:count]):
            texts = [text[:_SAMPLE_CHARACTERS] for text in block_texts(page, indices)]
            if any(self._language.judge(Document(id=document.id, text=text)) is None for text in texts):
                return None
            samples += texts
        document.text = "\n".join(samples)
        document.scanned = None
        return "other_language"


class CheckedPageLanguage(PageLanguage, takes_batches=True):
    """Drops pages like ``PageLanguage``, and checks on a sample of them whether the later blocks agree.

    The sample is chosen by the documents' ids, so it does not depend on the shards. A sampled page is dropped
    like any other. ``operations.language_loss`` estimates the loss from two counters:

    - ``checked``: dropped pages in the sample.
    - ``wrongly_dropped``: those of them that the later blocks would have kept.

    Args:
        config: settings.
        later_blocks: the filters that extract a page's text and judge its language.
        share: the share of the dropped pages that is checked.
    """

    def __init__(self, config: PageLanguageConfig, later_blocks: Sequence[Filter], share: float) -> None:
        super().__init__(config)
        self._later_blocks = later_blocks
        self._share = share
        self.tally.event("checked", 0)
        self.tally.event("wrongly_dropped", 0)

    def judge(self, document: Document) -> str | None:
        """Judge a page, and pass a copy through the later blocks if it is dropped and in the sample."""
        if draw(document.id, _SAMPLE_SEED) >= self._share:
            return super().judge(document)
        # Copy the page first, since a dropped page loses its HTML. The block `extract` recognizes a table's
        # row by its file and its layout.
        copy = Document(document.id, "", document.url, dict(document.metadata), document.file_index)
        copy.row_layout = document.row_layout
        content = document.content
        copy.text = content.decode() if isinstance(content, bytes) else content
        reason = super().judge(document)
        if reason is not None:
            self.tally.event("checked")
            if all(block.judge(copy) is None for block in self._later_blocks):
                self.tally.event("wrongly_dropped")
        return reason
