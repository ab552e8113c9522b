"""Check that bytes are valid UTF-8 without decoding them (RFC 3629, section 4).

``flat_lines`` uses this to pass the texts of JSON lines on as bytes. Decoding them only to check them would
slow down tokenization.
"""

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_lean

_ESCAPE = 0x1B


def is_plain_utf8(data: bytes) -> bool:
    """Return whether bytes are valid UTF-8 that can be used without further checks.

    The result is False if they contain NUL or ESC, which JSON forbids. It is also False unless the
    first three bytes and the last byte are ASCII, which lets the kernel ignore the edges.
    """
    edge_bytes = data[:3] + data[-1:]
    if not edge_bytes.isascii() or 0 in edge_bytes or _ESCAPE in edge_bytes:
        return False
    return not _has_fault(np.frombuffer(data, np.uint8))


@compiled_lean
def _has_fault(data: npt.NDArray[np.uint8]) -> bool:
    """Return whether any byte from the fourth on is invalid, given the three bytes before it.

    The loop has no branches, so that it compiles to vector instructions.
    """
    found = False
    for index in range(len(data) - 3):
        byte = data[np.uint64(index + 3)]
        before = data[np.uint64(index + 2)]
        needs_continuation = (
            (before >= 0xC0) | (data[np.uint64(index + 1)] >= 0xE0) | (data[np.uint64(index)] >= 0xF0)
        )
        is_misplaced = needs_continuation != ((byte >= 0x80) & (byte < 0xC0))
        is_banned = (byte == 0) | (byte == _ESCAPE) | (byte == 0xC0) | (byte == 0xC1) | (byte > 0xF4)
        is_overlong = ((before == 0xE0) & (byte < 0xA0)) | ((before == 0xF0) & (byte < 0x90))
        is_no_character = ((before == 0xED) & (byte >= 0xA0)) | ((before == 0xF4) & (byte >= 0x90))
        found |= is_misplaced | is_banned | is_overlong | is_no_character
    return found
