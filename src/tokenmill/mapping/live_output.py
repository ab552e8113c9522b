"""Copies the stdout of a long-running mapped command into the log, for ``tokenmill logs -f``.

A command's stdout is also its result, and may be gigabytes of data. So the log gets only text, only from
commands that run for more than ``DELAY_SECONDS``, and only at about the rate that a person could read.
"""

import sys
import time

DELAY_SECONDS = 2.0
# The rate limit: a command may log this many bytes at once, and earns more for each second that it runs.
_MAX_BURST_BYTES = 1 << 16
_BYTES_PER_SECOND = 1 << 11


class LiveOutput:
    """Buffers one command's stdout, and writes it to the log within the rate limit."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._pending = bytearray()
        self._num_logged_bytes = 0
        self._num_dropped_bytes = 0
        self._is_binary = False

    def add(self, data: bytes) -> None:
        """Add the next bytes of the output. Logging ends for good once the output looks binary."""
        self._is_binary = self._is_binary or b"\0" in data
        if self._is_binary:
            return
        self._pending += data
        seconds = time.monotonic() - self._started
        allowed_bytes = int(_MAX_BURST_BYTES + _BYTES_PER_SECOND * seconds) - self._num_logged_bytes
        if len(self._pending) > allowed_bytes:
            # Drop only whole lines, because half of a secret would not be recognized and redacted.
            end = self._find_last_line_end()
            self._num_dropped_bytes += end
            del self._pending[:end]
            self._is_binary = len(self._pending) > _MAX_BURST_BYTES  # text has no lines this long
        self.flush()

    def flush(self, *, is_last: bool = False) -> None:
        """Log the complete lines in the buffer, unless the command has only just started."""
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
        """Return the index after the buffer's last newline or carriage return, or 0 if it has none."""
        return max(self._pending.rfind(b"\n"), self._pending.rfind(b"\r")) + 1
