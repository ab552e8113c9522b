"""Finds the stored outcomes of a map call's items in all of a run's jobs for the same function.

``tokenmill.map`` uses this so that items that an earlier call has computed do not run again. The outcomes are
read from each job's own folder, and are not copied.

Items are matched by their *key*, which is the item's digest. Each repetition of an item gets a different key,
because equal items may be repeated trials of a random experiment.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tokenmill.config.values import build
from tokenmill.errors import FormatError, InputError, TokenmillError
from tokenmill.executors.control.trust import confirm_pickles
from tokenmill.executors.frozen.pickles import DIGEST_BYTES, hash_bytes
from tokenmill.mapping.batches import MapConfig, read_part
from tokenmill.mapping.outcomes import list_outcome_files, load_outcomes
from tokenmill.mapping.records import ItemRecord, RecordKind
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, list_job_folders, skip_if_damaged

UNWANTED = -1  # the index of a stored item that the current call does not contain
_Outcome = ItemRecord | TokenmillError | None
"""An item's stored result or failure, the error that keeps its file from being read, or None."""


@dataclass(frozen=True, kw_only=True, eq=False)
class MapJob:
    """A map job in the run folder, with its items matched to those of the current call."""

    config: MapConfig
    folder: JobFolder
    indices: Sequence[int]
    """For each of the job's items, its index among the call's items, or ``UNWANTED``."""
    is_current: bool
    """Whether the job is in the run's current recipe."""

    def list_indices(self, shard: int) -> Sequence[int]:
        """Return, for each item of one shard, its index among the call's items, or ``UNWANTED``."""
        index_range = self.config.indices(shard)
        return self.indices[index_range.start : index_range.stop]

    def find_wanted_shards(self) -> set[int]:
        """Return the shards that contain any of the call's items."""
        shards = range(self.config.num_batches)
        return {shard for shard in shards if any(index != UNWANTED for index in self.list_indices(shard))}

    def read_outcomes(
        self, on_damage: Callable[[TokenmillError], None] | None = None
    ) -> Iterator[tuple[int, ItemRecord]]:
        """Yield the index and the outcome of each of the call's items that has an outcome in this job.

        Shards whose files cannot be read are skipped, and ``on_damage`` is called for each of them.
        """
        files = list_outcome_files(self.folder)
        for shard in self.find_wanted_shards() & files.keys():
            try:
                outcomes = load_outcomes(files[shard])
            except (FormatError, InputError) as error:
                if on_damage:
                    on_damage(error)
                continue
            indices = self.list_indices(shard)
            for position, record in outcomes.items():
                if indices[position] != UNWANTED:
                    yield indices[position], record


def list_keys(digests: bytes) -> list[bytes]:
    """Return a unique key for each item, given the items' concatenated digests.

    Applied to keys, the function returns them unchanged.
    """
    keys = [digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES)]
    if len(set(keys)) < len(keys):
        counts: Counter[bytes] = Counter()
        for index, digest in enumerate(keys):
            if counts[digest]:
                keys[index] = hash_bytes(b"%b %d" % (digest, counts[digest]))
            counts[digest] += 1
    return keys


def list_jobs(run_url: str, call: MapConfig, item_digests: bytes) -> list[MapJob]:
    """Return the run's jobs that have the call's function, starting with those with the same items."""
    if not is_run(run_url):
        return []
    current_urls = {folder.url for folder in folders_of(run_url).values()}
    index_by_key: dict[bytes, int] = {}  # the call's items, filled only once a job with other items is found
    jobs = []
    for folder in list_job_folders(run_url):
        with skip_if_damaged(folder.url):
            if folder.job.config.get("function_digest") != call.function_digest:
                continue
            config = build(MapConfig, folder.job.config, folder.url)
            indices: Sequence[int] = range(call.num_items)
            if config.digest != call.digest:  # the job has other items, so match them by their keys
                index_by_key = index_by_key or _index_items(item_digests)
                stored_digests = read_part(run_url, config, config.num_batches)
                indices = [index_by_key.get(key, UNWANTED) for key in list_keys(stored_digests)]
            jobs.append(
                MapJob(config=config, folder=folder, indices=indices, is_current=folder.url in current_urls)
            )
    return sorted(jobs, key=lambda job: job.config.digest != call.digest)


