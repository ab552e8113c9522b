"""A run's working folder: the local folder for files that are appended to, or built before they are stored.

A run on disk is its own working folder. An object store can neither append nor rename, and other programs
cannot write to it. So a run there has a working folder on each machine that works on it::

    TMPDIR/tokenmill-UID-HOST/runs/DIGEST/
        logs/NAME       a log, named after its path in the run; ``logs`` uploads it
        uploads/NAME    the number of the log's bytes that are uploaded
        staged/NAME/    a folder that is being built, such as a model with merged adapters

Only the user can enter it. A process locks each file and folder that it uses with ``flock``. The kernel
releases these locks when the process is killed, so whatever is not locked may be cleaned up.
"""

import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.base.jit.folders import find_lockable_folder

LOGS = "logs"
UPLOADS = "uploads"
_STAGED = "staged"
MAX_UNSENT_SECONDS = 7 * 86_400.0
"""Time for which a log that could not be uploaded waits for its run to be resumed."""
_STORE_VARIABLES = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_PROFILE", "FSSPEC_S3_ENDPOINT_URL")
"""Variables that choose the store behind a URL. Equal URLs on different stores are different runs."""


def find_working_folder(run_url: str) -> Path | None:
    """Return a run's separate working folder on this machine, or None for a run on disk, which needs none.

    The folder exists only while it has files.
    """
    if storage.is_local(run_url):
        return None
    key = "\n".join([run_url.rstrip("/"), *map(variable, _STORE_VARIABLES)])
    return locate_working_folders() / hashlib.sha256(os.fsencode(key)).hexdigest()[:16]


def locate_working_folders() -> Path:
    """Return the folder that holds this user's working folders on this machine."""
    return find_lockable_folder() / "runs"


def open_locked(path: Path, operation: int, *, is_folder: bool = False) -> int:
    """Create a file or folder in a working folder if it is missing, lock it, and return its descriptor.

    Raises:
        BlockingIOError: ``operation`` includes ``LOCK_NB``, and another process has the lock.
    """
    # Other processes remove empty folders and unlocked files at any time, so repeat until the lock is taken.
    while True:
        try:
            _make_private_folders(path if is_folder else path.parent)
            descriptor = os.open(path, os.O_RDONLY if is_folder else os.O_RDWR | os.O_CREAT, 0o600)
        except FileNotFoundError:
            continue
        try:
            fcntl.flock(descriptor, operation)
        except BaseException:
            os.close(descriptor)
            raise
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(descriptor), os.stat(path)):
                return descriptor
        os.close(descriptor)


def _make_private_folders(folder: Path) -> None:
    """Create a folder and its missing parents, all for the user alone."""
    if not folder.exists():
        _make_private_folders(folder.parent)
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)


def close_locked(descriptor: int) -> None:
    """Release the lock of a descriptor from ``open_locked``, and close the descriptor."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)  # otherwise a forked child would keep the lock
    os.close(descriptor)


@contextlib.contextmanager
def locking(path: Path, *, waits: bool = True, is_folder: bool = False) -> Iterator[int]:
    """Hold the exclusive lock of a file or folder in the block, and yield its descriptor.

    Raises:
        BlockingIOError: another process has the lock, and ``waits`` is not set.
    """
    operation = fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB
    descriptor = open_locked(path, operation, is_folder=is_folder)
    try:
        yield descriptor
    finally:
        close_locked(descriptor)


def list_entries(folder: Path) -> list[Path]:
    """Return the files and folders in a folder. A missing folder has none."""
    try:
        return sorted(folder.iterdir())
    except FileNotFoundError:
        return []


@contextlib.contextmanager
def staging_folder(run_url: str, url: str, index_name: str) -> Iterator[Path]:
    """Yield an empty local folder, whose files become the run's folder ``url`` when the block succeeds.

    Readers take the folder for complete once it has the file ``index_name``. If another process has completed
    the folder meanwhile, that folder stays.
    """
    working_folder = find_working_folder(run_url)
    token = secrets.token_hex(4)  # another process may build the same folder
    with contextlib.ExitStack() as stack:
        if working_folder is None:
            staged = storage.local_path(f"{url}.{token}")
        else:
            stack.callback(clean_working_folders)
            staged = working_folder / _STAGED / token
            stack.enter_context(locking(staged, is_folder=True))
        stack.callback(shutil.rmtree, staged, ignore_errors=True)
        yield staged

        if storage.exists(storage.join(url, index_name)):
            return
        if working_folder is None:
            os.replace(staged, storage.local_path(url))
            return
        other_names = [path.name for path in list_entries(staged) if path.name != index_name]
        for name in [*other_names, index_name]:
            storage.copy_atomic(str(staged / name), storage.join(url, name))


def clean_working_folders() -> None:
    """Remove what ended processes have left in the working folders of all runs, and then the empty folders.

    A log stays if it has bytes that are not uploaded, unless it is older than ``MAX_UNSENT_SECONDS``.
    """
    for folder in list_entries(locate_working_folders()):
        # In these blocks, an OSError means that a process still uses the file, or has just removed it.
        for staged in list_entries(folder / _STAGED):
            with contextlib.suppress(OSError), locking(staged, waits=False, is_folder=True):
                shutil.rmtree(staged)
        for counter in list_entries(folder / UPLOADS):
            with contextlib.suppress(OSError):
                _remove_obsolete_log(folder / LOGS / counter.name, counter)
        for empty in (folder / LOGS, folder / UPLOADS, folder / _STAGED, folder):
            with contextlib.suppress(OSError):
                empty.rmdir()


def _remove_obsolete_log(log: Path, counter: Path) -> None:
    """Remove a log that no process writes, if the log is uploaded or has expired."""
    with locking(counter, waits=False), locking(log, waits=False):
        status = log.stat()
        is_uploaded = status.st_size == read_uploaded_bytes(counter)
        if is_uploaded or time.time() > status.st_mtime + MAX_UNSENT_SECONDS:
            log.unlink()
            counter.unlink()


def read_uploaded_bytes(counter: Path) -> int:
    """Return the number in a file of ``uploads/``. The file is empty before the first upload."""
    return int(counter.read_text(encoding="ascii") or 0)
