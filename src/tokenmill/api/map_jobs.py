"""The division of a call's items among the jobs of its run.

    finished   stay in the job that has computed them
    running    stay in their job, which stays in the recipe so that the driver restarts it
    the rest   continue in the job that lacks exactly these, or else make a new job

The new job is called ``map``, or ``map2`` and so on while a running job has that name.
"""

import itertools
import math
import shlex
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill.api.flags import print_note
from tokenmill.api.options import print_warning
from tokenmill.api.placement import PlacementOptions, load_placement, make_executor
from tokenmill.backends.queues import queue_access
from tokenmill.errors import ConfigError, SubmissionError, TokenmillError
from tokenmill.executors.frozen.pickles import hash_bytes
from tokenmill.executors.launch import Executor, is_queued, launches_of
from tokenmill.executors.waiting.submissions import controllers_of
from tokenmill.mapping.batches import MapConfig, pack_indices
from tokenmill.mapping.outcomes import request_retry
from tokenmill.mapping.records import RecordKind
from tokenmill.mapping.reuse import UNWANTED, MapJob, list_keys
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.reading import MAP

__all__: list[str] = []

_USUAL_SHARDS = 256  # they fill a large node, and cost about two seconds of CPU
_MIN_SHARDS = 128
_SHARDS_PER_TASK = 4  # so that tasks with quick items take work from the others


class EarlierWork:
    """The state of a call's items in the run's jobs, by their indices in the call.

    Attributes:
        adopted: by name, the running jobs that this call's driver takes over.
        done: the items with a result.
        missing: the items that are neither finished nor in a running job.
    """

    def __init__(self, jobs: Sequence[MapJob], num_items: int, executor: Executor, *, may_wait: bool) -> None:
        self._jobs = jobs
        self.adopted: dict[str, MapJob] = {}
        # The queue comes before the results, or an item that ends in between would seem to be missing.
        self._live = self._find_live(executor, may_wait=may_wait)
        self._kinds = {job: job.read_kinds(_warn_of_damage) for job in jobs}
        self.done = set[int]().union(*(self._select(job, RecordKind.RESULT) for job in jobs))
        failed = set[int]().union(*(self._select(job, RecordKind.FAILURE) for job in jobs))
        taken = self.done.union(*(job.indices for job in self._live))
        self.missing = [index for index in range(num_items) if index not in taken]
        self.num_failed = len(failed.intersection(self.missing))

    def _find_live(self, executor: Executor, *, may_wait: bool) -> list[MapJob]:
        """Adopt the running jobs, and wait for the items of those that this call cannot drive."""
        live = []
        for job in sorted(self._jobs, key=lambda job: not job.is_current):
            scheduler = _find_scheduler(job, executor)
            if scheduler is None or not _is_live(job, scheduler):
                continue
            name = job.folder.job.name
            if scheduler.name == executor.name and name not in self.adopted and not job.folder.is_cancelled():
                self.adopted[name] = job
            elif may_wait:
                _wait_for_items(job, scheduler)
                if not _is_live(job, scheduler):
                    continue
                print_warning(
                    f"warning: other items of an earlier call still run on {scheduler.name}, but will NOT be "
                    "restarted after a failure or their last time limit until you repeat that call"
                )
            live.append(job)
        return live

    def _select(self, job: MapJob, kind: RecordKind) -> set[int]:
        return {index for index, found in self._kinds[job].items() if found == kind}

    def find_resumable(self, call: MapConfig, batch_size: int | None) -> MapJob | None:
        """Return a job that can be this call's own, since it would run exactly the missing items."""
        running = [job for job in self.adopted.values() if job.find_wanted_shards()]
        if running and not self.missing:
            return next((job for job in running if UNWANTED not in job.indices), None)
        missing = set(self.missing)
        taken_names = {job.folder.job.name for job in self._live}
        for job in sorted(self._jobs, key=lambda job: not job.is_current):
            if job.folder.job.name in taken_names or job.config.code_names != call.code_names:
                continue
            if has_manifest(job.folder.url):
                if not missing and self._kinds[job]:
                    return job
            elif batch_size in (None, job.config.batch_size):
                lacking = set(job.indices) - self._select(job, RecordKind.RESULT)
                if lacking == missing:
                    return job
        return None

    def choose_name(self) -> str:
        """Return the name for a new job."""
        names = itertools.chain([MAP], (f"{MAP}{number}" for number in itertools.count(2)))
        taken = {job.folder.job.name for job in self._live}
        return next(name for name in names if name not in taken)

    def retry_failures(self, resumed: MapJob | None) -> None:
        """Let the failed items run again, in those jobs of the recipe that have no items of other calls."""
        for job in {resumed, *self.adopted.values()}:
            if job is None or UNWANTED in job.indices:
                continue
            failed = self._select(job, RecordKind.FAILURE)
            for shard in range(job.config.num_batches):
                if not failed.isdisjoint(job.list_indices(shard)):
                    request_retry(job.folder.url, shard)
            if self.adopted:  # the driver could only release the shards of all jobs
                job.folder.clear_quarantine()

    def find_partial_jobs(self) -> Mapping[str, set[int]]:
        """Return the shards that the call needs of each running job that also has other items."""
        return {
            name: job.find_wanted_shards() for name, job in self.adopted.items() if UNWANTED in job.indices
        }


