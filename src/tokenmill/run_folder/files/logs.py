"""Append to a run's logs, wherever the run is stored.

A log is any file that grows while a task runs: the log of an attempt, the output of a task or of mpiexec, or
the output of a submitted script. Its writer opens a ``RunLog``, and appends to the log's local path. For a
run on disk that is the file in the run, and nothing more happens. For a run in an object store::

    writer ── appends ──► working folder ── every few seconds, and at the end ──► object store

The driver and every task run ``uploading_logs``, and one of them at a time uploads the logs of the whole
machine. So the log of a killed task is complete if another process of the run on its machine outlives it.
Otherwise the last seconds are uploaded when the run is resumed there. If another machine has continued the
log by then, those last lines are stored next to the log, as ``NAME.unsent-DIGEST``.

A writer holds a shared lock on the log. Whichever process opens, uploads or removes the log holds the
exclusive lock on the log's file in ``uploads/``, so that an older copy never replaces a newer one.
"""

import contextlib
import fcntl
import hashlib
import logging
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Self
from urllib.parse import quote, unquote

from tokenmill import storage
from tokenmill.errors import InputError, NetworkError, TokenmillError
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.working_folder import (
    LOGS,
    UPLOADS,
    clean_working_folders,
    close_locked,
    find_working_folder,
    list_entries,
    locking,
    open_locked,
    read_uploaded_bytes,
)

UPLOAD_SECONDS = 3.0
"""Interval between two uploads of a log that has grown."""
_MAX_BYTES_PER_SECOND = 1 << 20
"""Limit on the mean upload rate of one log. Every upload sends the whole log, so a long log waits longer."""
MAX_FINAL_SECONDS = 30.0
"""Time that the last uploads may delay the end of a task or command."""
_READ_BYTES = 1 << 20
_open_paths: set[Path] = set()
"""The logs in working folders that this process writes."""
_log = logging.getLogger("tokenmill.driver")


def locate_log(run_url: str, url: str) -> Path:
    """Return the local file that the writers of the log ``url`` append to."""
    folder = find_working_folder(run_url)
    if folder is None:
        return storage.local_path(url)
    path_in_run = url.removeprefix(f"{run_url.rstrip('/')}/")
    return folder / LOGS / quote(path_in_run, safe="")


def read_log(url: str, start: int, num_bytes: int = _READ_BYTES) -> bytes:
    """Return the next bytes of a stored log, or none if the log is missing.

    A negative ``start`` counts from the end. On S3 this takes one request. A reader that takes several would
    fail whenever an upload replaces the log between them.
    """
    try:
        return storage.read_range(url, start, num_bytes).data
    except InputError:
        return b""


def read_log_end(url: str, max_bytes: int, min_start: int = 0) -> tuple[int, bytes]:
    """Return the position and the content of a stored log's last bytes, but none before ``min_start``.

    A log that is missing or cannot be read has no content.
    """
    try:
        log_bytes = measure_log(url)
    except InputError:
        return min_start, b""
    start = max(min_start, log_bytes - max_bytes)
    if start >= log_bytes:
        return start, b""
    return start, read_log(url, start, log_bytes - start)


def measure_log(url: str) -> int:
    """Return the size of a stored log in bytes, or 0 if the log is missing.

    Raises:
        InputError: the log exists, but cannot be read.
    """
    try:
        return storage.read_range(url, 0, 1).num_bytes
    except InputError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            return 0
        raise


