"""Results that a map takes over from earlier maps of its run, if only the items have changed."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from tokenmill.executors.frozen.pickles import DIGEST_BYTES
from tokenmill.mapping.batches import MapConfig, read_part
from tokenmill.mapping.outcomes import load_outcomes, save_outcomes
from tokenmill.mapping.records import ItemRecord, RecordKind
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []


def match_results(
    run_url: str, earlier: MapConfig, files: Mapping[int, Sequence[str]], digests: bytes
) -> dict[int, bytes]:
    """Return the earlier map's pickled results, by the index of the equal item among ``digests``.

    Each result is used once, since equal items may be the repetitions of a random experiment.
    """
    places: dict[bytes, list[int]] = defaultdict(list)
    for index, digest in reversed(list(enumerate(_split(digests)))):
        places[digest].append(index)
    matched = {}
    earlier_digests = _split(read_part(run_url, earlier, earlier.num_batches))
    for shard in range(earlier.num_batches):
        outcomes = load_outcomes(files.get(shard, ()))
        for position in range(len(earlier.indices(shard))):
            free = places.get(next(earlier_digests))
            if not free:
                continue
            index = free.pop()
            if position in outcomes and outcomes[position].kind == RecordKind.RESULT:
                matched[index] = outcomes[position].data
    return matched


def shares_items(run_url: str, earlier: MapConfig, digests: bytes) -> bool:
    """Return whether an earlier map has any item among ``digests``."""
    return not set(_split(digests)).isdisjoint(_split(read_part(run_url, earlier, earlier.num_batches)))


def save_reused(folder: JobFolder, config: MapConfig, results: Mapping[int, bytes]) -> None:
    """Store results as if earlier attempts at their shards had saved them."""
    shards: dict[int, list[ItemRecord]] = defaultdict(list)
    for index, data in results.items():
        shard, position = divmod(index, config.batch_size)
        shards[shard].append(ItemRecord(RecordKind.RESULT, position, data))
    for shard, records in shards.items():
        save_outcomes(folder.url, shard, 0, "reused", records)


def _split(digests: bytes) -> Iterator[bytes]:
    return (digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES))
