"""Report on a tokenizer: its longest, last and most frequent tokens, and its fertility."""

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from tokenmill.data.document import Document, batched
from tokenmill.data.words import words_of
from tokenmill.errors import ConfigError
from tokenmill.telemetry import Report
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

_SHOWN, _BATCH = 20, 128


@dataclass(kw_only=True)
class Fertility:
    """Counts from which a language's tokens per word follow."""

    documents: int = 0
    words: int = 0
    """Words, as the filters count them."""
    tokens: int = 0
    num_bytes: int = 0
    """Bytes of UTF-8."""

    def row(self, language: str) -> list[Any]:
        """A row of the report: ratios are unknown without words or tokens."""
        per_word = round(self.tokens / self.words, 3) if self.words else "unknown"
        per_token = round(self.num_bytes / self.tokens, 3) if self.tokens else "unknown"
        return [language, self.documents, self.words, self.tokens, per_word, per_token]


def measure(
    tokenizer: Tokenizer, documents: Iterable[Document]
) -> tuple[dict[str, Fertility], np.ndarray[Any, np.dtype[np.int64]]]:
    """Fertility per ``language`` of the metadata, sorted, and [vocab_size] occurrences of each id."""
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
    """A readable token, with ␣ for spaces and ⏎ for line ends; its raw name if it is not valid text."""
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
    """Report on a tokenizer, measured on ``documents``; ``seen`` are extra rows about its training data."""
    names = [_name_of(tokenizer, token_id) for token_id in range(tokenizer.vocab_size)]
    fertility, counts = measure(tokenizer, documents)
    top = np.argsort(-counts, kind="stable")[:_SHOWN]
    rows = [
        ["token ids", tokenizer.vocab_size],
        *seen,
        ["longest tokens", " ".join(heapq.nsmallest(_SHOWN, names, key=lambda name: (-len(name), name)))],
        ["last tokens", " ".join(names[-_SHOWN:])],
    ]
    if counts.any():
        rows.append(["most frequent tokens", " ".join(f"{names[index]}·{counts[index]}" for index in top)])
        rows.append(["ids that do not occur in the sample", int((counts == 0).sum())])
    report.table("Tokenizer", columns=["what", "value"], rows=rows)
    if fertility:
        columns = ["language", "documents", "words", "tokens", "tokens per word", "bytes per token"]
        table = [totals.row(language) for language, totals in fertility.items()]
        report.table("Fertility of the tokenizer", columns=columns, rows=table)
