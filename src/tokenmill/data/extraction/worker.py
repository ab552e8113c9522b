"""Run an extractor in a child process, so that a page can crash it without harming the task.

The ``extract`` block and the readers of PDF, office and wiki files use this client. ``child`` is the other
side.

The process starts with the first page and restarts only after it dies. No result depends on the clock or the
machine's load: oversized pages are refused by counting (``budget``), the only time limit is on CPU seconds,
and a page is retried if the process is killed from outside.
"""

import os
import signal
import sys
from dataclasses import dataclass

from tokenmill.base.child_process import ChildEndedError, ChildProcess
from tokenmill.base.child_python import python_command
from tokenmill.data.extraction import child
from tokenmill.data.extraction.budget import Budget
from tokenmill.errors import MissingExtraError, TokenmillError

_ATTEMPTS = 3
_START = "import sys; sys.path[:] = {path!r}; from {module} import main; main()"
"""The child's start-up code, which gives it this process's module search path."""


@dataclass(frozen=True, kw_only=True)
class Extraction:
    """Result for one page."""

    text: str = ""
    reason: str = ""
    """The drop reason, or empty on success."""
    detail: str = ""
    """A longer explanation of the drop reason."""
    cpu_seconds: float = 0.0
    """CPU time in the extraction process."""


class Worker:
    """Extracts pages in a child process, with an extractor that ``extractor_of`` knows by name.

    The process ends when the ``with`` block does, or when this object is garbage collected.
    """

    def __init__(
        self, extractor: str, options: frozenset[str] = frozenset(), budget: Budget | None = None
    ) -> None:
        self._budget = budget or Budget()
        command = [
            *python_command("-c", _START.format(path=sys.path, module=child.__name__)),
            extractor,
            ",".join(sorted(options)),
            str(self._budget.max_cpu_seconds),
            str(self._budget.max_memory_bytes),
        ]
        self.settings = (command, self._budget)
        """Workers with equal settings extract pages in the same way."""
        self._child = ChildProcess(command, exit_seconds=None)
        self.num_starts = 0
        """Processes started so far."""
        self.process_seconds = 0.0
        """CPU time that the current process has spent on pages."""

    def __enter__(self) -> "Worker":
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End the child process. The next page starts a new one."""
        self._child.close()
        self.process_seconds = 0.0

    def extract(self, html: str) -> Extraction:
        """Extract a page, and return its text or a drop reason.

        A page that crashes the process or exhausts its memory is retried in a fresh one, so that state left
        by earlier pages cannot affect the result.

        Raises:
            MissingExtraError: the extractor's package is not installed.
            TokenmillError: the process does not start.
            MemoryError: the process is repeatedly killed from outside, as by the OOM killer.
        """
        reason = self._budget.breach(html)
        if reason:
            return Extraction(reason=reason, detail=f"{len(html)} characters, {html.count('<')} tags")
        return self.extract_bytes(html.encode("utf-8", "replace"))  # no file holds lone surrogates

    def extract_bytes(self, page: bytes) -> Extraction:
        """Extract like ``extract``, but from bytes and without the size limits for HTML.

        With the option ``binary``, the extractor receives the bytes undecoded.
        """
        for _ in range(_ATTEMPTS):
            is_fresh = self._child.running is None
            try:
                result = self._exchange(page)
            except ChildEndedError as error:
                if error.exit_code == -signal.SIGKILL:
                    continue  # killed by the kernel or a user, not because of the page
                result = _exit_result(error.exit_code)
            # A crash is attributed to the page only if no earlier page has run in the same process.
            if is_fresh or not result.reason.startswith(("crashed", "error_MemoryError")):
                return result
            self.close()
        raise MemoryError(
            f"the process that extracts text was killed {_ATTEMPTS} times on the same page, "
            "perhaps for lack of memory"
        )

    def _exchange(self, page: bytes) -> Extraction:
        """Send a page to the child process, starting the process if needed, and return its answer."""
        if self._child.running is None:
            self._start()
        try:
            status, seconds, text = _parse_answer(self._child.ask(page))
        except BaseException:  # the process has ended, and the system now reports its CPU time
            self.close()
            raise
        self.process_seconds += seconds
        if status == child.DONE:
            return Extraction(text=text, cpu_seconds=seconds)
        error_type = text.split(":", 1)[0]
        return Extraction(reason=f"error_{error_type}", detail=text[:500], cpu_seconds=seconds)

    def _start(self) -> None:
        self.num_starts += 1
        try:
            status, _, text = _parse_answer(self._child.start_and_wait())
        except ChildEndedError as error:
            if error.exit_code == -signal.SIGKILL:
                raise
            raise TokenmillError(
                "the text extraction process failed to start",
                got=_exit_result(error.exit_code).detail,
                fix="see its output in the log of this attempt",
            ) from None
        if status == child.MISSING:
            self.close()
            raise MissingExtraError(text)


def _parse_answer(answer: bytes) -> tuple[int, float, str]:
    """Return the status, the CPU seconds and the text of an answer."""
    status, seconds = child.ANSWER.unpack_from(answer)
    return status, seconds, answer[child.ANSWER.size :].decode()


def _exit_result(code: int) -> Extraction:
    """Return the drop reason for a page on which the child process ended with this return code."""
    if code == -signal.SIGVTALRM:
        return Extraction(reason="cpu_limit", detail="the page exceeded the limit on CPU time")
    name = signal.Signals(-code).name if code < 0 else f"exit code {os.waitstatus_to_exitcode(code << 8)}"
    return Extraction(reason="crashed", detail=f"the extractor ended with {name}")
