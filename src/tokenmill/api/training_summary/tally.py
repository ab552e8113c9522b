"""The counters in which a training summary adds up the tokens that a model has read.

``pretraining`` and ``tuning`` fill a ``ContentTally``, and ``facts`` turns it into the summary's figures.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from tokenmill.api.training_summary.datasets import SourceDataset

GAPS = {
    "no_provenance": "are from token files that do not record their documents",
    "shards_gone": "are from token files that were released, deleted or changed",
    "documents_gone": "are from documents whose files were released, deleted or changed, or are unknown",
    "not_matched": "are from documents that were not found by their id and URL, or found with other metadata",
    "removed": "are from documents that were removed, with URL, language and date, after they were read",
    "examples": "are from examples for fine-tuning, which record no URL, language or date",
}
"""The reasons why the metadata of some tokens is unknown. Each text follows a number of tokens."""


class DocumentTraits(NamedTuple):
    """The metadata of a document that a summary counts. A string is empty if its value is not recorded."""

    language: str = ""
    month: str = ""
    """The month of the document's date, as YYYY-MM."""
    licence: str = ""
    is_examined: bool = False
    """Whether the page's HTTP headers and meta tags were searched for opt-outs."""
    has_robots_txt: bool = False
    is_opted_out: bool = False
    gap: str = ""
    """A key of ``GAPS`` if the metadata could not be read."""


@dataclass(kw_only=True)
class DatasetTally:
    """The counts of the tokens that a model has read from one data set."""

    tokens: Counter[DocumentTraits] = field(default_factory=Counter)
    """The tokens by their documents' traits, counting repetitions."""
    distinct_tokens: int = 0
    """The number of tokens, counting each only once."""
    documents: int = 0
    """The number of documents or examples of which at least one token was read."""
    has_distinct_tokens: bool = True
    """False if ``distinct_tokens`` is incomplete."""
    has_documents: bool = True
    """False if ``documents`` is incomplete."""


@dataclass(kw_only=True)
class InputCount:
    """The tokens that one training run has read of one input."""

    name: str
    tokens: int = 0
    epochs: float | None = None
    """The number of passes over the input, or None if it is unknown."""


@dataclass(kw_only=True)
class ContentTally:
    """The counts of all tokens that a model has read, by data set and by domain."""

    datasets: defaultdict[SourceDataset, DatasetTally] = field(
        default_factory=lambda: defaultdict(DatasetTally)
    )
    domains: defaultdict[bool, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """The tokens by domain, separately for public (True) and other (False) data sets."""
    notes: list[str] = field(default_factory=list)

    def add_unknown(
        self, dataset: SourceDataset, gap: str, tokens: int, distinct: int | None, documents: int | None
    ) -> None:
        """Add tokens whose metadata is unknown for the reason ``gap``. Pass None for an unknown count."""
        tally = self.datasets[dataset]
        tally.tokens[DocumentTraits(gap=gap)] += tokens
        tally.distinct_tokens += distinct or 0
        tally.documents += documents or 0
        tally.has_distinct_tokens &= distinct is not None
        tally.has_documents &= documents is not None

    def note(self, text: str) -> None:
        """Add a sentence about the limits of the count, once."""
        if text not in self.notes:
            self.notes.append(text)
