"""Find out whether ``tokenmill remove`` has changed a training job's shards, and record consent.

A *cut* is the removal of documents from one shard. The order of samples depends on the lengths of all
documents, so a cut changes that order from the first step on. A training job therefore continues only after
the user has accepted this, which is recorded in ``<job>/removed/accepted.json``.
"""

import bisect
import functools
import math
import shlex
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from tokenmill import storage
from tokenmill.data.removal_rules.record import ShardCut, read_removals
from tokenmill.errors import IdentityError
from tokenmill.run_folder.files.paths import find_run, has_manifest, is_job
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_pretraining
from tokenmill.run_folder.removals import JOB_SUBFOLDER
from tokenmill.run_folder.starts import TrainingStart, read_starts
from tokenmill.training.samples.job_files import list_checkpoints, read_inputs

_ACCEPTED = f"{JOB_SUBFOLDER}/accepted.json"


@dataclass(frozen=True, kw_only=True)
class DatedCut:
    """The removal of documents from one shard by a finished ``tokenmill remove``, with its time."""

    cut: ShardCut
    time: float
    """The time at which the removal started, in seconds since 1970."""


def find_cuts(shard_urls: Sequence[str], after: float) -> list[list[DatedCut]]:
    """Return for each shard the removals of documents that started after the time ``after``, oldest first."""

    @functools.cache
    def read_cuts(run_url: str) -> dict[str, list[DatedCut]]:
        cuts: dict[str, list[DatedCut]] = defaultdict(list)
        if not run_url:
            return cuts
        for removal in read_removals(run_url):
            start_time = datetime.fromisoformat(removal.started_at).timestamp()
            if removal.is_finished and start_time > after:
                for cut in removal.shards:
                    cuts[storage.join(run_url, cut.path)].append(DatedCut(cut=cut, time=start_time))
        return cuts

    # Resolving thousands of paths is slow on a parallel file system, and most runs have no removal.
    urls = [resolve_links(url) if read_cuts(find_run(url)) else url for url in shard_urls]
    return [read_cuts(find_run(url)).get(url, []) for url in urls]


def _read_accepted(folder: JobFolder) -> list[dict[str, float]]:
    url = folder.at(_ACCEPTED)
    return list(storage.read_json(url)) if storage.exists(url) else []


def list_data_times(folder: JobFolder, start: TrainingStart) -> list[tuple[int, float]]:
    """Return which version of the token shards each range of a job's steps has read.

    The result has (step, time) pairs in order: the steps after ``step`` read the shards as of ``time``.
    """
    # A job folder without recorded starts is older than any removal.
    start_time = start.time if read_starts(folder.url) else 0.0
    consents = [
        (int(entry["step"]), entry["time"]) for entry in _read_accepted(folder) if entry["time"] > start_time
    ]
    times = [(start.step, start_time)]
    for step, consent_time in consents:
        # A later consent replaces the entries from its step on, since the job redoes those steps.
        times = [*(pair for pair in times if pair[0] < step), (step, consent_time)]
    return times


def find_data_time(folder: JobFolder, start: TrainingStart, step: int) -> float:
    """Return the point in time whose version of the shards a step has read."""
    times = list_data_times(folder, start)
    num_earlier = bisect.bisect_left(times, (step, -math.inf))  # the entries that start before this step
    _, data_time = times[max(0, num_earlier - 1)]
    return data_time


def list_trained_examples(folder: JobFolder) -> list[str]:
    """Return the URLs of a fine-tuning job's training example files, with symlinks resolved."""
    pieces = read_inputs(folder).get("examples", ())
    return [resolve_links(piece.url) for piece in pieces if piece.name.rpartition("/")[2].startswith("train")]


def find_first_attempt(folder: JobFolder) -> float:
    """Return the time at which a job's first attempt started, or 0 if that is unknown."""
    return min((attempt.started for attempt in folder.read_first_ranks()), default=0.0)


def list_lost_examples(folder: JobFolder, after: float) -> dict[str, list[Sequence[Sequence[int]]]]:
    """Return the examples that each removal after ``after`` cut from a job's files, oldest first.

    The result is keyed by the file's URL.
    """
    urls = set(list_trained_examples(folder))
    lost = defaultdict(list)
    for run_url in set(map(find_run, urls)) - {""}:
        for removal in read_removals(run_url):
            if datetime.fromisoformat(removal.started_at).timestamp() <= after:
                continue
            for path, examples in removal.examples.items():
                lost[storage.join(run_url, path)].append(examples)
    return {url: cuts for url, cuts in lost.items() if url in urls}


def has_accepted_cuts(folder: JobFolder) -> bool:
    """Return whether the user has allowed a training job to continue after a removal."""
    return bool(_read_accepted(folder))


def has_changed_data(folder: JobFolder) -> bool:
    """Return whether a started training job has lost documents without the user's consent."""
    if not is_job(folder.url) or not storage.list_names(folder.at("progress")):
        return False
    if is_pretraining(folder):
        return _has_changed_shards(folder)
    if not folder.job.kind.is_tuning or has_manifest(folder.url):
        return False
    return _has_changed_examples(folder)


def _has_changed_shards(folder: JobFolder) -> bool:
    """Return whether a pretraining job with checkpoints lost documents after its last start or consent."""
    heldout_input = folder.job.kind.select_options(folder.job.config).get("heldout_input", "heldout")
    known_times = [
        *(start.time for start in read_starts(folder.url)),
        *(entry["time"] for entry in _read_accepted(folder)),
    ]
    urls = [
        piece.url for name, pieces in read_inputs(folder).items() if name != heldout_input for piece in pieces
    ]
    return any(find_cuts(urls, max(known_times, default=0.0))) and bool(list_checkpoints(folder))


def _has_changed_examples(folder: JobFolder) -> bool:
    """Return whether a fine-tuning job with checkpoints has lost examples since its start or last consent."""
    last_consent = max((entry["time"] for entry in _read_accepted(folder)), default=0.0)
    lost = list_lost_examples(folder, max(last_consent, find_first_attempt(folder)))
    return bool(lost and list_checkpoints(folder))


def refuse_changed_data(folder: JobFolder) -> None:
    """Raise ``IdentityError`` if a job would continue on other samples than it started with."""
    if has_changed_data(folder):
        run = shlex.quote(folder.run_url)
        section = folder.job.kind.options_key
        raise IdentityError(
            "documents were removed from this training job's shards, so the order of its samples has changed",
            where=folder.url,
            expected="the shards that its checkpoints were trained on",
            fix="to continue, although some samples repeat and others are skipped: tokenmill remove "
            f"{run} --continue-training; for a model that has never read the documents: tokenmill resume "
            f"{run} --set jobs.{folder.job.name}.{section}.seed=OTHER --use-new-inputs. If several stages "
            "are in separate runs, do that for the first, and then repeat the `tokenmill run` command of "
            "each later one",
        )


def accept_changed_data(folder: JobFolder) -> int:
    """Allow a training job to continue on the current shards, and return its newest checkpoint's step."""
    step = list_checkpoints(folder)[-1].step
    accepted = [*_read_accepted(folder), {"step": step, "time": time.time()}]
    storage.write_atomic(folder.at(_ACCEPTED), storage.dump_json(accepted))
    return step
