"""Let the shards of one job share stages of work, through files in the job's folder.

The divided clustering and the preparation of fine-tuning data use this module. A *stage* has one *step* for
each part of the data. A step is a pure function of the job's inputs and of the rows that earlier stages have
sent to its part. Every shard goes through all stages, and runs the steps that no other shard has started. So
the shards need not run at the same time: one task can do everything, and a new attempt finds the finished
steps. These files are removed once the job is complete.

    progress/stages/claims/STAGE/PART.N       an advisory claim: the step was started for the Nth time
    progress/stages/rows/STAGE/PART.ATTEMPT   the rows that the step sends
    progress/stages/done/STAGE/PART           where the rows are in that file; the first one published counts
"""

import contextlib
import itertools
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.workload import STAGES_FOLDER
from tokenmill.run_folder.leases import STRAGGLER_FACTOR

Array = npt.NDArray[Any]
Letters = Iterable[tuple[str, int, Array]]
"""The output of a step: triples of a topic, the receiving part, and an array of rows."""
_MIN_POLL_SECONDS = 0.05
_MAX_POLL_SECONDS = 5.0
_MAX_DOUBLINGS = 4
"""Limit on how often the wait for a claimed step doubles, since claims of killed attempts count too."""


class _StoredRows(NamedTuple):
    url: str
    sender: int
    offset: int
    shape: list[int]
    dtype: str
    checksum: int


class StageMail:
    """The rows that a finished stage has sent."""

    def __init__(self, folder: str, stage: str, num_parts: int) -> None:
        self._folder = folder
        self._stored: dict[tuple[str, int], list[_StoredRows]] = defaultdict(list)
        for sender in range(num_parts):
            record = storage.read_json(storage.join(folder, "done", stage, str(sender)))
            url = storage.join(folder, "rows", stage, record["file"])
            for topic, receiver, *location in record["letters"]:
                self._stored[topic, receiver].append(_StoredRows(url, sender, *location))

    def has(self, topic: str) -> bool:
        """Return whether any part has rows of a topic."""
        return any(topic == stored_topic for stored_topic, _ in self._stored)

    def count(self, topic: str, part: int) -> int:
        """Return the number of rows that were sent to a part under a topic."""
        return sum(stored.shape[0] for stored in self._stored.get((topic, part), ()))

    def read(self, topic: str, part: int) -> Iterator[tuple[int, Array]]:
        """Yield (sender, rows) for each array that was sent to a part under a topic.

        The senders come in ascending order, and each sender's arrays in the order in which it sent them.
        """
        for url, stored_arrays in itertools.groupby(
            self._stored.get((topic, part), ()), lambda stored: stored.url
        ):
            try:
                with storage.open_input(url) as file:
                    yield from ((stored.sender, self._read_rows(file, stored)) for stored in stored_arrays)
            except InputError as error:
                raise self._describe_damage(url, error.what) from error

    def _read_rows(self, file: Any, place: _StoredRows) -> Array:
        rows = np.empty(place.shape, place.dtype)
        file.seek(place.offset)
        num_read = file.readinto(rows.data.cast("B"))
        if num_read != rows.nbytes or zlib.crc32(rows.data) != place.checksum:  # the kernels check no bounds
            raise self._describe_damage(place.url, "its size or checksum differs from what was written")
        return rows

    def _describe_damage(self, url: str, got: str) -> StorageError:
        fix = f"cancel the run, remove the folder {self._folder}, and resume the run"
        return StorageError("a scratch file is missing or damaged", where=url, got=got, fix=fix)


