"""Encode batches of documents for the jobs of ``tokenize``.

Text is encoded with the fast ``gigatoken`` library where possible, and otherwise with the slower
``tokenizers``. Each shard compares the two encoders on a sample of its first documents.
"""

import contextlib
import itertools
from collections.abc import Sequence
from dataclasses import replace

from tokenmill.data.code.layout import RepositoryLayout, encode_repositories
from tokenmill.data.document import Document
from tokenmill.data.document_columns import list_field
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.data.text.html_detection import is_html
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Job, Task
from tokenmill.tokens.engine import Encoded, may_have_huge_word
from tokenmill.tokens.tokenizer import Tokenizer

_CHECKED_TEXTS = 32
_CHECKED_CHARACTERS = 4000
_FULLY_CHECKED_BYTES = 200_000_000
"""Shard size from which the two encoders are compared on ``_CHECKED_CHARACTERS`` per text.

Smaller shards, except the first, compare shorter prefixes. Otherwise a job of many small shards would spend
much of its time in the slow encoder.
"""


class BatchEncoder:
    """Encodes the batches of one stream of documents, and counts the bytes of their text."""

    def __init__(
        self, task: Task, tokenizer: Tokenizer, layout: RepositoryLayout | None, *, append_end_token: bool
    ) -> None:
        self._task = task
        self._tokenizer = tokenizer
        self._layout = layout
        self._end = [tokenizer.end_id] if append_end_token else _find_appended_ids(tokenizer)
        self._num_checked = 0
        self._checked_characters = _choose_checked_characters(task)
        self._num_bytes = 0
        self._num_slow_bytes = 0

    def encode(self, batch: Sequence[Document]) -> tuple[Sequence[Document], Encoded]:
        """Return the documents, with texts that are valid Unicode, and their ids."""
        tokenizer = self._tokenizer
        texts = list_field(batch, "text")
        encoded = self._encode_packed(texts) if isinstance(texts, PackedTexts) else None
        if encoded is not None:
            return batch, encoded
        valid, utf8 = _encode_utf8(batch)
        texts = list_field(valid, "text")
        if texts and self._num_checked < _CHECKED_TEXTS:
            self._check(texts)
        slow_before = tokenizer.num_slow_bytes
        if self._layout:
            ids = encode_repositories(valid, self._layout, tokenizer).between((), self._end)
        else:
            ids = tokenizer.encode_flat(texts, utf8=utf8, end=self._end)
        ids = ids.between(tokenizer.special.begin, ())
        # Update the counts last, since the guard repeats a batch that fails and would count it twice.
        if num_pages := _count_raw_pages(valid, utf8):
            self._task.counters.add("html_documents", num_pages)
        self._num_bytes += sum(map(len, utf8))
        self._num_slow_bytes += tokenizer.num_slow_bytes - slow_before
        return valid, ids

    def report(self) -> None:
        """Add the bytes of text that each encoder has encoded to the task's counters and report."""
        task = self._task
        encoder = self._tokenizer.encoder
        # The difference can be negative: a repository's layout adds file names, which are not counted.
        num_fast_bytes = max(0, self._num_bytes - self._num_slow_bytes) if encoder == "gigatoken" else 0
        rows = [("gigatoken", num_fast_bytes), ("tokenizers", self._num_bytes - num_fast_bytes)]
        task.counters.merge({f"encoder/{name}_bytes": count for name, count in rows})
        task.report.bars("Text by encoder", unit="bytes", rows=rows)
        task.counters.add("text_bytes", self._num_bytes)
        task.counters.add(f"encoder/{encoder}_shards", 1)
        task.report.bars("Encoder", unit="shards", rows=[(encoder, 1)])
        task.log.info("%d bytes of text, encoded by %s", self._num_bytes, encoder)

    def _encode_packed(self, texts: PackedTexts) -> Encoded | None:
        """Return the ids of texts that the reader has left in UTF-8, or None if they must be decoded."""
        # deferred: the module needs Numba, which a small job does not
        from tokenmill.data.joined_texts import join_texts

        if self._num_checked < _CHECKED_TEXTS:
            self._check(texts)
        sizes = texts.sizes
        if may_have_huge_word(sizes.max()):
            return None
        joined = join_texts(texts)
        if any(is_html(texts[index]) for index in joined.with_tags):
            return None  # counting raw pages needs the documents' metadata
        encoded = self._tokenizer.encode_joined(joined.parts, joined.rare_utf8, self._end)
        if encoded is None:
            return None
        encoded = encoded.between(self._tokenizer.special.begin, ())
        self._num_bytes += int(sizes.sum())
        return encoded

    def _check(self, texts: Sequence[str]) -> None:
        """Compare the two encoders on some of the texts, until ``_CHECKED_TEXTS`` have been checked.

        With small input files, the sample is spread over several batches.
        """
        num_missing = _CHECKED_TEXTS - self._num_checked
        stride = max(1, len(texts) // num_missing)
        sample = [text[: self._checked_characters] for text in texts[::stride][:num_missing]]
        _refuse_dropped_text(self._tokenizer, sample, self._task.job)
        num_different = self._tokenizer.check(sample)
        self._task.counters.add("encoder/checked_texts", len(sample))
        self._task.counters.add("encoder/different_texts", num_different)
        if num_different or not self._num_checked:
            _warn_about_encoder(self._tokenizer, self._task)
        self._num_checked += len(sample)


def _refuse_dropped_text(tokenizer: Tokenizer, sample: Sequence[str], job: Job) -> None:
    """Raise InputError if the tokenizer has no tokens for more of a sample than the job tolerates."""
    share = tokenizer.measure_dropped_share(sample)
    if share > job.tolerance.broken_share:
        raise InputError(
            "the tokenizer would drop text, because it lacks tokens for its characters",
            where=f"job {job.name}",
            expected=f"at most {job.tolerance.broken_share:.1%} of a sample of the text",
            got=f"{share:.1%}",
            fix="use a tokenizer that covers all bytes, or accept the loss: "
            f"--set jobs.{job.name}.tolerance.broken_share=1",
        )


def _choose_checked_characters(task: Task) -> int:
    """Return how many characters of each sampled text are compared between the two encoders."""
    num_bytes = sum(piece.end - piece.start for pieces in task.shard.inputs.values() for piece in pieces)
    if task.shard.index == 0 or num_bytes >= _FULLY_CHECKED_BYTES:
        return _CHECKED_CHARACTERS
    return max(_CHECKED_CHARACTERS // 10, _CHECKED_CHARACTERS * num_bytes // _FULLY_CHECKED_BYTES)


def _find_appended_ids(tokenizer: Tokenizer) -> list[int]:
    """Return the ids that the post-processor of a tokenizer.json puts after a text."""
    encoding = tokenizer.backend().encode("a", add_special_tokens=True)
    # Count the special tokens at the end of an encoded sample text.
    num_appended = sum(itertools.takewhile(bool, reversed(encoding.special_tokens_mask)))
    return list(encoding.ids[len(encoding.ids) - num_appended :])


def _count_raw_pages(batch: Sequence[Document], utf8: Sequence[bytes]) -> int:
    """Count the documents that are raw HTML. Source files are exempt, since their markup is wanted."""
    texts = list_field(batch, "text")
    bracket = ord("<")  # the search for a byte is much faster than that for a character
    with_tags = [index for index, data in enumerate(utf8) if not data[:1].isalnum() and bracket in data]
    return sum(is_html(texts[index]) and "repository" not in batch[index].metadata for index in with_tags)


def _warn_about_encoder(tokenizer: Tokenizer, task: Task) -> None:
    if tokenizer.ignored_options:
        task.log.warning("the tokenizer.json sets %s, which is ignored", tokenizer.ignored_options)
    if tokenizer.encoder_note:
        task.log.warning("encoding with %s, which is slower: %s", tokenizer.encoder, tokenizer.encoder_note)


def _encode_utf8(batch: Sequence[Document]) -> tuple[Sequence[Document], list[bytes]]:
    """Return the documents and their texts in UTF-8. Half a surrogate pair becomes U+FFFD, as in readers."""
    with contextlib.suppress(UnicodeEncodeError):
        return batch, list(map(str.encode, list_field(batch, "text")))
    valid = [
        replace(document, text=document.text.encode("utf-16", "surrogatepass").decode("utf-16", "replace"))
        for document in batch
    ]
    return valid, [document.text.encode() for document in valid]
