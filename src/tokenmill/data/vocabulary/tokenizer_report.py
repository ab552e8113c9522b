"""Add a description of a tokenizer to a job's report.

The report shows the longest, last and most frequent tokens, and the fertility (tokens per word) in each
language. The jobs in ``data.tokenize`` and the tokenizer training call ``add_to_report``.
"""

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from tokenmill.data.document import Document, batched
from tokenmill.data.words import words_of
from tokenmill.errors import ConfigError
from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.tokens.tokenizer import Tokenizer

_SHOWN = 20
_BATCH = 128


@dataclass(kw_only=True)
class Fertility:
    """The counts from which the tokens per word of one language are computed."""

    documents: int = 0
    words: int = 0
    """Number of words, counted as the filters count them."""
    tokens: int = 0
    num_bytes: int = 0
    """Size of the text in UTF-8."""

    def row(self, language: str) -> list[Any]:
        """Return a row of the fertility table. A ratio is "unknown" if its denominator is 0."""
        per_word = round(self.tokens / self.words, 3) if self.words else "unknown"
        per_token = round(self.num_bytes / self.tokens, 3) if self.tokens else "unknown"
        return [language, self.documents, self.words, self.tokens, per_word, per_token]


def measure(
    tokenizer: Tokenizer, documents: Iterable[Document]
) -> tuple[dict[str, Fertility], np.ndarray[Any, np.dtype[np.int64]]]:
    """Encode documents, and return the fertility of each language and the count of each token id.

    The languages come from the metadata key ``language``, and are sorted. The counts have shape [vocab_size].
    """
    by_language: dict[str, Fertility] = {}
    counts = np.zeros(tokenizer.vocab_size, np.int64)
    for batch in batched(documents, _BATCH):
        encoded = tokenizer.encode_flat([document.text for document in batch])
        counts += np.bincount(encoded.ids, minlength=tokenizer.vocab_size)
        for index, document in enumerate(batch):
            fertility = by_language.setdefault(
                str(document.metadata.get("language") or "unknown"), Fertility()
            )
            fertility.documents += 1
            fertility.words += len(words_of(document))
            fertility.tokens += len(encoded.text(index))
            fertility.num_bytes += len(document.text.encode())
    return dict(sorted(by_language.items())), counts


def display_token(tokenizer: Tokenizer, token_id: int) -> str:
    """Return a token as readable text, with ␣ for spaces and ⏎ for line ends.

    A token that is not valid text by itself is shown by its raw name.
    """
    text = tokenizer.decode([token_id])
    if not text or "\ufffd" in text:
        return tokenizer.token(token_id)
    return text.replace(" ", "␣").replace("\n", "⏎").replace("\r", "␍").replace("\t", "⇥")


def _name_of(tokenizer: Tokenizer, token_id: int) -> str:
    try:
        return display_token(tokenizer, token_id)
    except ConfigError:  # some tokenizers leave ids unused
        return ""


def add_to_report(
    report: Report, tokenizer: Tokenizer, documents: Iterable[Document], seen: Sequence[Sequence[Any]]
) -> None:
    """Add tables about a tokenizer to a report, measuring it on ``documents``.

    ``seen`` holds extra table rows that describe its training data.
    """
    names = [_name_of(tokenizer, token_id) for token_id in range(tokenizer.vocab_size)]
    fertility, counts = measure(tokenizer, documents)
    most_frequent_ids = np.argsort(-counts, kind="stable")[:_SHOWN]
    rows = [
        ["token ids", tokenizer.vocab_size],
        *seen,
        ["longest tokens", " ".join(heapq.nsmallest(_SHOWN, names, key=lambda name: (-len(name), name)))],
        ["last tokens", " ".join(names[-_SHOWN:])],
    ]
    if counts.any():
        rows.append(
            [
                "most frequent tokens",
                " ".join(f"{names[index]}·{counts[index]}" for index in most_frequent_ids),
            ]
        )
        rows.append(["ids that do not occur in the sample", int((counts == 0).sum())])
    report.table("Tokenizer", columns=["what", "value"], rows=rows)
    if fertility:
        columns = ["language", "documents", "words", "tokens", "tokens per word", "bytes per token"]
        table = [totals.row(language) for language, totals in fertility.items()]
        report.table("Fertility of the tokenizer", columns=columns, rows=table)