class SharedStages:
    """Runs the stages in one attempt. Only attempts with the same ``key`` share their work."""

    def __init__(self, task: Task, num_parts: int, key: str) -> None:
        self._task = task
        self._num_parts = num_parts
        self._key = key
        self._folder = storage.join(task.job_url, STAGES_FOLDER)
        self._num_stages = 0
        self._patience_seconds = task.job.resources.lease_seconds

    def run(self, title: str, step: Callable[[int], Letters]) -> StageMail:
        """Work on the next stage until all its steps are done.

        Raises:
            TaskStopped: the task was asked to stop.
        """
        self._num_stages += 1
        stage = f"{self._key}-{self._num_stages}"
        seen_at: dict[tuple[int, int], float] = {}
        pause_seconds = _MIN_POLL_SECONDS
        while unfinished_parts := self._list_left(stage):
            if self._task.stop_requested():
                raise TaskStopped
            claimed = self._claim(stage, unfinished_parts, seen_at)
            if claimed:
                part, claim_url = claimed
                if part == 0:
                    self._task.tell(f"stage {self._num_stages}: {title}")
                self._work(stage, part, claim_url, step)
            else:
                time.sleep(pause_seconds)
                pause_seconds = min(_MAX_POLL_SECONDS, 1.5 * pause_seconds)
        return StageMail(self._folder, stage, self._num_parts)

    def _list_left(self, stage: str) -> list[int]:
        """Return the unfinished parts, starting at this shard's own so that tasks seldom compete."""
        done = set(storage.list_names(storage.join(self._folder, "done", stage)))
        first_part = self._task.shard.index * self._num_parts // self._task.num_shards
        return [
            part
            for part in (*range(first_part, self._num_parts), *range(first_part))
            if str(part) not in done
        ]

    def _claim(
        self, stage: str, left: list[int], seen_at: dict[tuple[int, int], float]
    ) -> tuple[int, str] | None:
        """Claim a step that is unclaimed, or whose task seems lost or slow.

        Returns the step's part and the claim's URL, or None if there is no such step. ``seen_at`` records
        when this task first saw each number of claims on a part.
        """
        folder = storage.join(self._folder, "claims", stage)
        names = set(storage.list_names(folder))
        now = time.monotonic()
        for part in left:
            num_claims = next(count for count in itertools.count() if f"{part}.{count}" not in names)
            waited_seconds = now - seen_at.setdefault((part, num_claims), now)
            # The wait doubles with each claim. Otherwise all tasks would repeat a step that is simply long.
            if num_claims and waited_seconds < self._patience_seconds * 2 ** min(
                num_claims - 1, _MAX_DOUBLINGS
            ):
                continue
            url = storage.join(folder, f"{part}.{num_claims}")
            if storage.publish_once(url, self._task.attempt.encode(), durable=False):
                return part, url
        return None

    def _work(self, stage: str, part: int, claim_url: str, step: Callable[[int], Letters]) -> None:
        """Run a claimed step and publish its rows, unless another task publishes first."""
        started_at = time.monotonic()
        name = f"{part}.{self._task.attempt}"
        url = storage.join(self._folder, "rows", stage, name)
        done_url = storage.join(self._folder, "done", stage, str(part))
        if storage.exists(done_url):  # on NFS, the earlier listing of the folder may have been stale
            return
        try:
            record = {"file": name, "letters": _write_letters(url, step(part))}
            if not storage.publish_once(done_url, storage.dump_json(record)):
                storage.remove(url)
        except BaseException:
            with contextlib.suppress(OSError, StorageError):
                storage.remove(claim_url)  # so that the next attempt need not wait
            raise
        self._patience_seconds = max(
            self._patience_seconds, STRAGGLER_FACTOR * (time.monotonic() - started_at)
        )


def _write_letters(url: str, letters: Letters) -> list[list[Any]]:
    """Write the rows of a step to a file, and return each array's topic, receiver and location."""
    locations = []
    with storage.OutputFile(url) as file:
        for topic, receiver, rows in letters:
            if len(rows):
                data = np.ascontiguousarray(rows).data.cast("B")
                locations.append([topic, receiver, file.tell(), rows.shape, rows.dtype.str, zlib.crc32(data)])
                file.write(data)
    return locations
