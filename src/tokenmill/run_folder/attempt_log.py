"""The log file of an attempt, which is one try at processing a shard.

``executors.attempt`` opens the log for each attempt. The log is appended to line by line. On a full disk, it
is kept in memory and written when the attempt ends.
"""

import io
import logging
import typing
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.evidence.earlier import recover_device
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.files.logs import RunLog
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.storage.beneath import open_unless_link


@contextmanager
def open_attempt_log(
    folder: JobFolder, shard: int, attempt: str, rank: int
) -> typing.Iterator[logging.Logger]:
    """Yield the task's logger, and send tokenmill's log messages to the attempt's log file."""
    url = folder.log_url(shard, attempt, rank)
    buffer = io.StringIO()
    stack = ExitStack()
    file_handler = _open_file(folder.run_url, url, stack)
    # A full disk may have space again later, so buffer the log in that case, and write it at the end.
    handler: logging.StreamHandler[Any] = file_handler or logging.StreamHandler(buffer)
    handler.addFilter(_DeviceInFirstLine(folder, handler, rank))
    handler.setFormatter(folder.redactor.formatter("%(asctime)s %(levelname)s %(message)s"))
    root = logging.getLogger("tokenmill")
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    try:
        yield logging.getLogger("tokenmill.task")
    finally:
        root.removeHandler(handler)
        root.setLevel(level)
        with stack, suppress(OSError, TokenmillError):  # a log that cannot be written must not fail the shard
            handler.close()
            if buffer.getvalue():
                storage.write_atomic(url, buffer.getvalue().encode())


class _LogFile(logging.FileHandler):
    """A log file handler that refuses to open a symbolic link."""

    def _open(self) -> io.TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", opener=open_unless_link)


def _open_file(run_url: str, url: str, stack: ExitStack) -> logging.FileHandler | None:
    """Return a handler that appends to a log, which stays open until ``stack`` is closed.

    Returns None if a disk error such as a full disk prevents opening the file.
    """
    try:
        path = stack.enter_context(RunLog(run_url, url)).path
        try:
            return _LogFile(path)
        except FileNotFoundError:  # the first log of its folder
            storage.make_folders(str(path.parent))
            return _LogFile(path)
    except OSError as error:
        if error_class(error) != "disk":
            raise
        return None


class _DeviceInFirstLine(logging.Filter):
    """A log filter that moves a job's first message about its device to the log's first line.

    The first line is written before the job's entry function is imported, so that an attempt which dies early
    has a log too. The device is not known yet at that point, so the message is appended to the line later. It
    is recognized by ``extra={"device": ...}``, or else by its text. The filter also warns if a rank that
    requested a GPU computes on the CPU.
    """

    def __init__(self, folder: JobFolder, handler: "logging.StreamHandler[Any]", rank: int) -> None:
        super().__init__()
        self._folder = folder
        self._handler = handler
        self._rank = rank
        self._has_seen_device = False

    def filter(self, record: logging.LogRecord) -> bool:
        if self._has_seen_device or record.name != "tokenmill.task":
            return True
        try:
            text = record.getMessage()
            device = str(getattr(record, "device", "")) or recover_device(text)
            if not device:
                return True
            self._has_seen_device = True
            self._extend_first_line(f", {self._folder.redactor.text(text)}")
        except (OSError, TypeError, ValueError, KeyError):  # a bad format must not fail the shard either
            return True
        # In a heterogeneous job, the ranks of different parts ask for different numbers of GPUs.
        resources = self._folder.job.resources
        gpus_by_rank = [part.gpus for part in resources.parts for _ in range(part.ranks)]
        is_on_cpu = device.partition(":")[0] == "cpu"
        if is_on_cpu and (gpus_by_rank[self._rank] if gpus_by_rank else resources.gpus):
            logging.getLogger(record.name).warning(
                "this job asks for a GPU but computes on the CPU: either its config selects the CPU, no GPU "
                "is visible, or torch was built without CUDA"
            )
        return False  # the message is now part of the first line

    def _extend_first_line(self, text: str) -> None:
        handler = self._handler
        with ExitStack() as stack:
            handler.acquire()
            stack.callback(handler.release)
            stream = handler.stream
            # The handler's stream can only append, so open the file a second time to rewrite it.
            if isinstance(handler, logging.FileHandler):
                stream = stack.enter_context(
                    open(handler.baseFilename, "r+", encoding="utf-8", newline="", opener=open_unless_link)
                )
            stream.seek(0)
            first, _, rest = stream.read().partition("\n")
            stream.seek(0)
            stream.write(f"{first}{text}\n{rest}")
