"""Copies the standard output of a long command into the log, where ``tokenmill logs -f`` follows it.

The output of a command is also its result, and may be gigabytes of data. So the log gets only text, only of
commands that run for a while, and only about as much as a person could read.
"""

import sys
import time

__all__: list[str] = []

DELAY_SECONDS = 2.0
_MAX_BURST_BYTES = 1 << 16
_BYTES_PER_SECOND = 1 << 11


class LiveOutput:
    """The part of one command's output that is not in the log yet."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._pending = bytearray()
        self._num_logged_bytes = 0
        self._num_dropped_bytes = 0
        self._is_binary = False

    def add(self, data: bytes) -> None:
        """Take the next bytes of the output."""
        self._is_binary = self._is_binary or b"\0" in data
        if self._is_binary:
            return
        self._pending += data
        seconds = time.monotonic() - self._started
        allowed_bytes = int(_MAX_BURST_BYTES + _BYTES_PER_SECOND * seconds) - self._num_logged_bytes
        if len(self._pending) > allowed_bytes:
            # Only whole lines go, since the rest of a secret that is cut in two would not be recognized.
            end = self._find_last_line_end()
            self._num_dropped_bytes += end
            del self._pending[:end]
            self._is_binary = len(self._pending) > _MAX_BURST_BYTES  # no text has such lines
        self.flush()

    def flush(self, *, is_last: bool = False) -> None:
        """Log the whole lines so far, unless the command has only just started."""
        if self._is_binary or time.monotonic() - self._started < DELAY_SECONDS:
            return
        if is_last and self._pending and not self._pending.endswith(b"\n"):
            self._pending += b"\n"
        end = self._find_last_line_end()
        if self._num_dropped_bytes and (end or is_last):
            sys.stderr.buffer.write(b"(%d bytes of stdout are not logged)\n" % self._num_dropped_bytes)
            self._num_dropped_bytes = 0
        sys.stderr.buffer.write(self._pending[:end])
        self._num_logged_bytes += end
        del self._pending[:end]

    def _find_last_line_end(self) -> int:
        return max(self._pending.rfind(b"\n"), self._pending.rfind(b"\r")) + 1
