"""The duplicates that a run has dropped in favour of documents which an earlier run has removed since.

    the earlier run's record ──► its signatures ──► band hashes ──► this run's signatures ──► documents

A signature file has hashes of each document's name and text, which outlast the document and link both ends.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field

import numpy as np

from tokenmill import storage
from tokenmill.data.dedup.order import content_hash, hash_name
from tokenmill.data.dedup.signatures import NAME, TEXT, Rows, SignatureFile
from tokenmill.data.document import Document
from tokenmill.data.removal.files import RunFiles
from tokenmill.data.removal.record import read_removals
from tokenmill.data.removal.request import Request
from tokenmill.data.text.plain import plain_of
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.removals import refuse_unfinished

__all__: list[str] = []

_ALL_HASHES = (0, 1 << 64)


@dataclass(kw_only=True)
class EarlierDuplicates:
    """The duplicates of what earlier runs have removed, and the reasons why some may be missed."""

    signed: set[int] = field(default_factory=set)
    """Has the ``hash_signed`` of each document of this run that matches a removed one."""
    waiting_runs: list[str] = field(default_factory=list)
    """Earlier runs whose removals lack one of the request's entries."""
    missing: list[str] = field(default_factory=list)
    """Files of signatures, here or there, that are gone or do not name their documents."""


def hash_signed(document: Document) -> int:
    """Return what a document is known by in signatures; without a URL its text counts, since ids recur."""
    if document.url:
        return hash_name(document)
    return hash_name(document) ^ content_hash(plain_of(document).data)[0]


def find_earlier_duplicates(files: RunFiles, request: Request) -> EarlierDuplicates:
    """Return the duplicates of what the earlier runs have removed with any of a request's entries.

    Raises:
        IdentityError: a removal from one of them is unfinished.
        FormatError: a file of signatures is damaged.
    """
    found = EarlierDuplicates()
    for own, index in _list_comparisons(files):
        bands: dict[int, set[int]] = defaultdict(set)
        for run_url in dict.fromkeys(map(find_run, index)):
            urls = [url for url in index if find_run(url) == run_url]
            if not run_url:
                found.missing += urls
                continue
            removed, has_all = _read_removed(run_url, request)
            if not has_all and run_url not in found.waiting_runs:
                found.waiting_runs.append(run_url)
            for signatures in _open_signatures(urls if removed else (), found.missing):
                _collect_bands(signatures, removed, bands)
        for signatures in _open_signatures(own if bands else (), found.missing):
            found.signed |= _match_bands(signatures, bands)
    return found


def _list_comparisons(files: RunFiles) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the URLs of the signatures and of the index of each job that has compared the two."""
    for name, folder in files.jobs.items():
        if not folder.job.kind.is_built_in_for("dedup_buckets", "dedup_tables") or not folder.job.config.get(
            "index"
        ):
            continue
        planned = files.read_planned(name)
        own = planned.get(folder.job.config.get("signatures", ""), [])
        index = planned.get(folder.job.config["index"], [])
        yield own, index


def _read_removed(run_url: str, request: Request) -> tuple[set[int], bool]:
    """Return the documents that a run has removed with any of some entries, and whether it has them all."""
    refuse_unfinished(run_url)
    removed: set[int] = set()
    lacking = set(request.entries)
    for removal in read_removals(run_url):
        if shared := request.entries.keys() & Request.of(removal).entries.keys():
            removed.update(int(each, 16) for each in removal.signed)
            lacking -= shared
    return removed, not lacking


def _open_signatures(urls: Sequence[str], missing: list[str]) -> Iterator[SignatureFile]:
    for url in urls:
        if not storage.exists(url):
            missing.append(url)
            continue
        with storage.open_input(url) as file:
            signatures = SignatureFile(file, url)
            if signatures.num_documents:
                yield signatures
            elif any(signatures.counts):
                missing.append(url)


def _read_names(signatures: SignatureFile) -> Rows:
    """Return [documents, 2]: the ``hash_signed`` of each if it has a URL, and if it has none."""
    rows = signatures.documents(0, signatures.num_documents)
    return np.stack([rows[:, NAME], rows[:, NAME] ^ rows[:, TEXT]], axis=1)


def _collect_bands(signatures: SignatureFile, removed: Set[int], bands: dict[int, set[int]]) -> None:
    matches = np.isin(_read_names(signatures), np.fromiter(removed, np.uint64))
    is_removed = matches[:, 0] | matches[:, 1]
    for number in range(len(signatures.counts)) if is_removed.any() else ():
        band = signatures.band(number, *_ALL_HASHES)
        bands[number].update(band.hashes[is_removed[band.numbers]].tolist())


def _match_bands(signatures: SignatureFile, bands: dict[int, set[int]]) -> set[int]:
    is_duplicate = np.zeros(signatures.num_documents, bool)
    for number, hashes in bands.items():
        band = signatures.band(number, *_ALL_HASHES)
        is_duplicate[band.numbers[np.isin(band.hashes, np.fromiter(hashes, np.uint64))]] = True
    return set(_read_names(signatures)[is_duplicate].ravel().tolist())
