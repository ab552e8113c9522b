"""Read the ids and document borders of one Megatron, OLMo or datatrove token file.

``shards`` wraps ``ForeignIds`` as a token shard. These formats do not identify their tokenizer, so the ids
are checked against the input's tokenizer: they must be in its vocabulary, have a plausible width, and end
documents with its end token. In a file without an index, documents are found by searching for the end token.
"""

import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.errors import ConfigError, FormatError
from tokenmill.tokens.foreign import Declaration, declaration_fix, read_array, read_layout

_NUM_SAMPLED_IDS = 4096
_NUM_SAMPLED_DOCUMENTS = 16
_MIN_IDS_FOR_WIDTH_CHECK = 64
"""The fewest ids from which "every second id is zero" is taken as a sign of a too narrow dtype."""
_NEARBY_IDS = 4096
"""The initial margin around a range, in ids, that is searched for document borders."""
_SCANNED_IDS = 1 << 22
"""Number of ids that a scan for end tokens reads at a time."""


class ForeignIds:
    """The token ids of a Megatron, OLMo or datatrove file.

    Opening the file checks a sample of its ids, and each read checks the ids that it returns.

    Raises:
        InputError: the file or its index is missing.
        FormatError: the file or its index is truncated or damaged.
        ConfigError: the dtype is unknown or wrong, or the ids come from another tokenizer.
    """

    def __init__(self, url: str, declared: Declaration) -> None:
        self._url = url
        self._declared = declared
        self.layout = read_layout(url, declared.dtype)
        self._check_width(self.read(0, _NUM_SAMPLED_IDS))
        if declared.end_id is not None and self.layout.num_tokens:
            self._check_end_token()

    def read(self, start: int, end: int) -> NDArray[Any]:
        """Return the ids [start, end), or raise ``ConfigError`` if one is outside the vocabulary."""
        layout = self.layout
        ids = read_array(layout.file, layout.start_bytes, layout.dtype, range(layout.num_tokens)[start:end])
        vocab_size = self._declared.vocab_size
        if len(ids) and (int(ids.max()) >= vocab_size or int(ids.min()) < 0):
            bad_position = int(np.flatnonzero((ids < 0) | (ids >= vocab_size))[0])
            raise ConfigError(
                "a token file has an id outside the vocabulary, so the tokenizer or the dtype is wrong",
                where=f"{self._url}, token {start + bad_position}",
                expected=f"0 … {vocab_size - 1}",
                got=f"{ids[bad_position]}, read as {layout.dtype.name}",
                fix="put the tokenizer.json that made the file into the input; without an index, also check "
                "dtype in tokens.json",
            )
        return ids

    def ends_within_document(self) -> bool:
        """Return whether documents have an end token, and the file's last id is another one."""
        last_ids = self.read(self.layout.num_tokens - 1, self.layout.num_tokens)
        return self._declared.end_id is not None and bool((last_ids != self._declared.end_id).any())

    def count_documents(self) -> int:
        """Return the number of documents. Without an index, the first call scans the whole file."""
        return self.layout.num_documents if self.layout.read_ends else len(self._scanned_ends)

    def read_ends(self, first: int, last: int) -> NDArray[Any]:
        """Return the exclusive end position of each of the documents [first, last), as uint64."""
        first, last, _ = slice(first, last).indices(self.count_documents())
        return self.layout.read_ends(first, last) if self.layout.read_ends else self._scanned_ends[first:last]

    def find_borders(self, start: int, end: int) -> NDArray[np.int64]:
        """Return the borders of the documents that hold the ids [start, end), without using an index.

        The result is as for ``shards.document_borders``. The search for end tokens widens until it has found
        a border on both sides.
        """
        num_tokens = self.layout.num_tokens
        if self._declared.end_id is None:
            return np.array([0, num_tokens], np.int64)
        margin = _NEARBY_IDS
        while True:
            low = max(0, start - margin)
            high = min(num_tokens, end + margin)
            file_start = np.array([0] if low == 0 else [], np.int64)
            borders = np.concatenate([file_start, self._find_ends(low, high)])
            num_borders_before = int(np.searchsorted(borders, start, side="right"))
            closing_index = int(np.searchsorted(borders, end))
            has_both_borders = num_borders_before > 0 and closing_index < len(borders)
            searched_whole_file = high - low == num_tokens
            if has_both_borders or searched_whole_file:
                return borders[num_borders_before - 1 : closing_index + 1]
            margin *= 4

    def _find_ends(self, start: int, end: int) -> NDArray[np.int64]:
        """Return the position after each end token in the ids [start, end), and after the file's last id.

        The end of the file is included only if the range reaches it.
        """
        is_end = self.read(start, end) == self._declared.end_id
        if end >= self.layout.num_tokens:
            is_end[-1:] = True  # the last of shuffled chunks ends within a document
        return np.flatnonzero(is_end).astype(np.int64) + start + 1

    @functools.cached_property
    def _scanned_ends(self) -> NDArray[Any]:
        """The end position of each document, found by scanning the whole file for end tokens."""
        num_tokens = self.layout.num_tokens
        if self._declared.end_id is None or not num_tokens:
            return np.array([num_tokens] if num_tokens else [], np.uint64)
        starts = range(0, num_tokens, _SCANNED_IDS)
        ends = [self._find_ends(start, start + _SCANNED_IDS) for start in starts]
        return np.concatenate(ends).astype(np.uint64)

    def _check_width(self, ids: NDArray[Any]) -> None:
        """Raise ``ConfigError`` if the file's dtype seems too narrow for its ids.

        When wide ids are read as narrow ones, every second value is the high half of an id, which is often
        zero.
        """
        dtype = self.layout.dtype
        max_id = int(np.iinfo(dtype).max)
        too_narrow = max_id < self._declared.vocab_size - 1
        every_second_is_zero = len(ids) >= _MIN_IDS_FOR_WIDTH_CHECK and ids[::2].any() and not ids[1::2].any()
        if too_narrow or every_second_is_zero:
            cause = f"whose largest value is {max_id}" if too_narrow else "in which every second id is 0"
            raise ConfigError(
                "a token file does not match the dtype or the tokenizer",
                where=self._url,
                expected=f"ids of a vocabulary of {self._declared.vocab_size}",
                got=f"{dtype.name}, {cause}",
                fix="put the tokenizer.json that made the file into the input; for wider ids and no index: "
                + declaration_fix(f'"dtype": "uint{min(64, 16 * dtype.itemsize)}"'),
            )

    def _check_end_token(self) -> None:
        """Raise an error unless the file's documents end with the declared end token.

        This also detects a file that was written by a tokenizer with a smaller vocabulary.
        """
        end_id = self._declared.end_id
        layout = self.layout
        last_id = int(self.read(layout.num_tokens - 1, layout.num_tokens)[0])
        if last_id == end_id:
            return
        # The fix suggests no id: the file's last id may be any word, which would then split the documents.
        declaration_hint = (
            "if the documents have no end token, as with datatrove's eos_token=None: "
            + declaration_fix('"end_id": null')
            + "; if the file was written with another end token, put its id in place of null"
        )
        if layout.read_ends is None and not layout.may_be_chunked:
            raise FormatError(
                "a token file does not end with the end token: it is truncated, or the tokenizer or the "
                "dtype is wrong",
                where=self._url,
                expected=f"id {end_id}",
                got=f"id {last_id}, read as {layout.dtype.name}",
                fix="copy it again, or use the tokenizer.json that made it; if it holds shuffled chunks, "
                f"rename it to NAME.ds; {declaration_hint}",
            )
        if not self._has_ended_document():
            stated = f" ({layout.tokenizer_name!r})" if layout.tokenizer_name else ""
            raise ConfigError(
                "the documents of a token file do not end with the tokenizer's end token",
                where=self._url,
                expected=f"id {end_id}",
                got="no document near the start of the file ends with it",
                fix=f"put the tokenizer.json that made the file{stated} into the input; {declaration_hint}",
            )

    def _has_ended_document(self) -> bool:
        """Return whether one of the first documents ends with the end token.

        A document that is cut at the end of a chunk has no end token.
        """
        layout = self.layout
        if layout.read_ends is None:
            return len(self._find_first_ends()) > 0
        ends = self.read_ends(0, _NUM_SAMPLED_DOCUMENTS).tolist()
        if any(self.read(end - 1, end)[0] == self._declared.end_id for end in ends if end):
            return True
        if not layout.may_be_chunked:
            return False
        # The index also lists the end of each chunk, and a book fills hundreds of chunks. So search for end
        # tokens instead, and accept them if the index lists each of them as a document's end.
        found_ends = self._find_first_ends()
        return len(found_ends) > 0 and bool(np.isin(found_ends, self.read_ends(0, int(found_ends[-1]))).all())

    def _find_first_ends(self) -> NDArray[Any]:
        """Return the position after each of the first few end tokens, searching only a file's start."""
        num_ids = _NUM_SAMPLED_IDS
        while True:
            found = np.flatnonzero(self.read(0, num_ids) == self._declared.end_id) + 1
            if len(found) or num_ids >= min(_SCANNED_IDS, self.layout.num_tokens):
                return found
            num_ids *= 4
