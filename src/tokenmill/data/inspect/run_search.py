"""Search the documents of a run, for ``tokenmill inspect --search``.

The search has two steps, which run either in the command's process or as sharded jobs (see
``operations.passes``).

    files of documents ──index──► RUN/inspect/JOB-IDENTITY/NNNNN/DIGEST.zip ──query──► the best hits

Each file of documents gets one index, named by a hash of the file's name, its checksum and the index format.
The query step merges the indexes of consecutive files into groups, so that BM25 takes its word statistics
from all documents of a group.
"""

import hashlib
import shlex
from collections.abc import Iterator
from dataclasses import asdict, astuple
from typing import Any

from tokenmill import storage
from tokenmill.data.inspect import search
from tokenmill.data.inspect.page import document_files, make_search_index
from tokenmill.errors import ConfigError, StorageError
from tokenmill.operations.passes.folders import check_writable
from tokenmill.operations.passes.steps import StepItem, StepLoad, StepPart, StepRunner, pass_step
from tokenmill.run_folder.files.layout import PER_GROUP, group_name
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.masking import Mask, read_masks
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.removals import guard_cache, refuse_unfinished

INDEX_SHARE = 3
"""Estimated size of an index, as a multiple of the stored size of its documents."""
_MAX_JOINED_BYTES = 1_000_000_000
"""A group of indexes is full at this size, because a task unpacks the group into its temporary folder."""
_MAX_JOINED_FILES = 2000
"""Maximum indexes in a group. Tantivy memory-maps six files per index, and Linux allows 65,530 maps."""


@pass_step("index", seconds_per_gb=260, memory_per_byte=3 * INDEX_SHARE)
def run_index(part: StepPart) -> Iterator[None]:
    """Build the search index of each file of documents, unless that index exists."""
    run_url = part.shared
    for piece_fields, index_url in part.items:
        if not storage.exists(index_url):
            with guard_cache(run_url, index_url):
                make_search_index({"": [Piece(**piece_fields)]}, index_url)
        yield None


@pass_step("query", seconds_per_gb=2)
def run_query(part: StepPart) -> Iterator[Any]:
    """Yield the number of matches and the best hits of each group of indexes."""
    query, limit, *mask_fields = part.shared
    mask = Mask(*mask_fields) if mask_fields else None
    for index_urls in part.items:
        with search.open_index(*index_urls) as folder:
            count, hits = search.search_folder(folder, query, limit, mask)
        yield count, list(map(asdict, hits))


