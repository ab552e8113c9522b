"""Manage the working folders of passes, which exist only while a pass is running or interrupted.

A *pass* is one execution of a command that reads the files of a run, such as `tokenmill verify`. Its folder
lets an interrupted command continue.

    RUN/passes/NAME-DIGEST/begun.json   written first and deleted first; without it, nothing here is reused
                           drivers/     the command's lock
                           run/         a run with one job for each step so far
                           work/        the items and results of the steps
    RUN/passes/NAME-TIME.json           the bill of a pass on SLURM, which is kept
"""

import contextlib
import hashlib
import json
import os
import re
import time
from collections.abc import Iterator

from tokenmill import storage
from tokenmill.backends.queues import recipe_status
from tokenmill.errors import IdentityError, TokenmillError
from tokenmill.executors.launch import Executor
from tokenmill.operations.cancel import end_tasks
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.reading import driver_of
from tokenmill.storage.names import RUN_JSON

FOLDER = "passes"
PASS_PATH = rf"{FOLDER}/[a-z-]+-[0-9a-f]{{16}}"
"""Regular expression for the path of a command's working folder in ``passes/``, relative to its run."""
MAX_AGE_SECONDS = 3 * 86_400
"""Age above which an interrupted command starts from the beginning. It is long enough for a weekend.

Old results are not trusted, since a disk may damage a file without changing its modification time.
"""
_BEGUN_JSON = "begun.json"


def name_pass(name: str, run_url: str, arguments: object) -> str:
    """Return the name of a command's working folder, which depends on the run and the arguments.

    Each user account gets its own folder, since the folder holds code.
    """
    return f"{name}-{_digest_run(run_url)}{_digest([run_url, os.getuid(), arguments])}"


def _digest_run(run_url: str) -> str:
    return _digest(resolve_links(run_url).rstrip("/"))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:8]


def check_writable(folder_url: str) -> None:
    """Create a folder, and raise StorageError if no file can be written into it."""
    url = storage.join(folder_url, f".probe.{os.urandom(8).hex()}.partial")
    storage.write_atomic(url, b"", durable=False)
    storage.remove(url)


class PassFolder:
    """The working folder of a *pass*: one execution of a command that reads the files of a run.

    It is inside the run's folder, or inside a folder that the user has named.
    """

    def __init__(self, base_url: str, name: str) -> None:
        self.name = name
        self._path = f"{FOLDER}/{name}"
        self._remover = Remover(base_url, f"{PASS_PATH}/.+")
        self.url = storage.join(base_url, self._path)
        self.run_url = storage.join(self.url, "run")
        self.work_url = storage.join(self.url, "work")

    def find_start(self) -> float | None:
        """Return the start time of the pass if it can be continued, and otherwise None."""
        with contextlib.suppress(TokenmillError, LookupError, TypeError):
            start_time = float(storage.read_json(storage.join(self.url, _BEGUN_JSON))["time"])
            if abs(time.time() - start_time) < MAX_AGE_SECONDS:
                return start_time
        return None

    def is_idle(self) -> bool:
        """Return whether no command or task works on the pass, and its folder is not behind a link."""
        if not self._remover.is_inside(self._path) or driver_of(self.url) or driver_of(self.run_url):
            return False
        statuses = recipe_status(self.run_url) if is_run(self.run_url) else ()
        return not any(status.activity in ("queued", "running", "silent") for status in statuses)

    def begin(self) -> None:
        """Delete what an earlier pass has left, and record the start time of a new pass."""
        self.empty()
        storage.write_atomic(storage.join(self.url, _BEGUN_JSON), storage.dump_json({"time": time.time()}))

    def end(self, executor: Executor | None = None) -> None:
        """Invalidate the results of the pass and end its tasks. Raises the same errors as ``cancel``."""
        self._remover.check_inside(self._path)
        self._remover.remove(f"{self._path}/{_BEGUN_JSON}")
        if is_run(self.run_url):
            end_tasks(self.run_url, executor)

    def empty(self) -> None:
        """End the pass, and delete everything in its folder except the lock."""
        self.end()
        # Delete the run's record first, since a half-deleted run could not be cancelled.
        self._remover.remove(f"{self._path}/run/{RUN_JSON}")
        self._delete(f"{self._path}/work")
        self._delete(f"{self._path}/run")

    def delete(self) -> None:
        """End the pass and delete its folder.

        Raises:
            IdentityError: a command is still working on the pass.
        """
        if driver := driver_of(self.url):
            raise IdentityError(
                "another command is reading the files of this run",
                where=self.url,
                got=f"process {driver['pid']} on {driver['host']}",
                fix="wait until it has finished, or stop that process",
            )
        self.empty()
        self._delete(self._path)
        if storage.is_local(self.url):
            with contextlib.suppress(OSError):  # passes/ still holds bills or other passes
                storage.local_path(self.url).parent.rmdir()

    def _delete(self, path: str) -> None:
        if storage.is_local(self.url):
            self._remover.remove_tree(path, with_links=True)
            return
        for info in storage.list_files(storage.join(self._remover.url, path)):
            storage.remove(info.url)


def list_passes(base_url: str, run_url: str = "") -> Iterator[PassFolder]:
    """Yield the working folders of running or interrupted commands below ``base_url``.

    If ``run_url`` is given, only the commands that read that run are included.
    """
    # The digest in a folder's name starts with the digest of its run. An empty prefix matches every run.
    run_digest = _digest_run(run_url) if run_url else ""
    for name in storage.list_names(storage.join(base_url, FOLDER)):
        if re.fullmatch(PASS_PATH, f"{FOLDER}/{name}") and name.rpartition("-")[2].startswith(run_digest):
            yield PassFolder(base_url, name)
