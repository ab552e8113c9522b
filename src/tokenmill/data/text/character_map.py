"""Apply a function that rewrites single characters to whole texts, at the same speed in every script.

``str.translate`` does the same, but looks up each character in a dictionary unless the text is ASCII.
"""

import unicodedata
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_lean

_NUM_CODE_POINTS = 0x110000
_MAX_RESULT_BYTES = 12  # three characters of four bytes
# Negative entries in the table of sizes, which mark characters without a stored result.
_UNSEEN = -1
_NEEDS_CONTEXT = -2


class CharacterMap:
    """Remembers what a function makes of each character, and rewrites texts from that table.

    Args:
        rewrite: a function whose result for a text is its results for the characters, joined. It may also
            reorder combining marks as Unicode normalisation does, since it gets the whole text if it keeps
            such a mark.
    """

    def __init__(self, rewrite: Callable[[str], str]) -> None:
        self._rewrite = rewrite
        self._sizes = np.full(_NUM_CODE_POINTS, _UNSEEN, np.int8)
        self._results = np.zeros((_NUM_CODE_POINTS, _MAX_RESULT_BYTES), np.uint8)

    def apply(self, text: str) -> bytes:
        """Return the rewritten text as UTF-8."""
        codes = np.frombuffer(text.encode("utf-32-le", "surrogatepass"), np.uint32)
        size = _sum_sizes(codes, self._sizes)
        if size == _UNSEEN:
            for code in np.unique(codes[self._sizes[codes] == _UNSEEN]).tolist():
                self._add(code)
            size = _sum_sizes(codes, self._sizes)
        if size == _NEEDS_CONTEXT:
            return self._rewrite(text).encode()
        output = np.empty(size, np.uint8)
        _write_results(codes, self._sizes, self._results, output)
        return output.tobytes()

    def _add(self, code: int) -> None:
        result = self._rewrite(chr(code))
        data = result.encode()
        self._results[code, : len(data)] = list(data)
        self._sizes[code] = _NEEDS_CONTEXT if any(map(unicodedata.combining, result)) else len(data)


@compiled_lean
def _sum_sizes(codes: npt.NDArray[np.uint32], sizes: npt.NDArray[np.int8]) -> int:
    """Return the size of the rewritten text in bytes, or the first negative entry of ``sizes`` for it."""
    total = 0
    for code in codes:
        size = np.int64(sizes[code])
        if size < 0:
            return int(size)
        total += int(size)
    return total


@compiled_lean
def _write_results(
    codes: npt.NDArray[np.uint32],
    sizes: npt.NDArray[np.int8],
    results: npt.NDArray[np.uint8],
    output: npt.NDArray[np.uint8],
) -> None:
    end = 0
    for code in codes:
        size = sizes[code]
        if size == 1:  # the most frequent case, without the cost of a loop
            output[np.uint64(end)] = results[code, 0]
        else:
            for index in range(size):
                output[np.uint64(end + index)] = results[code, index]
        end += size
