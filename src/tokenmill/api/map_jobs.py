"""Assign the items of one call of a map to the jobs of its run.

Several calls of the same function share a run folder, and their items may overlap. ``api.mapping`` uses this
module so that an item is not computed twice:

    finished items   stay in the job that computed them
    running items    stay in their job, which stays in the recipe so that the driver restarts it
    other items      continue in a job that lacks exactly these items, or else form a new job

A new job is called ``map``, or ``map2`` and so on while a running job has that name. In a job's ``indices``,
``UNWANTED`` marks an item that is not part of the current call.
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

_USUAL_SHARDS = 256  # enough to fill a large node, at an overhead of about two CPU seconds
_MIN_SHARDS = 128
_SHARDS_PER_TASK = 4  # so that tasks with quick items take work from the others


class EarlierWork:
    """The progress that earlier calls made on the items of this call.

    Items are identified by their index in this call.

    Attributes:
        adopted: the running jobs that this call's driver takes over, by name.
        done: the items that have a result.
        missing: the items that are neither finished nor in a running job.
        num_failed: number of missing items that failed in an earlier call.
    """

    def __init__(self, jobs: Sequence[MapJob], num_items: int, executor: Executor, *, may_wait: bool) -> None:
        self._jobs = jobs
        self.adopted: dict[str, MapJob] = {}
        # Read the queue before the results. Otherwise an item that finishes in between would seem missing.
        self._live = self._find_live(executor, may_wait=may_wait)
        self._kinds = {
            job: {index: record.kind for index, record in job.read_outcomes(_warn_of_damage)} for job in jobs
        }
        self.done = {index for job in jobs for index in self._find_items(job, RecordKind.RESULT)}
        failed = {index for job in jobs for index in self._find_items(job, RecordKind.FAILURE)}
        done_or_running = self.done.union(*(job.indices for job in self._live))
        self.missing = [index for index in range(num_items) if index not in done_or_running]
        self.num_failed = len(failed.intersection(self.missing))

    def _find_live(self, executor: Executor, *, may_wait: bool) -> list[MapJob]:
        """Return the jobs that are queued or running, and adopt those that this call can drive.

        With ``may_wait``, block until the other jobs have finished the items that this call needs.
        """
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
                    f"warning: other items of an earlier call are still running on {scheduler.name}, but "
                    "will NOT be restarted after a failure or their last time limit until you repeat "
                    "that call"
                )
            live.append(job)
        return live

    def _find_items(self, job: MapJob, kind: RecordKind) -> set[int]:
        """Return the indices of the items for which a job has a record of this kind."""
        return {index for index, item_kind in self._kinds[job].items() if item_kind == kind}

    def find_resumable(self, call: MapConfig, batch_size: int | None) -> MapJob | None:
        """Return an existing job that this call can reuse because it would run exactly the missing items."""
        running = [job for job in self.adopted.values() if job.find_wanted_shards()]
        if running and not self.missing:
            return next((job for job in running if UNWANTED not in job.indices), None)
        missing = set(self.missing)
        taken_names = {job.folder.job.name for job in self._live}
        for job in sorted(self._jobs, key=lambda job: not job.is_current):
            if job.folder.job.name in taken_names or job.config.code_names != call.code_names:
                continue
            if has_manifest(job.folder.url):  # a complete job fits only if nothing is left to run
                if not missing and self._kinds[job]:
                    return job
            elif batch_size in (None, job.config.batch_size):
                unfinished = set(job.indices) - self._find_items(job, RecordKind.RESULT)
                if unfinished == missing:
                    return job
        return None

    def has_results(self, job: MapJob | None) -> bool:
        """Return whether a job holds a result of any of this call's items."""
        return job is not None and bool(self._find_items(job, RecordKind.RESULT))

    def choose_name(self) -> str:
        """Return a name for a new job that no queued or running job has."""
        names = itertools.chain([MAP], (f"{MAP}{number}" for number in itertools.count(2)))
        taken = {job.folder.job.name for job in self._live}
        return next(name for name in names if name not in taken)

    def retry_failures(self, resumed: MapJob | None) -> None:
        """Request a retry of the failed items in ``resumed`` and in the running jobs that were taken over.

        Jobs that also have items of other calls are left alone.
        """
        for job in {resumed, *self.adopted.values()}:
            if job is None or UNWANTED in job.indices:
                continue
            failed = self._find_items(job, RecordKind.FAILURE)
            for shard in range(job.config.num_batches):
                if not failed.isdisjoint(job.list_indices(shard)):
                    request_retry(job.folder.url, shard)
            if self.adopted:  # the driver's own retry would release the quarantined shards of all jobs
                job.folder.clear_quarantine()

    def find_partial_jobs(self) -> Mapping[str, set[int]]:
        """Return the shards that this call needs from each running job that also has other calls' items.

        The keys are the names of those jobs. Only jobs that this call's driver has taken over are included.
        """
        return {
            name: job.find_wanted_shards() for name, job in self.adopted.items() if UNWANTED in job.indices
        }


