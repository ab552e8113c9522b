"""Read and write the records of a run's removals.

Each removal is stored in ``RUN/removals/NNNN.json``, as a version number and the fields of ``Removal``.
``tokenmill remove`` writes the record. Later jobs read it to keep the removed documents out.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError, VersionError
from tokenmill.run_folder.removals import FOLDER, RECORD_NAME, load_record, store_record

VERSION = 1


@dataclass(frozen=True, kw_only=True)
class ShardCut:
    """The documents that one removal took out of one token shard."""

    path: str
    """The shard's path relative to the run folder."""
    old_sha256: str
    """The shard's checksum before the removal."""
    new_sha256: str
    old_num_documents: int
    old_num_tokens: int
    documents: tuple[tuple[int, int, int], ...]
    """The number, first token offset and length of each removed document, in ascending order.

    The values refer to the shard before the removal. The length includes the end token.
    """


@dataclass(frozen=True, kw_only=True)
class Removal:
    """One request to remove documents, together with its results."""

    number: int
    """The position among the run's removals, starting at 1."""
    started_at: str
    """The start time in UTC, in ISO 8601 format."""
    finished_at: str = ""
    """The end time. It is empty while the run's files may still hold the documents."""
    reason: str = ""
    domains: tuple[str, ...] = ()
    """Domains to remove. Like ``urls``, they are normalized by ``list_entries``."""
    urls: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()
    """Regular expressions, as they were typed."""
    texts: tuple[str, ...] = ()
    """Fingerprints of the plain texts to remove (see ``rules.fingerprint_text``).

    The texts themselves must not be stored.
    """
    anchors: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """For each fingerprint, its ``rules.anchor_text``. A text without an anchor is found more slowly."""
    ids: tuple[str, ...] = ()
    """Document ids, or id prefixes that end before a slash."""
    generated_ids: tuple[str, ...] = ()
    """The ``ids`` of the form ``FILE/POSITION`` that were the whole id of a document removed here."""
    earlier_ids: tuple[str, ...] = ()
    """The ``ids`` that are ``generated_ids`` of an earlier run. Here they name other rows, which stay."""
    doubtful_ids: tuple[str, ...] = ()
    """The inherited ``ids`` that are plain numbers. Here they may name other rows than in the earlier run."""
    signed: tuple[str, ...] = ()
    """Hashes that identify the removed documents in MinHash signatures (see ``earlier.hash_signed``)."""
    documents: tuple[str, ...] = ()
    """Digests of the removed documents that no domain or URL matches (see ``rules.digest_document``)."""
    num_documents: int = 0
    """Number of distinct removed documents, including rejected ones. Copies are not counted again."""
    num_tokens: int = 0
    """Number of tokens removed from the current jobs' token shards.

    Merged copies of shards are counted only if no other shard was cut.
    """
    shards: tuple[ShardCut, ...] = ()
    """The token shards and other tokenized files from which documents were cut."""
    examples: Mapping[str, Sequence[Sequence[int]]] = dataclasses.field(default_factory=dict)
    """The former number and the token count of each removed example, by the path of its file."""
    trainings: tuple[dict[str, Any], ...] = ()
    """For each training run on these shards, the fields of ``training.samples.removed.AffectedTraining``."""
    left: tuple[dict[str, str], ...] = ()
    """The ``path`` and a ``reason`` for each of the run's files that may still hold the documents."""
    origin: str = ""
    """The earlier run from which this removal's entries were inherited. Empty if it was requested here."""

    @property
    def is_finished(self) -> bool:
        """Whether all files have been rewritten."""
        return bool(self.finished_at)


def read_removals(run_url: str) -> list[Removal]:
    """Return a run's removals in order, including unfinished ones.

    Raises:
        FormatError: a record is damaged.
        VersionError: a record was written in a newer format version.
    """
    folder = storage.join(run_url, FOLDER)
    names = filter(RECORD_NAME.fullmatch, storage.list_names(folder))
    removals = (_read(run_url, storage.join(folder, name)) for name in names)
    return sorted(removals, key=lambda removal: removal.number)


def _read(run_url: str, url: str) -> Removal:
    fix = "restore the file from a backup; without it, later jobs may store the removed documents again"
    try:
        fields = load_record(run_url, url)
        version = fields.pop("version")
        if version > VERSION:
            raise VersionError(
                "the record of a removal has a newer version than this release can read",
                where=url,
                expected=f"at most {VERSION}",
                got=str(version),
                fix="update tokenmill",
            )
        # JSON has turned the tuples into lists, so convert them back.
        fields["shards"] = [
            ShardCut(**{**cut, "documents": tuple(map(tuple, cut["documents"]))}) for cut in fields["shards"]
        ]
        tuple_fields = {name: tuple(value) for name, value in fields.items() if isinstance(value, list)}
        return Removal(**(fields | tuple_fields))
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(
            "the record of a removal is damaged", where=url, got=repr(error), fix=fix
        ) from error


def write_removal(run_url: str, removal: Removal) -> None:
    """Write the record of a removal, replacing any record with the same number."""
    record = {"version": VERSION, **dataclasses.asdict(removal)}
    if not removal.examples:  # the key is optional
        del record["examples"]
    if not removal.doubtful_ids:  # only an inherited record needs their file
        del record["doubtful_ids"]
    store_record(run_url, record)
