"""Stores and loads the results and failures of a map's items, in the map job's folder.

A committed shard has all its results in one output file. For any other shard, there are the files that its
attempts have saved in ``progress/mapped/SHARD/``. Both kinds of file hold a format version, the records, and
a SHA-256 checksum. ``mapping.job`` writes them, and ``tokenmill.map`` reads them to return the results.
"""

import hashlib
import itertools
import json
from collections.abc import Iterable, Sequence

from tokenmill import storage
from tokenmill.errors import FormatError, ItemError
from tokenmill.mapping.records import ItemRecord, RecordKind, take_records
from tokenmill.run_folder.ledger import JobFolder

_MAGIC = b"TMMAP\x00\x00\x01"
_CHECKSUM_BYTES = 32
_SAVED = "progress/mapped"
_RETRY = "retry"


def pack_outcomes(records: Iterable[ItemRecord]) -> bytes:
    """Serialize records as the content of a results file, with its header and checksum."""
    data = b"".join([_MAGIC, *(record.pack() for record in records)])
    return data + hashlib.sha256(data).digest()


def load_outcomes(urls: Iterable[str]) -> dict[int, ItemRecord]:
    """Read the files of one shard, and return each item's outcome by its position in the batch.

    The outcome is the item's first result, or its last failure if it has no result.

    Raises:
        FormatError: a file is damaged.
    """
    outcomes: dict[int, ItemRecord] = {}
    for url in urls:
        data = bytearray(storage.read_bytes(url))
        checksum = data[-_CHECKSUM_BYTES:]
        del data[-_CHECKSUM_BYTES:]
        if not data.startswith(_MAGIC) or hashlib.sha256(data).digest() != checksum:
            fix = "delete it, run `tokenmill verify RUN --repair`, and map again"
            raise FormatError(
                "a file of results is damaged, or was written by a later release of tokenmill",
                where=url,
                fix=fix,
            )
        del data[: len(_MAGIC)]
        for record in take_records(data):
            if record.position not in outcomes or outcomes[record.position].kind != RecordKind.RESULT:
                outcomes[record.position] = record
    return outcomes


def save_outcomes(job_url: str, shard: int, number: int, author: str, records: Iterable[ItemRecord]) -> None:
    """Save records for a shard's later attempts.

    ``number`` is the number of files that the shard already has, and ``author`` is the attempt that saves
    them.
    """
    url = storage.join(job_url, _SAVED, f"{shard:05d}", f"{number:06d}-{author}.bin")
    storage.write_atomic(url, pack_outcomes(records))


def list_saved(job_url: str, shard: int) -> list[str]:
    """Return the files that were saved for a shard, oldest first."""
    url = storage.join(job_url, _SAVED, f"{shard:05d}")
    return [storage.join(url, name) for name in storage.list_names(url)]


def request_retry(job_url: str, shard: int) -> None:
    """Make a shard's next attempt run its failed items again, by saving an empty marker file.

    The marker is needed because the ledger does not reset ("forgive") attempts that were only stopped.
    """
    save_outcomes(job_url, shard, len(list_saved(job_url, shard)), _RETRY, ())


def select_recent(folder: JobFolder, shard: int, saved: Sequence[str]) -> list[str]:
    """Return the files that were saved since the user last asked to retry failures."""
    # A resume marks the failed attempts before it as "forgiven". Only later attempts count.
    history = reversed(folder.shard_history(shard))
    recent = itertools.takewhile(lambda record: record.outcome != "forgiven", history)
    recent_name_endings = tuple(f"-{record.attempt}.bin" for record in recent)
    # Skip the files before the last marker of ``request_retry``.
    start = max((index for index, url in enumerate(saved) if url.endswith(f"-{_RETRY}.bin")), default=0)
    return [url for url in saved[start:] if url.endswith(recent_name_endings)]


def list_outcome_files(folder: JobFolder) -> dict[int, list[str]]:
    """Return the outcome files of each shard that has any, whether or not the job is complete."""
    files = {
        commit["shard"]: [folder.at(output["path"]) for output in commit["outputs"]]
        for commit in folder.commits()
    }
    started = {int(name) for name in storage.list_names(folder.at(_SAVED)) if name.isdecimal()}
    return files | {shard: list_saved(folder.url, shard) for shard in started - files.keys()}


def build_item_error(index: int, failure: ItemRecord | None) -> ItemError:
    """Return the ``ItemError`` for an item that failed, or with None for one that has no outcome."""
    message, traceback = json.loads(failure.data) if failure else ("the item is not done", "")
    error = ItemError(message, where=f"item {index}", got=traceback)
    error.index = index
    error.has_run = failure is not None
    return error
