"""Progress of the quickstart on stderr while it makes its input."""

import sys
import time

TERMINAL_SECONDS = 5.0
FILE_SECONDS = 30.0
"""Time between two lines of a stage. A file gets none for a stage that ends within this time."""


class Stage:
    """Prints the progress of a stage now and then."""

    def __init__(self) -> None:
        is_terminal = sys.stderr.isatty()
        self._seconds = TERMINAL_SECONDS if is_terminal else FILE_SECONDS
        self._due = 0.0 if is_terminal else time.monotonic() + FILE_SECONDS

    def update(self, text: str) -> None:
        """Print a line with the time, as ``tokenmill run`` does, if one is due."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + self._seconds
            print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)