@dataclass(frozen=True, kw_only=True)
class NewItems:
    """The items of a new job of a map: their indices in the call, their digests, and the job's config."""

    config: MapConfig
    indices: Sequence[int]
    keys: bytes


def select_items(call: MapConfig, item_digests: bytes, indices: Sequence[int]) -> NewItems:
    """Return the config and item keys of a new job for the call's items at ``indices``.

    The job keeps the call's batch size.
    """
    if len(indices) == call.num_items:
        return NewItems(config=call, indices=indices, keys=item_digests)
    keys = b"".join(map(list_keys(item_digests).__getitem__, indices))
    digest = hash_bytes(call.function_digest.encode() + keys + pack_indices(indices))
    config = replace(call, digest=digest.hex(), num_items=len(indices), has_indices=True)
    return NewItems(config=config, indices=indices, keys=keys)


def choose_batch_size(num_items: int, num_tasks: int) -> int:
    """Return the default number of items in a shard."""
    if num_tasks:
        num_shards = max(_MIN_SHARDS, _SHARDS_PER_TASK * num_tasks)
    else:  # without a requested number of tasks, the number of shards limits the parallelism
        num_shards = max(_USUAL_SHARDS, math.isqrt(num_items))
    return max(1, -(-num_items // num_shards))


def runs_items(jobs: Sequence[MapJob], executor: Executor) -> bool:
    """Return whether any of ``jobs`` is queued or running with unfinished items of this call."""
    for job in jobs:
        scheduler = _find_scheduler(job, executor)
        if scheduler and job.find_wanted_shards() & _find_pending_shards(job) and _is_live(job, scheduler):
            return True
    return False


def _warn_of_damage(error: TokenmillError) -> None:
    print_warning(f"warning: the results of an earlier call are not used: {error.what}: {error.where}")


def _find_pending_shards(job: MapJob) -> set[int]:
    """Return the shards of a job that are neither done nor quarantined."""
    if has_manifest(job.folder.url):
        return set()
    return set(range(job.config.num_batches)) - job.folder.done() - job.folder.quarantined().keys()


def _find_scheduler(job: MapJob, executor: Executor) -> Executor | None:
    """Return the executor that queued an unfinished job, which may differ from this call's executor.

    Returns None if the job is finished or was not queued, or if that executor is not available here.
    """
    folder = job.folder
    launch_tokens = folder.launch_order() if _find_pending_shards(job) else []
    if not launch_tokens or not is_queued(folder, launch_tokens[-1]):
        return None
    name = folder.intent(launch_tokens[-1])["executor"]
    if name == executor.name:
        return executor
    try:
        return make_executor(load_placement(folder.run_url, PlacementOptions(executor=name)))
    except (ConfigError, SubmissionError) as error:  # as on a machine without SLURM
        print_warning(
            f"warning: cannot check whether an earlier call is still running these items: {error.what}"
        )
        return None


def _is_live(job: MapJob, scheduler: Executor) -> bool:
    """Return whether a job may be in the queue, or a controller is about to submit it again."""
    folder = job.folder
    if not _find_pending_shards(job):
        return False
    queued_launches = [launch for launch in launches_of(folder) if is_queued(folder, launch.token)]
    if scheduler.live(queued_launches) != set():  # None, for an unknown state, also counts as live
        return True
    if not job.is_current or folder.is_cancelled():
        return False
    return queue_access(scheduler).view_queue(lambda: controllers_of(folder.run_url)).has_controller()


def _wait_for_items(job: MapJob, scheduler: Executor) -> None:
    """Wait until an earlier call's job has finished this call's items, or has left the queue.

    Running the items a second time could make two copies write the same files, such as checkpoints.
    """
    wanted = job.find_wanted_shards()
    if wanted & _find_pending_shards(job):
        print_note(
            f"waiting for items that an earlier call is running on {scheduler.name}; "
            f"`tokenmill cancel {shlex.quote(job.folder.run_url)}` stops them there"
        )
    while wanted & _find_pending_shards(job) and _is_live(job, scheduler):
        time.sleep(scheduler.poll_seconds)
