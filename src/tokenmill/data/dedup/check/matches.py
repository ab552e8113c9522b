"""The second job of the check, which decides which members of each cluster are duplicates, and of which.

Each shard has a range of the clusters. A cluster's members are taken in the order of ``dedup.order``, after
the documents of earlier runs. A member is dropped if a kept one has at least the threshold's similarity. No
step looks beyond a cluster, so the result does not depend on the sharding.

The output has the clusters that remain: each is a survivor with the documents that were dropped for it.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from tokenmill.config.values import check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.check.earlier import UNKNOWN_TEXT, compare_bands
from tokenmill.data.dedup.check.greedy import find_survivors
from tokenmill.data.dedup.check.records import (
    CLUSTER,
    KEY,
    NAME,
    PRIORITY,
    SIMILARITY_SCALE,
    TEXT,
    Records,
    join_records,
    keep_strings,
    read_records,
    take_strings,
    write_records,
)
from tokenmill.data.dedup.signatures import Rows
from tokenmill.data.dedup.survivors import EARLIER, SURVIVES, Marks, name_clusters
from tokenmill.data.dedup.tables import rows_of_shard
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

_EARLIER_NGRAMS = "earlier_ngrams"
_BANDS = "bands"
_MIN_NGRAMS_FOR_COARSE_SIGNATURES = 50
"""In a shorter text, a few operators or numbers that the signatures ignore can decide the similarity."""


@dataclass(frozen=True, kw_only=True)
class MatchesConfig:
    """Settings of the comparison of candidates."""

    threshold: float = 0.75
    """The lowest Jaccard similarity of a dropped document with a kept one."""
    num_bands: int = 14
    """Number of bands in the signatures, which are compared if an earlier text is gone."""
    rows_per_band: int = 8
    """Number of hash functions in each band of the signatures."""
    exact_words: bool = True
    """Whether numbers, operators and diacritics count in the signatures."""

    def __post_init__(self) -> None:
        check_range(self, "threshold", above=0, below=1)
        check_range(self, "num_bands", "rows_per_band", at_least=1)


@role("dedup_tables")
@ports(lambda _: Ports(needs=("ngrams",), takes=(_EARLIER_NGRAMS, _BANDS), gives=("matches",)))
@workload(lambda _: workloads.matches("ngrams", _EARLIER_NGRAMS))
def run(config: MatchesConfig, task: Task) -> None:
    """Compare the members of the shard's clusters, and write each duplicate with its survivor."""
    members, is_earlier = _read_members(task)
    originals, ngrams = _collapse_copies(members)
    survivors = np.arange(len(originals))
    similarities = np.ones(len(originals))

    # Compare one document for each distinct text: by signatures if the earlier text is gone, else by n-grams.
    is_original = originals == survivors
    has_lost_survivor = np.zeros(len(originals), np.bool_)
    bands = rows_of_shard("bands", 4, task.inputs(_BANDS), task)
    if len(bands):
        indices = np.flatnonzero(is_original & ~is_earlier)
        estimates = _estimate_similarities(config, bands, members.rows[indices], ngrams.sizes[indices] // 4)
        has_lost_survivor[indices] = estimates > 0
        similarities[has_lost_survivor] = estimates[estimates > 0]
    compared = np.flatnonzero(is_original & ~has_lost_survivor)
    if len(compared):
        found, similarities[compared] = find_survivors(
            take_strings(ngrams, compared),
            members.rows[compared, CLUSTER],
            is_earlier[compared],
            config.threshold,
        )
        survivors[compared] = compared[found]

    # An exact copy shares the result of its original.
    _write_matches(
        task, members, survivors[originals], similarities[originals], is_earlier, has_lost_survivor
    )


def _read_members(task: Task) -> tuple[Records, Marks]:
    """Return the members of the shard's clusters in the order of the check, and a mask of earlier ones."""
    span = ((task.shard.index << 64) // task.num_shards, ((task.shard.index + 1) << 64) // task.num_shards)
    new = read_records("members", pieces_of(task, "ngrams"), [span])
    earlier = read_records("members", task.inputs(_EARLIER_NGRAMS), [span])
    members = join_records("members", [new, earlier]) if len(earlier.rows) else new
    is_new = np.arange(len(members.rows)) < len(new.rows)
    columns = members.rows.T
    order = np.lexsort((*columns[[KEY, NAME, TEXT, PRIORITY]], is_new, columns[CLUSTER]))
    return members.take(order), ~is_new[order]


def _collapse_copies(members: Records) -> tuple[NDArray[np.intp], PackedTexts]:
    """Return the *original* of each member, which is the first one with its text, and each one's n-grams."""
    order = np.lexsort((members.rows[:, TEXT], members.rows[:, CLUSTER]))  # the sort is stable
    texts = members.rows[:, [CLUSTER, TEXT]][order]
    is_first = np.ones(len(order), np.bool_)
    is_first[1:] = (texts[1:] != texts[:-1]).any(axis=1)
    groups = np.empty_like(order)
    groups[order] = is_first.cumsum() - 1
    originals = order[is_first]

    # Each shard of the input has stored the n-grams with the copy that it read first.
    ngrams = members.strings[0]
    holders = originals.copy()
    with_ngrams = np.flatnonzero(ngrams.sizes)
    holders[groups[with_ngrams]] = with_ngrams
    return originals[groups], take_strings(ngrams, holders[groups])


def _estimate_similarities(
    config: MatchesConfig, bands: Rows, members: Rows, num_ngrams: NDArray[np.int64]
) -> NDArray[np.float64]:
    """Estimate each member's similarity with an earlier text that is gone, or give 0 below the threshold.

    Two documents of similarity J share a band with the probability ``J ** rows_per_band``.
    """
    index_by_key = {key: index for index, key in enumerate(members[:, KEY].tolist())}
    estimates = np.zeros(len(members))
    min_shared = config.num_bands * config.threshold**config.rows_per_band
    for key, text, num_shared in compare_bands(bands, config.num_bands, min_shared):
        index = index_by_key.get(key)
        if index is None:
            continue
        is_reliable = config.exact_words or num_ngrams[index] >= _MIN_NGRAMS_FOR_COARSE_SIGNATURES
        if is_reliable or text in (UNKNOWN_TEXT, int(members[index, TEXT])):
            estimates[index] = (num_shared / config.num_bands) ** (1 / config.rows_per_band)
    return estimates


def _write_matches(
    task: Task,
    members: Records,
    survivors: NDArray[np.intp],
    similarities: NDArray[np.float64],
    is_earlier: Marks,
    has_lost_survivor: Marks,
) -> None:
    """Write and count the new documents that are dropped or have duplicates.

    A document whose survivor's text is gone is marked in ``has_lost_survivor``, and stands for that survivor.
    """
    is_lost = has_lost_survivor[survivors]
    repeats_earlier = is_earlier[survivors] | is_lost
    survives = (survivors == np.arange(len(survivors))) & ~repeats_earlier
    sizes = np.bincount(survivors[~is_earlier], minlength=len(survivors))
    rows = np.empty((len(survivors), 4), np.uint64)
    rows[:, 0] = members.rows[:, KEY]
    rows[:, 1] = name_clusters(members.rows[survivors, TEXT], members.rows[survivors, NAME])
    rows[:, 2] = sizes[survivors]
    rows[:, 2] += survives * np.uint64(SURVIVES) + repeats_earlier * np.uint64(EARLIER)
    rows[:, 3] = np.round(similarities * SIMILARITY_SCALE)
    ids = keep_strings(take_strings(members.strings[1], survivors), ~survives & ~is_lost)

    is_alone = survives & (sizes == 1)
    written = np.flatnonzero(~is_earlier & ~is_alone)
    write_records(
        task, "matches", "matches", Records(rows, [ids]).take(written[np.argsort(rows[written, 0])])
    )
    task.counters.add("clusters/clusters", int(np.count_nonzero(sizes > 1)))
    task.counters.add("check/duplicates", int(np.count_nonzero(~is_earlier & ~survives)))
    task.counters.add("check/without_duplicate", int(np.count_nonzero(is_alone)))