def read_stored_keys(run_url: str, function_digest: str) -> set[bytes]:
    """Return the keys of the items of all jobs of a function."""
    if not is_run(run_url):
        return set()
    keys = set()
    for folder in list_job_folders(run_url):
        with skip_if_damaged(folder.url):
            if folder.job.config.get("function_digest") == function_digest:
                config = build(MapConfig, folder.job.config, folder.url)
                keys.update(list_keys(read_part(run_url, config, config.num_batches)))
    return keys


def _index_items(item_digests: bytes) -> dict[bytes, int]:
    """Return the position of each item of a call, by the item's key."""
    return {key: index for index, key in enumerate(list_keys(item_digests))}


def read_records(jobs: Sequence[MapJob], num_items: int) -> Iterator[ItemRecord | None]:
    """Yield each item's result, or else its failure, or else None.

    Each file is read once, when its first item is due. So only items that were reordered wait in memory.

    Raises:
        FormatError: an item has no result, and a file that may have held it is damaged.
        InputError: an item has no result, and a file that may have held it is missing.
    """
    if len(jobs) == 1 and jobs[0].indices == range(num_items):  # the usual case needs no merging
        return _read_in_order(jobs[0])
    return _merge_records(jobs, num_items)


def list_trusted_files(job: MapJob) -> dict[int, list[str]]:
    """Return a job's outcome files by shard, after confirming that they may be unpickled."""
    files = list_outcome_files(job.folder)
    confirm_pickles(job.folder.run_url, itertools.chain(*files.values()))
    return files


def _read_in_order(job: MapJob) -> Iterator[ItemRecord | None]:
    files = list_trusted_files(job)
    for shard in range(job.config.num_batches):
        outcomes = load_outcomes(files.get(shard, ()))
        yield from map(outcomes.get, range(len(job.config.indices(shard))))


class _StoredShard(NamedTuple):
    """A shard of an earlier or the current job that holds some of a map call's items."""

    indices: Sequence[int]
    """For each of the shard's items, its index among the call's items, or ``UNWANTED``."""
    urls: Sequence[str]
    result_priority: int
    """The priority of the shard's results. The lowest number wins."""
    other_priority: int
    """The priority of its failures, and of its items without a readable outcome."""


def _merge_records(jobs: Sequence[MapJob], num_items: int) -> Iterator[ItemRecord | None]:
    """Yield the best outcome of each item from several jobs, in the order of the call's items."""
    shards_by_first_index = _group_shards_by_first_index(jobs)
    best: dict[int, tuple[int, _Outcome]] = {}  # by index: the priority and the outcome that lead so far
    for index in range(num_items):
        for shard in shards_by_first_index.get(index, ()):
            _keep_best(best, shard)
        _, outcome = best.pop(index, (0, None))
        if isinstance(outcome, TokenmillError):
            raise outcome
        yield outcome


def _group_shards_by_first_index(jobs: Sequence[MapJob]) -> dict[int, list[_StoredShard]]:
    """Return the shards that hold any of the call's items, by the lowest index of those items."""
    shards_by_first_index: dict[int, list[_StoredShard]] = {}
    for job_number, job in enumerate(jobs):
        shards = job.find_wanted_shards()
        if not shards:
            continue
        files = list_trusted_files(job)
        # Any result beats all other outcomes. Among those, a job of the current recipe wins, because it was
        # given the item last.
        other_priority = len(jobs) if job.is_current else len(jobs) + 1
        for shard in shards:
            indices = job.list_indices(shard)
            stored = _StoredShard(indices, files.get(shard, ()), job_number, other_priority)
            shards_by_first_index.setdefault(min(set(indices) - {UNWANTED}), []).append(stored)
    return shards_by_first_index


def _keep_best(best: dict[int, tuple[int, _Outcome]], shard: _StoredShard) -> None:
    """Load a shard, and put each of its outcomes into ``best`` if it beats the item's outcome so far."""
    outcomes = _load_shard(shard.urls, len(shard.indices))
    for index, outcome in zip(shard.indices, outcomes, strict=True):
        is_result = isinstance(outcome, ItemRecord) and outcome.kind == RecordKind.RESULT
        priority = shard.result_priority if is_result else shard.other_priority
        if index not in best or priority < best[index][0]:
            best[index] = (priority, outcome)


def _load_shard(urls: Sequence[str], size: int) -> Iterator[_Outcome]:
    """Return a shard's outcomes by position. If its files cannot be read, each one is that error."""
    try:
        return map(load_outcomes(urls).get, range(size))
    except (FormatError, InputError) as error:
        return itertools.repeat(error, size)