class RunSearch:
    """A full-text search over the documents of a run.

    The search uses the indexes that the run's jobs have written. If the user names a job that has written no
    index, the search indexes that job's documents first.

    Raises:
        ConfigError: there is no index to search, and no named job with documents.
    """

    def __init__(self, run_url: str, job: str) -> None:
        self._run_url = run_url
        self._files: list[StepItem] = []  # the items of the index step, one per file of documents
        self._groups: list[StepItem] = []  # the items of the query step, one per group of indexes

        # Use the indexes that the jobs have written themselves.
        jobs = folders_of(run_url, job)
        masks = read_masks(run_url)
        self._mask = masks.get(job)
        for name, folder in jobs.items():
            outputs = (folder.manifest() or {}).get("outputs", ())
            indexes = [output for output in outputs if search.is_search_index(output["name"])]
            for output in indexes:
                self._add_group([folder.at(output["path"])], output["bytes"])
            if indexes:
                self._mask = masks.get(name, self._mask)
                search.warn_of_missing_columns(folder.at(indexes[0]["path"]))

        # Otherwise, index the documents of the job that the user has named.
        if job and not self._groups:
            job_name, job_folder = jobs.popitem()
            self._add_documents(job_name, job_folder)
        if not self._groups:
            names = [name for name, folder in jobs.items() if document_files(folder)]
            if not names:
                fix = "name a run that has written documents, such as a run of `web`, `documents` or `dedup`"
                raise ConfigError("the run has no documents to search", where=run_url, fix=fix)
            raise ConfigError(
                "no job of the run has built a search index",
                where=run_url,
                expected=f"a job: {', '.join(names)}",
                fix="add one of these job names after the run, so that its documents are indexed first: "
                f"tokenmill inspect {shlex.quote(run_url)} {names[-1]} --search WORD",
            )

    def _add_group(self, urls: list[str], num_bytes: int) -> None:
        self._groups.append(StepItem(urls, num_bytes, urls))

    def _add_to_last_group(self, url: str, index_bytes: int) -> None:
        """Add an index to the last group, or start a new group if there is none or it is full."""
        if self._groups:
            urls, group_bytes, _ = self._groups[-1]
            if group_bytes < _MAX_JOINED_BYTES and len(urls) < _MAX_JOINED_FILES:
                self._groups.pop()
                self._add_group([*urls, url], group_bytes + index_bytes)
                return
        self._add_group([url], index_bytes)

    def _add_documents(self, name: str, folder: JobFolder) -> None:
        """Plan one index for each file of a job's documents, and group these indexes for the query."""
        pieces = [piece for port in document_files(folder).values() for piece in port]
        if not pieces:
            raise ConfigError(
                "the job has no documents to search",
                where=f"{self._run_url} {name}",
                fix="name a complete job that writes documents",
            )
        identity = folder.record["identity"][:12]
        index_folder = storage.join(storage.absolute(self._run_url), "inspect", f"{name}-{identity}")
        checksums = {output["name"]: output["sha256"] for output in (folder.manifest() or {})["outputs"]}
        index_names = []
        for number, piece in enumerate(pieces):
            cache_key = f"{piece.name} {checksums[piece.name]} {search.FORMAT}"
            index_name = f"{hashlib.sha256(cache_key.encode()).hexdigest()[:16]}.zip"
            index_names.append(index_name)
            url = storage.join(index_folder, group_name(number // PER_GROUP), index_name)
            self._files.append(StepItem([asdict(piece), url], piece.num_bytes, [piece.url]))
            self._add_to_last_group(url, INDEX_SHARE * piece.num_bytes)

        # Index all files or none, so that an interrupted job is resumed with the same items. Its tasks skip
        # the indexes that exist.
        existing_names = {info.url.rpartition("/")[2] for info in storage.list_files(index_folder)}
        if existing_names.issuperset(index_names):
            self._files = []

    def measure(self) -> list[StepLoad]:
        """Return the amount of work of the index step and of the query step."""
        steps = ((run_index, self._files), (run_query, self._groups))
        return [StepLoad.of(step, (item.num_bytes for item in items)) for step, items in steps]

    def _refuse_read_only(self) -> None:
        """Raise a StorageError if the indexes cannot be written into the run folder."""
        _, first_index_url = self._files[0].value
        try:
            check_writable(first_index_url.rpartition("/")[0])
        except StorageError as error:
            raise StorageError(
                "the run folder is not writable, and the first search of a job must save its index there "
                "(even with --work-dir)",
                where=storage.join(self._run_url, "inspect"),
                got=error.got,
                fix="ask someone who can write there to search this job once, or search a copy of the run",
            ) from error

    def find(self, query: str, limit: int, runner: StepRunner) -> tuple[int, list[search.Hit]]:
        """Build the missing indexes, then return the number of matching documents and the best hits."""
        queues_jobs = any(map(runner.is_job, self.measure()))
        if queues_jobs:
            # Try the query on an empty index, so that a syntax error is raised before any job is queued.
            with search.temporary_index_folder() as folder:
                search.make_index((), folder)
                search.search_folder(folder, query, limit)
        if self._files:
            # An index built during a removal of documents could keep the removed texts.
            refuse_unfinished(self._run_url)
            self._refuse_read_only()
        list(runner.run(run_index, storage.absolute(self._run_url), self._files))
        total = 0
        hits: list[search.Hit] = []
        mask_fields = astuple(self._mask) if self._mask else ()
        for count, found in runner.run(run_query, [query, limit, *mask_fields], self._groups):
            total += count
            hits = search.best([*hits, *(search.Hit(**hit_fields) for hit_fields in found)], limit)
        return total, hits
