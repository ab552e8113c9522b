"""Faster n-gram counts for datatrove's ``GopherRepetitionFilter``.

Most n-grams occur once, and so add nothing to any count. A polynomial rolling hash, computed with numpy,
rules these out. The remaining n-grams are compared as strings, so a hash collision costs time but cannot
change a result.
"""

import numpy as np
import numpy.typing as npt

_BASE = 0x7F4A7C15
_INVERSE = pow(_BASE, -1, 2**32)


class RepeatedNgrams:
    """Finds the repeated n-grams in a list of words, which it hashes only once for all n."""

    def __init__(self) -> None:
        self._words: list[str] | None = None

    def list_contenders(self, words: list[str], n: int) -> list[str]:
        """Return the occurrences of the most frequent n-gram, or of the earliest one in a tie.

        This replaces datatrove's ``get_n_grams``, whose caller needs only that n-gram and its count. After a
        hash collision, all n-grams are returned.
        """
        if len(words) < n:
            return []
        hashes = self._hash(words, n)
        distinct, counts = np.unique(hashes, return_counts=True)
        top_hashes = distinct[counts == counts.max()]
        is_top = _is_among(hashes, top_hashes)
        # The first top hash in the text breaks a tie. Find all n-grams with that hash.
        starts = (hashes == hashes[is_top.argmax()]).nonzero()[0].tolist()
        ngrams = [" ".join(words[start : start + n]) for start in starts]
        if len(set(ngrams)) == 1:
            return ngrams
        return [" ".join(words[start : start + n]) for start in range(len(hashes))]

    def count_repeated(self, words: list[str], n: int) -> int:
        """Return the number of characters in n-grams that repeat an earlier one, without overlaps."""
        seen = set()
        num_characters = 0
        end = 0
        for start in self._find_candidates(words, n):
            if start >= end:
                ngram = "".join(words[start : start + n])
                if ngram in seen:
                    num_characters += len(ngram)
                    end = start + n
                seen.add(ngram)
        return num_characters

    def _find_candidates(self, words: list[str], n: int) -> list[int]:
        """Return the start positions of the n-grams that share their hash with another n-gram."""
        if len(words) < n:
            return []
        hashes = self._hash(words, n)
        ordered = np.sort(hashes)
        repeated = ordered[1:][ordered[1:] == ordered[:-1]]
        if not len(repeated):
            return []
        is_candidate = _is_among(hashes, repeated)
        starts: list[int] = is_candidate.nonzero()[0].tolist()
        return starts

    def _hash(self, words: list[str], n: int) -> npt.NDArray[np.uint32]:
        """Return the hash of each n-gram, computed from its characters without spaces."""
        if words is not self._words:
            self._hash_prefixes(words)
        return np.asarray((self._sums[n:] - self._sums[:-n]) * self._shifts[:-n])

    def _hash_prefixes(self, words: list[str]) -> None:
        """Compute the polynomial hash, modulo 2 ** 32, of the text up to each word boundary.

        The difference of two such sums covers one n-gram. Multiplying it by ``_shifts`` cancels the n-gram's
        offset, so that equal n-grams get equal hashes.
        """
        codes = np.frombuffer(("\0" + "".join(words)).encode("utf-32-le", "surrogatepass"), np.uint32)
        ends = np.fromiter(map(len, ["", *words]), np.intp, len(words) + 1).cumsum()
        self._sums = (_list_powers(_BASE, len(codes)) * codes).cumsum(dtype=np.uint32)[ends]
        self._shifts = _list_powers(_INVERSE, len(codes))[ends]
        self._words = words


def _list_powers(base: int, count: int) -> npt.NDArray[np.uint32]:
    return np.full(count, base, np.uint32).cumprod(dtype=np.uint32)


def _is_among(hashes: npt.NDArray[np.uint32], ordered: npt.NDArray[np.uint32]) -> npt.NDArray[np.bool_]:
    """Return ``np.isin(hashes, ordered)`` for an ``ordered`` that is sorted and not empty."""
    return np.asarray(ordered.take(ordered.searchsorted(hashes), mode="clip") == hashes)
