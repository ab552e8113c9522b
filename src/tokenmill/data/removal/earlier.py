"""Find this run's duplicates of documents that were since removed from an earlier run.

A run can deduplicate against the MinHash signatures of earlier runs, and drop its own copy of a page that
they already have. If that page is later removed from the earlier run, the dropped copy must be removed too.
The scan of ``tokenmill remove`` finds such copies through this module:

    the earlier run's removal record ──► its signatures ──► band hashes ──► this run's signatures
                                                                                    ──► documents

A signature file holds hashes of each document's name and text. These hashes remain after the document is
removed, and link signatures to documents at both ends of the chain.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from tokenmill import storage
from tokenmill.data.dedup.gang import INDEX
from tokenmill.data.dedup.order import content_hash, hash_name
from tokenmill.data.dedup.signatures import NAME, TEXT, Rows, SignatureFile
from tokenmill.data.document import Document
from tokenmill.data.removal.files import RunFiles
from tokenmill.data.removal.request import Request
from tokenmill.data.removal_rules.record import read_removals
from tokenmill.data.text.plain import plain_of
from tokenmill.operations.passes.steps import StepItem, StepLoad, StepPart, StepRunner, pass_step
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.sources import files_of_port
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.removals import refuse_unfinished

_ALL_HASHES = (0, 1 << 64)
"""The range of all 64-bit hashes, for reading a whole band."""


@dataclass(kw_only=True)
class EarlierDuplicates:
    """The duplicates of documents that earlier runs have removed, and reasons why some may be missed."""

    signed: set[int] = field(default_factory=set)
    """The identifying hashes (``hash_signed``) of this run's duplicates of removed documents."""
    waiting_runs: list[str] = field(default_factory=list)
    """Earlier runs from which at least one of the request's entries has not been removed yet."""
    missing: list[str] = field(default_factory=list)
    """Signature files, of this run or an earlier one, that are missing or do not identify their documents."""


def hash_signed(document: Document) -> int:
    """Return the hash that identifies a document in signature files.

    If the document has no URL, the hash also covers its text, because ids are not unique.
    """
    if document.url:
        return hash_name(document)
    return hash_name(document) ^ content_hash(plain_of(document).data)[0]


def find_earlier_duplicates(files: RunFiles, request: Request, runner: StepRunner) -> EarlierDuplicates:
    """Find this run's duplicates of the documents that earlier runs removed for the request's entries.

    Raises:
        IdentityError: an earlier run has an unfinished removal.
        FormatError: a signature file is damaged.
    """
    duplicates = EarlierDuplicates()
    for signature_files, index_files in _list_comparisons(files):
        removed_by_run, files_with_removed = _look_up_removals(index_files, request, duplicates)

        # Collect the band hashes of the removed documents from the earlier runs' signatures.
        bands: dict[int, set[int]] = defaultdict(set)
        for missing_urls, found_bands in runner.run(run_bands, removed_by_run, files_with_removed):
            duplicates.missing += missing_urls
            for band_number, hashes in found_bands:
                bands[band_number].update(hashes)

        # Find this run's documents that share a band hash with one of them.
        files_to_search = signature_files if bands else []
        for missing_urls, document_hashes in runner.run(run_duplicates, _list_bands(bands), files_to_search):
            duplicates.missing += missing_urls
            duplicates.signed.update(document_hashes)
    return duplicates


def _look_up_removals(
    index_files: Sequence[StepItem], request: Request, duplicates: EarlierDuplicates
) -> tuple[dict[str, list[int]], list[StepItem]]:
    """Look up which documents were removed from the earlier runs that hold some index files.

    Runs that have not removed every entry yet, and files outside any run, are recorded in ``duplicates``.

    Returns:
        The hashes of the removed documents by run, and the index files of the runs that have removed any.
    """
    removed_by_run: dict[str, list[int]] = {}
    files_with_removed: list[StepItem] = []
    for run_url in dict.fromkeys(find_run(item.value) for item in index_files):
        run_files = [item for item in index_files if find_run(item.value) == run_url]
        if not run_url:
            duplicates.missing += [item.value for item in run_files]
            continue
        removed_hashes, covers_request = _read_removed(run_url, request)
        if not covers_request and run_url not in duplicates.waiting_runs:
            duplicates.waiting_runs.append(run_url)
        removed_by_run[run_url] = sorted(removed_hashes)
        if removed_hashes:
            files_with_removed += run_files
    return removed_by_run, files_with_removed


def measure_comparisons(files: RunFiles) -> Iterator[StepLoad]:
    """Yield upper bounds on the data that the steps ``run_bands`` and ``run_duplicates`` read."""
    comparisons = list(_list_comparisons(files))
    index_sizes = (item.num_bytes for _, index_files in comparisons for item in index_files)
    yield StepLoad.of(run_bands, index_sizes)
    signature_sizes = (item.num_bytes for signature_files, _ in comparisons for item in signature_files)
    yield StepLoad.of(run_duplicates, signature_sizes)


