"""Decide when to *fold* a job's bookkeeping files into archives, so that few files remain.

Folding happens at three points. A *group* is a thousand consecutive shards.

- After every hundredth shard, its task folds the group's records and logs, and removes their leases.
- When a task ends, it folds the commit records of the groups that it has completed.
- When the job is complete, its last task folds the rest. The driver then adds the tasks' heartbeats and
  output.

Two kinds of jobs are left to ``tokenmill gc``: small jobs, whose logs are handier as single files, and jobs
in object stores, where each file costs requests.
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

_FOLD_INTERVAL_SHARDS = 100
"""The number of shards after which small files are archived. Smaller jobs are left to ``gc``."""
_CLAIM_SECONDS = 600.0
"""The age at which a task's lock for archiving files counts as left behind by a dead task."""
_HEARTBEAT = re.compile(r"heartbeats/[^/.]+/.*\.json")
"""Matches tasks' heartbeat files. Folders with a dot belong to pools that waited for the plan."""
_log = logging.getLogger("tokenmill.worker")


def folds_early(job_url: str, num_shards: int) -> bool:
    """Return whether a job's small files are packed into archives automatically, without ``gc``."""
    return num_shards >= _FOLD_INTERVAL_SHARDS and storage.is_local(job_url)


class Folding:
    """Packs the records, logs and heartbeats of one job into few files, and removes its leases.

    The ``after_`` methods only log their failures, since no work depends on them.
    """

    def __init__(self, layout: FileLayout, commits: Commits) -> None:
        self._layout = layout
        self._commits = commits
        self._url = layout.url
        self._attempts = AttemptFiles(layout)

    def after_shard(self, shard: int) -> None:
        """Archive the records and logs of a shard's group of 1,000, after every hundredth shard.

        The task that committed the shard calls this.
        """
        if (shard + 1) % _FOLD_INTERVAL_SHARDS == 0 and folds_early(self._url, shard + 1):
            with _logging_errors():
                self._fold_alone(shard // PER_GROUP)

    def after_task(self, groups: Iterable[int], num_shards: int) -> None:
        """Archive the files of those ``groups`` of 1,000 shards that are complete.

        A task calls this for its groups before it exits.
        """
        if not folds_early(self._url, num_shards):
            return
        for group in groups:
            with _logging_errors():
                is_folded = storage.exists(self._commits.segment_url(group * PER_GROUP))
                if not is_folded and len(self._commits.indices_of(group)) == PER_GROUP:
                    self._fold_alone(group)

    def after_job(self, num_shards: int, *, has_ended: bool) -> None:
        """Archive the remaining small files of a complete job.

        ``has_ended`` says that none of its tasks still runs.
        """
        if not folds_early(self._url, num_shards):
            return
        with _logging_errors():
            if has_ended:
                self.fold(num_shards, is_complete=True, has_ended=True)
                return
            for first_shard in range(0, num_shards, PER_GROUP):
                self._fold_alone(first_shard // PER_GROUP, min(PER_GROUP, num_shards - first_shard))

    def _fold_alone(self, group: int, num_shards: int = PER_GROUP) -> None:
        """Archive the files of a group of 1,000 shards, unless another task is already doing so.

        Tasks that start together reach their hundredth shards together, and would all read the same files.
        The driver and ``gc`` fold whatever is skipped here.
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
        """Try to take the lock file ``url``, and return whether this task should do the archiving."""
        try:
            is_first = storage.publish_once(url, b"{}", durable=False)
        except StorageError:  # the quota may be full, and folding is what makes room
            return True
        return is_first or (storage.age_seconds(url, self._url) or 0.0) > _CLAIM_SECONDS

    def fold(self, num_shards: int, *, is_complete: bool, has_ended: bool) -> int:
        """Archive the files of all finished shards, and return the number of archived files.

        Raises:
            StorageError: an archive could not be written. No file is lost.
        """
        # Until the job is complete and all its tasks have ended, the driver needs the tasks' files to
        # classify lost attempts.
        is_over = is_complete and has_ended
        num_groups = -(-num_shards // PER_GROUP)  # rounded up
        num_files = sum(self._fold_group(group, has_ended=is_over) for group in range(num_groups))
        self._commits.fold(num_shards if is_complete else 0)
        if is_over:
            num_files += self._fold_tasks()
        return num_files

    def _fold_group(self, group: int, *, has_ended: bool) -> int:
        """Remove the leases of a group's finished shards, and archive their records and logs."""
        done = self._commits.indices_of(group)
        # Remove the leases first, since under a full quota that makes room for the archive.
        remove_leases(self._layout, group, done)
        return self._attempts.fold(group, done, has_ended=has_ended)

    def _fold_tasks(self) -> int:
        """Remove all leases, and archive the tasks' heartbeats, journals and output files."""
        Remover(self._url).remove_all(self._of_launches("leases"))
        outputs_and_journals = []
        for launch in storage.list_names(storage.join(self._url, "submissions")):
            names = storage.list_names(storage.join(self._url, "submissions", launch))
            outputs_and_journals += [
                f"submissions/{launch}/{name}" for name in names if name.endswith(".out")
            ]
            names = storage.list_names(storage.join(self._url, "heartbeats", launch))
            outputs_and_journals += [
                f"heartbeats/{launch}/{name}" for name in names if name.endswith(journals.ENDING)
            ]
        files = read_present(self._url, [*self._of_launches("heartbeats"), *outputs_and_journals])
        return Archives(self._url).fold(TASKS, files)

    def _of_launches(self, folder: str) -> list[str]:
        """Return the paths of the per-shard or per-task files in ``folder``, for all launches."""
        launches = storage.list_names(storage.join(self._url, folder))
        return [path for launch in launches for path in self._layout.paths(f"{folder}/{launch}")]


def remove_leases(layout: FileLayout, group: int, shards: Set[int]) -> None:
    """Remove the leases of the given shards of one group, in all launches."""
    launches = storage.list_names(storage.join(layout.url, "leases"))
    for launch in launches:
        if "." in launch:  # folders with a dot hold no shard leases
            continue
        paths = layout.paths(f"leases/{launch}", group)
        with Remover(layout.url).batch() as remover:
            remover.remove_all(path for path in paths if number_of(path) in shards)


def folded_heartbeats(job_url: str, known: set[str]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the launch and last heartbeat of each task whose heartbeat was moved into an archive.

    Archives in ``known`` are skipped, and the archives that were read are added to it.
    """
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
        _log.warning("cannot archive the job's logs and records; `tokenmill gc` can do it later: %s", error)
