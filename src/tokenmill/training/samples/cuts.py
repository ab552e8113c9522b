"""The cuts that ``tokenmill remove`` has made in a training's shards, and the user's consent to them.

The order of samples follows from the lengths of all documents, so a removal changes it from the start.
A training therefore continues only once the user has accepted that: ``<job>/removed/accepted.json``.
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

__all__: list[str] = []

_ACCEPTED = f"{JOB_SUBFOLDER}/accepted.json"


@dataclass(frozen=True, kw_only=True)
class DatedCut:
    """The change of a shard by a finished removal."""

    cut: ShardCut
    time: float
    """At which the removal began, in seconds since 1970."""


def find_cuts(shard_urls: Sequence[str], after: float) -> list[list[DatedCut]]:
    """Return the cuts of each shard since some time, oldest first."""

    @functools.cache
    def read_cuts(run_url: str) -> dict[str, list[DatedCut]]:
        cuts = defaultdict(list)
        for removal in read_removals(run_url) if run_url else ():
            began = datetime.fromisoformat(removal.started_at).timestamp()
            for cut in removal.shards if removal.is_finished and began > after else ():
                cuts[storage.join(run_url, cut.path)].append(DatedCut(cut=cut, time=began))
        return cuts

    # Resolving thousands of paths is slow on a parallel file system, and most runs have no removal.
    urls = [resolve_links(url) if read_cuts(find_run(url)) else url for url in shard_urls]
    return [read_cuts(find_run(url)).get(url, []) for url in urls]


def _read_accepted(folder: JobFolder) -> list[dict[str, float]]:
    url = folder.at(_ACCEPTED)
    return list(storage.read_json(url)) if storage.exists(url) else []


def list_data_times(folder: JobFolder, start: TrainingStart) -> list[tuple[int, float]]:
    """Return pairs of a step and the time as of which the steps after it have read the shards, in order."""
    # A start that is only inferred is of a release before any removal.
    began = start.time if read_starts(folder.url) else 0.0
    later = [(int(each["step"]), each["time"]) for each in _read_accepted(folder) if each["time"] > began]
    times = [(start.step, began)]
    for step, accepted in later:
        times = [*(each for each in times if each[0] < step), (step, accepted)]
    return times


def find_data_time(folder: JobFolder, start: TrainingStart, step: int) -> float:
    """Return the time as of which a step has read the shards."""
    times = list_data_times(folder, start)
    return times[max(0, bisect.bisect_left(times, (step, -math.inf)) - 1)][1]


def list_trained_examples(folder: JobFolder) -> list[str]:
    """Return the URLs of the files of examples that a job learns from, without links."""
    pieces = read_inputs(folder).get("examples", ())
    return [resolve_links(each.url) for each in pieces if each.name.rpartition("/")[2].startswith("train")]


def find_first_attempt(folder: JobFolder) -> float:
    """Return the time at which a job's first attempt began; 0 if it is unknown."""
    return min((each.started for each in folder.read_first_ranks()), default=0.0)


def list_lost_examples(folder: JobFolder, after: float) -> dict[str, list[Sequence[Sequence[int]]]]:
    """Return what each removal since some time has cut from a job's examples, by file and oldest first."""
    urls = set(list_trained_examples(folder))
    lost = defaultdict(list)
    for run_url in set(map(find_run, urls)) - {""}:
        for removal in read_removals(run_url):
            is_later = datetime.fromisoformat(removal.started_at).timestamp() > after
            for path, examples in removal.examples.items() if is_later else ():
                lost[storage.join(run_url, path)].append(examples)
    return {url: cuts for url, cuts in lost.items() if url in urls}


def has_accepted_cuts(folder: JobFolder) -> bool:
    """Return whether a training was allowed to continue on other data than it began with."""
    return bool(_read_accepted(folder))


def has_changed_data(folder: JobFolder) -> bool:
    """Return whether a removal has cut a training's shards since its start, and that is not accepted."""
    if not is_job(folder.url) or not storage.list_names(folder.at("progress")):
        return False
    if not is_pretraining(folder):
        if not folder.job.kind.is_tuning or has_manifest(folder.url):
            return False
        accepted = max((each["time"] for each in _read_accepted(folder)), default=0.0)
        lost = list_lost_examples(folder, max(accepted, find_first_attempt(folder)))
        return bool(lost and list_checkpoints(folder))
    heldout = folder.job.kind.select_options(folder.job.config).get("heldout_input", "heldout")
    times = [
        *(start.time for start in read_starts(folder.url)),
        *(each["time"] for each in _read_accepted(folder)),
    ]
    urls = [piece.url for name, pieces in read_inputs(folder).items() if name != heldout for piece in pieces]
    return any(find_cuts(urls, max(times, default=0.0))) and bool(list_checkpoints(folder))


def refuse_changed_data(folder: JobFolder) -> None:
    """Raise ``IdentityError`` if a training would continue on other samples than it was begun with."""
    if has_changed_data(folder):
        run = shlex.quote(folder.run_url)
        section = folder.job.kind.options_key
        raise IdentityError(
            "documents were removed from this training's shards, so its samples have another order",
            where=folder.url,
            expected="the shards that its checkpoints were trained on",
            fix=f"to go on, although some samples repeat and others are left out: tokenmill remove {run} "
            f"--continue-training; for a model that has never read the documents: tokenmill resume {run} "
            f"--set jobs.{folder.job.name}.{section}.seed=OTHER. Of several stages in separate runs, do that "
            "for the first, and then repeat the `tokenmill run` command of each later one",
        )


def accept_changed_data(folder: JobFolder) -> int:
    """Let a training continue on the shards as they are; return the step of its newest checkpoint."""
    step = list_checkpoints(folder)[-1].step
    accepted = [*_read_accepted(folder), {"step": step, "time": time.time()}]
    storage.write_atomic(folder.at(_ACCEPTED), storage.dump_json(accepted))
    return step