@pass_step("earlier-bands", seconds_per_gb=2, memory_per_byte=1)
def run_bands(part: StepPart) -> Iterator[Any]:
    """Yield the unusable signature files, and the band hashes of documents that earlier runs removed."""
    missing: list[str] = []
    bands: dict[int, set[int]] = defaultdict(set)
    removed_by_run = part.shared
    for url in part.items:
        for signatures in _open_signatures([url], missing):
            _collect_bands(signatures, set(removed_by_run[find_run(url)]), bands)
    yield missing, _list_bands(bands)


@pass_step("earlier-duplicates", seconds_per_gb=5, memory_per_byte=1)
def run_duplicates(part: StepPart) -> Iterator[Any]:
    """Yield the unusable signature files, and the documents that share a band hash with a removed one."""
    missing: list[str] = []
    bands = {number: set(hashes) for number, hashes in part.shared}
    document_hashes = [
        document_hash
        for signatures in _open_signatures(part.items, missing)
        for document_hash in _match_bands(signatures, bands)
    ]
    yield missing, document_hashes


def _list_bands(bands: dict[int, set[int]]) -> list[tuple[int, list[int]]]:
    """Convert the hashes of each band to sorted lists, which can be stored as JSON."""
    return [(number, sorted(hashes)) for number, hashes in sorted(bands.items())]


def _list_comparisons(files: RunFiles) -> Iterator[tuple[list[StepItem], list[StepItem]]]:
    """Yield two lists of signature files for each job that deduplicated against an earlier index.

    The first list has this run's signatures, and the second has the files of the index.
    """
    for folder in files.jobs.values():
        config = folder.job.config
        is_gang = bool(config.get("save_signatures"))  # a gang job computes the signatures itself
        index_input = INDEX if is_gang else config.get("index")
        is_comparing = folder.job.kind.is_built_in_for("dedup_buckets", "dedup_tables")
        if not is_comparing or index_input not in folder.job.inputs:
            continue
        # The plan lists the files of each input as rows, with the URL first and the size third.
        rows_by_input = load_header(folder.at("plan.jsonl"))["files"] if folder.num_shards() else {}
        files_by_input = {
            name: [StepItem(row[0], row[2], [row[0]]) for row in rows] for name, rows in rows_by_input.items()
        }
        if is_gang:
            signature_files = _list_saved_signatures(folder)
        else:
            signature_files = files_by_input.get(config.get("signatures", ""), [])
        yield signature_files, files_by_input.get(index_input, [])


def _list_saved_signatures(folder: JobFolder) -> list[StepItem]:
    manifest = folder.manifest()
    saved = files_of_port(manifest, "signatures", folder.at) if manifest else []
    return [StepItem(file.url, file.num_bytes, [file.url]) for file in saved]


def _read_removed(run_url: str, request: Request) -> tuple[set[int], bool]:
    """Look up the documents that a run has removed for any of the request's entries.

    Returns:
        The ``hash_signed`` values of these documents, and whether the run's removals cover all entries.
    """
    refuse_unfinished(run_url)
    removed: set[int] = set()
    uncovered_entries = set(request.entries)
    for removal in read_removals(run_url):
        if shared_entries := request.entries.keys() & Request.of(removal).entries.keys():
            removed.update(int(digest, 16) for digest in removal.signed)
            uncovered_entries -= shared_entries
    return removed, not uncovered_entries


def _open_signatures(urls: Sequence[str], missing: list[str]) -> Iterator[SignatureFile]:
    """Yield the signature files that list documents, and append the unusable URLs to ``missing``."""
    for url in urls:
        if not storage.exists(url):
            missing.append(url)
            continue
        with storage.open_input(url) as file:
            signatures = SignatureFile(file, url)
            if signatures.num_documents:
                yield signatures
            elif any(signatures.counts):  # it has band hashes, but does not say whose they are
                missing.append(url)


def _read_document_hashes(signatures: SignatureFile) -> Rows:
    """Return both possible ``hash_signed`` values of each document, with shape [documents, 2].

    Column 0 applies if the document has a URL, and column 1 if it has none.
    """
    rows = signatures.documents(0, signatures.num_documents)
    return np.stack([rows[:, NAME], rows[:, NAME] ^ rows[:, TEXT]], axis=1)


def _collect_bands(signatures: SignatureFile, removed: Set[int], bands: dict[int, set[int]]) -> None:
    """Add the band hashes of the ``removed`` documents to ``bands``, by band number."""
    matches = np.isin(_read_document_hashes(signatures), np.fromiter(removed, np.uint64))
    is_removed = matches[:, 0] | matches[:, 1]
    if not is_removed.any():
        return
    for number in range(len(signatures.counts)):
        band = signatures.band(number, *_ALL_HASHES)
        bands[number].update(band.hashes[is_removed[band.numbers]].tolist())


def _match_bands(signatures: SignatureFile, bands: dict[int, set[int]]) -> set[int]:
    """Return the possible ``hash_signed`` values of the documents that have a band hash in ``bands``."""
    is_duplicate = np.zeros(signatures.num_documents, bool)
    for number, hashes in bands.items():
        band = signatures.band(number, *_ALL_HASHES)
        is_match = np.isin(band.hashes, np.fromiter(hashes, np.uint64))
        is_duplicate[band.numbers[is_match]] = True
    return set(_read_document_hashes(signatures)[is_duplicate].ravel().tolist())