class RunLog:
    """A log that this process, or a program that it starts, appends to.

    A log that is never closed, such as a task's standard output, counts as closed when the process ends.

    Args:
        run_url: the run's folder.
        url: the log's place in the run.
        may_exist: whether an earlier attempt may have written the log, which is then continued.

    Attributes:
        path: the local file to append to.
    """

    def __init__(self, run_url: str, url: str, *, may_exist: bool = False) -> None:
        self.path = locate_log(run_url, url)
        self._copy: _WorkingCopy | None = None
        folder = find_working_folder(run_url)
        if folder is not None:
            self._copy = _WorkingCopy(run_url, folder, self.path.name)
            self._descriptor = self._copy.open(may_exist=may_exist)
            _open_paths.add(self.path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Store the whole log in the run. If that fails, ``uploading_logs`` tries again."""
        copy = self._copy
        if copy is None:
            return
        self._copy = None
        _open_paths.discard(self.path)
        close_locked(self._descriptor)
        with contextlib.suppress(OSError, TokenmillError):  # a log must not fail the work that it describes
            copy.upload()


class _WorkingCopy:
    """The copy of one log in a working folder."""

    def __init__(self, run_url: str, folder: Path, name: str) -> None:
        self.url = storage.join(run_url, unquote(name))
        self.path = folder / LOGS / name
        self._counter = folder / UPLOADS / name

    def open(self, *, may_exist: bool) -> int:
        """Create the copy if necessary, and return a descriptor that marks the copy as being written."""
        with locking(self._counter):
            if may_exist and not self._has_writer():
                self._continue_stored_log()
            return open_locked(self.path, fcntl.LOCK_SH)

    def _continue_stored_log(self) -> None:
        """Download the stored log, unless a killed task has left all of that log on this machine."""
        if self._extends_stored_log():
            return
        self._store_unsent_part()
        storage.copy_atomic(self.url, str(self.path))
        self._counter.write_text(str(self.path.stat().st_size), encoding="ascii")

    def _extends_stored_log(self) -> bool:
        """Return whether the copy begins with the whole stored log, so that an upload loses nothing."""
        stored_bytes = measure_log(self.url)
        return stored_bytes <= self.path.stat().st_size and self._matches_stored_log(stored_bytes)

    def _matches_stored_log(self, num_bytes: int) -> bool:
        """Return whether the copy and the stored log have the same first ``num_bytes``."""
        with self.path.open("rb") as file:
            for start in range(0, num_bytes, _READ_BYTES):
                block_bytes = min(_READ_BYTES, num_bytes - start)
                if file.read(block_bytes) != storage.read_range(self.url, start, block_bytes).data:
                    return False
        return True

    def _store_unsent_part(self) -> None:
        """Store the lines that the stored log lacks in a file next to it.

        They cannot be appended, since the next upload of a machine that still writes the log would drop them.
        """
        uploaded_bytes = read_uploaded_bytes(self._counter)
        with self.path.open("rb") as file:
            file.seek(uploaded_bytes)
            unsent = file.read()
        # A task may have been killed after an upload, but before it has counted the upload.
        if unsent and not self._matches_stored_log(uploaded_bytes + len(unsent)):
            digest = hashlib.sha256(unsent).hexdigest()[:8]  # a repeated upload gets the same name
            storage.write_atomic(f"{self.url}.unsent-{digest}", unsent)

    def _has_writer(self) -> bool:
        """Return whether a process has the log open. The caller holds the lock of the counter."""
        try:
            with locking(self.path, waits=False):
                return False
        except BlockingIOError:
            return True

    def upload(self) -> None:
        """Upload the log if it has grown, and remove the copy if no process writes it any more."""
        with locking(self._counter):
            # Check for writers before the upload, so that no line can follow the upload of a closed log.
            has_writer = self._has_writer()
            self._send()
            if not has_writer:
                self._remove()

    def upload_if_due(self, *, only_if_closed: bool) -> None:
        """Upload a log that another process may have opened, unless the log was uploaded too recently."""
        with locking(self._counter):
            if not self._has_writer():
                self._finish_abandoned()
                return
            pause_seconds = read_uploaded_bytes(self._counter) / _MAX_BYTES_PER_SECOND
            is_due = time.time() >= self._counter.stat().st_mtime + pause_seconds
            if is_due and not only_if_closed:
                self._send()

    def _finish_abandoned(self) -> None:
        """Upload and remove a log whose writer has ended without closing it."""
        if self.path.stat().st_size > read_uploaded_bytes(self._counter):
            if self._extends_stored_log():
                self._send()
            else:  # a task on another machine has continued the log
                self._store_unsent_part()
        self._remove()

    def _send(self) -> None:
        num_bytes = self.path.stat().st_size
        if num_bytes > read_uploaded_bytes(self._counter):
            storage.copy_atomic(str(self.path), self.url)
            self._counter.write_text(str(num_bytes), encoding="ascii")

    def _remove(self) -> None:
        self.path.unlink()
        self._counter.unlink()

    def discard(self) -> None:
        """Remove the copy without uploading it, unless a process writes it."""
        with locking(self._counter):
            if not self._has_writer():
                self._remove()


def _list_copies(run_url: str) -> list[_WorkingCopy]:
    """Return the logs in a run's working folder on this machine. A run on disk has none."""
    folder = find_working_folder(run_url)
    if folder is None:
        return []
    return [_WorkingCopy(run_url, folder, counter.name) for counter in list_entries(folder / UPLOADS)]


def upload_closed_logs(run_url: str) -> None:
    """Upload what ended tasks have left on this machine. The driver calls this before it reads their logs."""
    with contextlib.suppress(OSError, TokenmillError):  # `uploading_logs` tries again
        for copy in _list_copies(run_url):
            copy.upload_if_due(only_if_closed=True)


def discard_logs_of_deleted_run(run_url: str) -> None:
    """Before a new run starts, remove the logs that a deleted run with the same URL has left behind."""
    copies = _list_copies(run_url)
    if copies and not is_run(run_url):
        for copy in copies:
            copy.discard()


@contextlib.contextmanager
def uploading_logs(run_url: str) -> Iterator[None]:
    """Upload a run's logs on this machine every few seconds while the block runs, and once more after it."""
    folder = find_working_folder(run_url)
    if folder is None:
        yield
        return
    uploader = _Uploader(run_url, folder)
    uploader.start()
    wait_seconds = MAX_FINAL_SECONDS
    try:
        yield
    except NetworkError:  # the store may be down, and the block has already waited for it
        wait_seconds = UPLOAD_SECONDS
        raise
    finally:
        uploader.should_finish.set()
        uploader.join(wait_seconds)
        if not uploader.has_finished:
            _log.warning(
                "the last lines of some logs could not be uploaded. They are in %s, and resuming the run on "
                "this machine uploads them",
                folder / LOGS,
            )


class _Uploader(threading.Thread):
    """The thread of ``uploading_logs``. It is a daemon, so that a silent store cannot delay the exit."""

    def __init__(self, run_url: str, folder: Path) -> None:
        super().__init__(name="upload-logs", daemon=True)
        self._run_url = run_url
        self._folder = folder
        self.should_finish = threading.Event()
        self.has_finished = False

    def run(self) -> None:
        while not self.should_finish.is_set():
            try:
                # Keep the lock during the pause, so that the other processes of this machine skip their turn.
                with locking(self._folder, waits=False, is_folder=True):
                    self.should_finish.wait(UPLOAD_SECONDS)
                    self._upload_due_logs()
            except OSError:  # another process has the lock, or the disk is full
                self.should_finish.wait(UPLOAD_SECONDS)
        with contextlib.suppress(OSError, TokenmillError):  # `uploading_logs` warns
            self._upload_last_lines()
            self.has_finished = True
        clean_working_folders()

    def _upload_due_logs(self) -> None:
        for copy in _list_copies(self._run_url):
            if self.should_finish.is_set():
                return
            with contextlib.suppress(OSError, TokenmillError):  # the next round tries again
                copy.upload_if_due(only_if_closed=False)

    def _upload_last_lines(self) -> None:
        """Upload this process's own logs, and the logs of processes that have ended."""
        for copy in _list_copies(self._run_url):
            if copy.path in _open_paths:
                copy.upload()
            else:
                copy.upload_if_due(only_if_closed=True)
