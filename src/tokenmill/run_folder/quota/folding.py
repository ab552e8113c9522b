"""Folding of a job's own files, so that little more than its outputs remains.

    after every hundredth shard   its task folds records and logs of its thousand, and removes their leases
    when a task ends              it folds the commit records of the thousands that it has completed
    when the job is complete      its last task folds the rest; the driver adds heartbeats and output

Small jobs, whose logs are handy as they are, and jobs on object stores, where each file costs requests, are
left to ``tokenmill gc``.
"""

import contextlib
import json
import logging
import re
from collections.abc import Iterable, Iterator, Set
from typing import Any

from tokenmill import storage
from tokenmill.errors import StorageError, TokenmillError
from tokenmill.run_folder.files.archives import TASKS, Archives, members, read_present
from tokenmill.run_folder.files.commits import Commits
from tokenmill.run_folder.files.heartbeats import unpack_heartbeats
from tokenmill.run_folder.files.layout import PER_GROUP, FileLayout, number_of
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.quota import journals
from tokenmill.run_folder.quota.attempts import AttemptFiles

__all__ = ["Folding", "folded_heartbeats", "folds_early", "remove_leases"]

_EVERY = 100
"""Shards between two folds of a thousand."""
_CLAIM_SECONDS = 600.0
"""Age from which a claim is taken for that of a task which has died while it folded."""
_HEARTBEAT = re.compile(r"heartbeats/[^/.]+/.*\.json")
"""A folder with a dot is of the pools that waited for the plan, which are no tasks."""
_log = logging.getLogger("tokenmill.worker")


def folds_early(job_url: str, num_shards: int) -> bool:
    """Whether a job's files are folded without ``gc``."""
    return num_shards >= _EVERY and storage.is_local(job_url)


class Folding:
    """Folds the files of one job. The ``after_`` methods log failures: no work depends on them."""

    def __init__(self, layout: FileLayout, commits: Commits) -> None:
        self._layout, self._commits, self._url = layout, commits, layout.url
        self._attempts = AttemptFiles(layout)

    def after_shard(self, shard: int) -> None:
        """Called by the task that has committed a shard."""
        if (shard + 1) % _EVERY == 0 and folds_early(self._url, shard + 1):
            with _logging_errors():
                self._fold_alone(shard // PER_GROUP)

    def after_task(self, groups: Iterable[int], num_shards: int) -> None:
        """Called by a task that has no shard left, with the thousands in which it has done one."""
        for group in groups if folds_early(self._url, num_shards) else ():
            with _logging_errors():
                is_folded = storage.exists(self._commits.segment_url(group * PER_GROUP))
                if not is_folded and len(self._commits.indices_of(group)) == PER_GROUP:
                    self._fold_alone(group)

    def after_job(self, num_shards: int, *, has_ended: bool) -> None:
        """Called for a complete job; ``has_ended``: none of its tasks still runs."""
        if not folds_early(self._url, num_shards):
            return
        with _logging_errors():
            if has_ended:
                self.fold(num_shards, is_complete=True, has_ended=True)
                return
            for first in range(0, num_shards, PER_GROUP):
                self._fold_alone(first // PER_GROUP, min(PER_GROUP, num_shards - first))

    def _fold_alone(self, group: int, num_shards: int = PER_GROUP) -> None:
        """Fold a thousand, unless another task is doing that; the driver and ``gc`` fold what is left.

        Tasks that start together reach their hundredth shards together, and would all read the same files.
        """
        claim = f"leases/all.folding/{group}.json"
        if not self._claim(storage.join(self._url, claim)):
            return
        try:
            self._fold_group(group, has_ended=False)
            if self._commits.fold_segment(group, num_shards):  # its last shards may have ended meanwhile
                self._fold_group(group, has_ended=False)
        finally:
            Remover(self._url, is_state=True).remove(claim)

    def _claim(self, url: str) -> bool:
        try:
            is_first = storage.publish_once(url, b"{}", durable=False)
        except StorageError:  # under a full quota, folding is what makes room
            return True
        return is_first or (storage.age_seconds(url, self._url) or 0.0) > _CLAIM_SECONDS

    def fold(self, num_shards: int, *, is_complete: bool, has_ended: bool) -> int:
        """Fold the files of the shards that are done; returns the number of logs and records folded.

        Raises:
            StorageError: an archive could not be written; nothing is lost.
        """
        is_over = is_complete and has_ended  # the driver still classifies the losses of other jobs
        groups = range(-(-num_shards // PER_GROUP))
        num_files = sum(self._fold_group(group, has_ended=is_over) for group in groups)
        self._commits.fold(num_shards if is_complete else 0)
        return num_files + (self._fold_tasks() if is_over else 0)

    def _fold_group(self, group: int, *, has_ended: bool) -> int:
        done = self._commits.indices_of(group)
        remove_leases(self._layout, group, done)  # first: under a full quota it makes room for the archive
        return self._attempts.fold(group, done, has_ended=has_ended)

    def _fold_tasks(self) -> int:
        Remover(self._url).remove_all(self._of_launches("leases"))
        outputs = []
        for launch in storage.list_names(storage.join(self._url, "submissions")):
            names = storage.list_names(storage.join(self._url, "submissions", launch))
            outputs += [f"submissions/{launch}/{name}" for name in names if name.endswith(".out")]
            names = storage.list_names(storage.join(self._url, "heartbeats", launch))
            outputs += [f"heartbeats/{launch}/{name}" for name in names if name.endswith(journals.ENDING)]
        files = read_present(self._url, [*self._of_launches("heartbeats"), *outputs])
        return Archives(self._url).fold(TASKS, files)

    def _of_launches(self, folder: str) -> list[str]:
        launches = storage.list_names(storage.join(self._url, folder))
        return [path for launch in launches for path in self._layout.paths(f"{folder}/{launch}")]


def remove_leases(layout: FileLayout, group: int, shards: Set[int]) -> None:
    """Remove the leases of some shards of one thousand, in all launches."""
    launches = storage.list_names(storage.join(layout.url, "leases"))
    for launch in (name for name in launches if "." not in name):  # the others are not of shards
        paths = layout.paths(f"leases/{launch}", group)
        with Remover(layout.url).batch() as remover:
            remover.remove_all(path for path in paths if number_of(path) in shards)


def folded_heartbeats(job_url: str, known: set[str]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Launch and last heartbeat of tasks, from the archives that are not ``known``; these are added."""
    for url in sorted(set(Archives(job_url).urls(TASKS)) - known):
        for path, data in members(url, lambda path: bool(_HEARTBEAT.fullmatch(path))):
            for heartbeat in unpack_heartbeats(json.loads(data)):
                yield path.split("/")[1], heartbeat
        known.add(url)


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except (TokenmillError, OSError) as error:
        _log.warning("files are left for `tokenmill gc` to fold: %s", error)