@dataclass(frozen=True, kw_only=True)
class NewItems:
    """The items of a new job."""

    config: MapConfig
    indices: Sequence[int]
    keys: bytes


def select_items(call: MapConfig, item_digests: bytes, indices: Sequence[int]) -> NewItems:
    """Return a job for some of a call's items, still with the call's batch size."""
    if len(indices) == call.num_items:
        return NewItems(config=call, indices=indices, keys=item_digests)
    keys = b"".join(map(list_keys(item_digests).__getitem__, indices))
    digest = hash_bytes(call.function_digest.encode() + keys + pack_indices(indices))
    values = replace(call, digest=digest.hex(), num_items=len(indices), has_indices=True)
    return NewItems(config=values, indices=indices, keys=keys)


def choose_batch_size(num_items: int, num_tasks: int) -> int:
    """Return the default number of items in a shard."""
    if num_tasks:
        num_shards = max(_MIN_SHARDS, _SHARDS_PER_TASK * num_tasks)
    else:  # the shards decide how many tasks can work
        num_shards = max(_USUAL_SHARDS, math.isqrt(num_items))
    return max(1, -(-num_items // num_shards))


def runs_items(jobs: Sequence[MapJob], executor: Executor) -> bool:
    """Return whether any of some jobs is queued or running, with unfinished items of the call."""
    for job in jobs:
        scheduler = _find_scheduler(job, executor)
        if scheduler and job.find_wanted_shards() & _find_open_shards(job) and _is_live(job, scheduler):
            return True
    return False


def _warn_of_damage(error: TokenmillError) -> None:
    print_warning(f"warning: the results of an earlier call are not used: {error.what}: {error.where}")


def _find_open_shards(job: MapJob) -> set[int]:
    if has_manifest(job.folder.url):
        return set()
    return set(range(job.config.num_batches)) - job.folder.done() - job.folder.quarantined().keys()


def _find_scheduler(job: MapJob, executor: Executor) -> Executor | None:
    """Return the executor that has queued an unfinished job, which need not be that of this call."""
    folder = job.folder
    tokens = folder.launch_order() if _find_open_shards(job) else []
    if not tokens or not is_queued(folder, tokens[-1]):
        return None
    name = folder.intent(tokens[-1])["executor"]
    if name == executor.name:
        return executor
    try:
        return make_executor(load_placement(folder.run_url, PlacementOptions(executor=name)))
    except (ConfigError, SubmissionError) as error:  # as on a machine without SLURM
        print_warning(f"warning: it is unknown whether an earlier call still runs these items: {error.what}")
        return None


def _is_live(job: MapJob, scheduler: Executor) -> bool:
    """Return whether a job may be in the queue, or a controller is about to submit it again."""
    folder = job.folder
    if not _find_open_shards(job):
        return False
    if scheduler.live([launch for launch in launches_of(folder) if is_queued(folder, launch.token)]) != set():
        return True
    if not job.is_current or folder.is_cancelled():
        return False
    return queue_access(scheduler).view_queue(lambda: controllers_of(folder.run_url)).has_controller()


def _wait_for_items(job: MapJob, scheduler: Executor) -> None:
    """Two copies of an item could write the same files, such as the checkpoints of a training."""
    wanted = job.find_wanted_shards()
    if wanted & _find_open_shards(job):
        print_note(
            f"waiting for items that an earlier call runs on {scheduler.name}; "
            f"`tokenmill cancel {shlex.quote(job.folder.run_url)}` stops them there"
        )
    while wanted & _find_open_shards(job) and _is_live(job, scheduler):
        time.sleep(scheduler.poll_seconds)
