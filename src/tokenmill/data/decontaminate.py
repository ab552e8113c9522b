"""The block that drops or masks the documents which hold items of evaluation sets.

``decontaminate_jobs`` builds its index. The kind of index decides the rule: ``contamination.search`` scores
each item, and ``contamination.ngrams`` takes any one shared n-gram for a match.
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill import storage
from tokenmill.data.contamination import ngrams
from tokenmill.data.contamination.columns import append_columns, clip_spans, list_column_texts, mask_columns
from tokenmill.data.contamination.index import SHOWN_CHARACTERS, ItemIndex, read_index
from tokenmill.data.contamination.search import discount_shared_words, find_items
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.row_text import RowText, Span, read_cells
from tokenmill.errors import ConfigError, InputError

_MAX_SHOWN = 8  # example matches that are kept for the report


@dataclass(frozen=True, kw_only=True)
class DecontaminateConfig:
    """Settings of the decontamination."""

    kind: Literal["decontaminate"] = "decontaminate"
    """Block type."""
    index_path: str = ""
    """Path of the index of evaluation items. It may be empty if the job receives the index as an input."""
    action: Literal["drop", "mask"] = "drop"
    """``drop`` removes a contaminated document. ``mask`` replaces only the matching text."""
    min_ngrams: int = 1
    """For an index with ``ngram_words``, the number of matching n-grams that make a document contaminated."""
    replacement: str = " "
    """Replacement for masked text."""


class Decontaminate(Filter, takes_batches=True):
    """Drops or masks documents that contain items of evaluation sets.

    Args:
        config: the block's options.
        word_counts: how many documents of the corpus cover each word of the index, if they were counted.

    Raises:
        ConfigError: no index is named, or ``min_ngrams`` does not apply to it.
        InputError: no such index.
        FormatError: the index is damaged.
        VersionError: the index is of another version.
    """

    def __init__(self, config: DecontaminateConfig, word_counts: Mapping[int, int] | None = None) -> None:
        super().__init__(config.kind)
        self._config = config
        if not config.index_path:
            fix = (
                "--set jobs.JOB.config.blocks.N.index_path=FILE, or use the job "
                "tokenmill.data.decontaminate_jobs.run_filter"
            )
            raise ConfigError("decontamination needs an index", where="index_path", fix=fix)
        self.index = open_index(config.index_path)
        if isinstance(self.index, ItemIndex):
            self.index = discount_shared_words(self.index, word_counts or {})
            self.changes_nothing = not len(self.index.seeds)
            if config.min_ngrams != 1:
                raise ConfigError(
                    "min_ngrams has no effect, because this index scores items and counts no n-grams",
                    where="min_ngrams",
                    fix="remove min_ngrams, or build the index with --set jobs.items.config.ngram_words=12",
                )
        else:
            self.changes_nothing = not len(self.index.ngrams)
        self.shown: list[list[str]] = []

    def judge(self, document: Document) -> str | None:
        """Drop or mask a contaminated document, and record the best matching item in its metadata."""
        return self._judge_text(document, None)

    def judge_row(self, document: Document) -> str | None:
        """Search the text of all columns of a table row, and drop or mask the row if it is contaminated.

        All columns count, since a model also trains on system messages and tool calls.
        """
        return self._judge_text(document, read_cells(document))

    def _judge_text(self, document: Document, row: RowText | None) -> str | None:
        """Judge a document's text, or else the cells of its row, together with its other columns."""
        text = document.text if row is None else row.full_text
        # The rule of the papers searches no other column.
        has_items = isinstance(self.index, ItemIndex) and not self.changes_nothing
        columns = list_column_texts(document, row) if has_items else []
        searched = document
        if row is not None or columns:
            # The metadata names the language, which selects the word splitter.
            searched = Document(document.id, append_columns(text, columns), metadata=document.metadata)
        spans = self._search(searched, document)
        if not spans:
            return None
        if self._config.action == "drop":
            return "contaminated"
        replacement = self._config.replacement
        text_spans = clip_spans(spans, 0, len(text))
        if row is None:
            # Cut the text at the ends of each span, so that the odd pieces are the matches.
            cuts = [0, *itertools.chain.from_iterable(text_spans), len(text)]
            pieces = [text[start:end] for start, end in itertools.pairwise(cuts)]
            is_masked = [index % 2 == 1 for index in range(len(pieces))]
            self.remove_pieces(document, pieces, is_masked, replacement)
        else:
            row.replace_spans(document, text_spans, replacement)
        mask_columns(document, columns, spans, len(text) + 1, replacement)
        return None if document.text.strip() else "contaminated"

    def _search(self, searched: Document, document: Document) -> list[Span]:
        """Return the character spans of ``searched`` that match evaluation items.

        The matches are also counted, and recorded in the metadata of ``document``.
        """
        if self.changes_nothing:
            self.tally.event("unjudged/no_ngrams" if self.index.items else "unjudged/no_evaluation_sets")
            return []
        if isinstance(self.index, ItemIndex):
            return self._search_items(self.index, searched, document)
        return self._search_ngrams(self.index, searched, document)

    def _search_items(self, index: ItemIndex, searched: Document, document: Document) -> list[Span]:
        matches = find_items(index, searched.text)
        if not matches:
            return []
        best = matches[0]
        start, end = best.spans[0]
        self._record(document, [match.item for match in matches], _context(searched.text, (start, end)))
        matched_text = searched.text[start:end][:SHOWN_CHARACTERS]
        document.annotate({"contaminated_text": matched_text, "contaminated_score": round(best.score, 3)})
        return _merge_spans(span for match in matches for span in match.spans)

    def _search_ngrams(self, index: ngrams.NgramIndex, searched: Document, document: Document) -> list[Span]:
        starts, owners = index.find(searched)
        if not len(starts) or len(starts) < self._config.min_ngrams:
            return []
        spans = _merge_spans(index.locate(searched, starts))
        start, end = spans[0]
        self._record(document, owners.tolist(), _context(searched.text, (start, end)))
        matched_text = searched.text[start:end][:SHOWN_CHARACTERS]
        document.annotate({"contaminated_ngram": matched_text, "contaminated_ngrams": len(starts)})
        self.tally.event("ngrams", len(starts))
        return spans

    def _record(self, document: Document, found_items: Sequence[int], context: str) -> None:
        """Name the first of a document's items in its metadata, and count the evaluation sets of all."""
        item = self.index.items[found_items[0]]
        document.annotate({"contaminated_by": item.name})
        for task in sorted({self.index.items[number].task for number in found_items}):
            self.tally.event(f"documents_with/{task}")
        if len(self.shown) < _MAX_SHOWN:
            self.shown.append([item.task, item.id, item.text, context])


def open_index(url: str) -> ItemIndex | ngrams.NgramIndex:
    """Open an index of either kind.

    Raises:
        InputError: the file does not exist.
        FormatError: the file is not an index, or is damaged.
        VersionError: the file has another format version.
    """
    if not storage.exists(url):
        raise InputError(
            "the index of evaluation items is missing",
            where=url,
            fix="--set jobs.JOB.config.blocks.N.index_path=FILE; the entry "
            "tokenmill.data.decontaminate_jobs.run_index builds an index",
        )
    with storage.open_input(url) as file:
        has_ngrams = file.read(len(ngrams.MAGIC)) == ngrams.MAGIC
    return ngrams.NgramIndex(url) if has_ngrams else read_index(url)


def _merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Return spans in ascending order, with those that overlap or touch joined."""
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged


def _context(text: str, span: Span) -> str:
    """Return the start of a matched span with up to 60 characters of text on each side."""
    return text[max(0, span[0] - 60) : min(span[1], span[0] + SHOWN_CHARACTERS) + 60]
