"""Trace the documents of token shards to their domains and data sets, using the shards' provenance.

    rows of a shard ──► rows of the shards that it was merged from ──► rows of files of documents ──► tally

A row is one document, with the number of its tokens that training read and the number of distinct ones. An
origin table records where each document of a shard came from, and is identified by its digest. Rows are
grouped by table and by file before either is read, so that a merge that has scattered the documents does not
cause repeated reads.

The functions of ``steps`` store and process the rows. This module, which ``pretraining`` calls, sees only
references to the stored rows, and their sums: the totals of tokens, distinct tokens and documents.
"""

import contextlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any

from tokenmill.api.training_summary import steps
from tokenmill.api.training_summary.datasets import (
    DatasetFinder,
    DocumentFile,
    SourceDataset,
    list_tokenizations,
)
from tokenmill.api.training_summary.tally import ContentTally, DocumentTraits
from tokenmill.config.values import plain
from tokenmill.errors import FormatError, InputError
from tokenmill.operations.passes.steps import StepItem, StepRunner
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.provenance import OriginTable
from tokenmill.tokens.shards import TokenShard, list_origin_tables

_Files = tuple[DocumentFile, ...]


class ShardFamily:
    """The token shards that one job wrote, or the shards of an input that no job wrote.

    Args:
        writer: the job that wrote the shards, or None.
        given: the data set of shards that no job wrote.
        finder: finds the data sets of shards that a job wrote.

    Attributes:
        shards: the shards that training used. The caller adds them.
    """

    def __init__(self, writer: JobFolder | None, given: SourceDataset | None, finder: DatasetFinder) -> None:
        self.shards: list[TokenShard] = []
        self._writer = writer
        self._given = given
        self._finder = finder
        # None in this list represents shards whose tokenization job is unknown.
        tokenization_jobs = list_tokenizations(writer) if writer else []
        self._tokenizations = list({job.url: job for job in tokenization_jobs if job}.values())
        self._knows_all_tokenizations = all(tokenization_jobs)

    @cached_property
    def dataset(self) -> SourceDataset:
        """The data set for documents that cannot be traced: the only possible one, or else ``unknown``."""
        if self._writer is None:
            return self._given or self._finder.unknown
        if not self._tokenizations:  # the shards were converted from external tokens, or merged from such
            input_names = list(self._writer.sources)
            return (
                self._finder.of_input(self._writer, input_names[0]) if input_names else self._finder.unknown
            )
        datasets = {file.dataset for file in self.list_files()}
        if len(datasets) == 1 and self._knows_all_tokenizations:
            return datasets.pop()
        return self._finder.unknown

    def list_files(self) -> list[DocumentFile]:
        """Return the files of documents that were tokenized."""
        files_per_job = map(self._finder.list_document_files, self._tokenizations)
        return [file for files in files_per_job for file in files.values()]

    @property
    def is_merged(self) -> bool:
        """Whether the shards were merged from shards that another job tokenized."""
        return self._writer is not None and any(job.url != self._writer.url for job in self._tokenizations)

    def list_jobs(self) -> set[str]:
        """Return the folders of the jobs that the documents of these shards went through."""
        datasets = {self.dataset, *(file.dataset for file in self.list_files())}
        token_jobs = [job.url for job in (self._writer, *self._tokenizations) if job]
        document_jobs = [url for dataset in datasets for url, step in dataset.steps.items() if step.port]
        return {*token_jobs, *document_jobs}

    @cached_property
    def tables(self) -> dict[str, OriginTable]:
        """All origin tables of the shards, including those that a merge has copied, by digest."""
        return {table.digest: table for table in list_origin_tables(self.shards)}

    @cached_property
    def _tokenization_by_digest(self) -> dict[str, JobFolder]:
        """The tokenization job that wrote each origin table, by digest, for the shards that still exist."""
        job_by_digest: dict[str, JobFolder] = {}
        if len(self._tokenizations) <= 1:  # with a single job, there is nothing to tell apart
            return job_by_digest
        for job in self._tokenizations:
            for output in (job.manifest() or {}).get("outputs", ()):
                with contextlib.suppress(InputError, FormatError):
                    job_by_digest |= {
                        table.digest: job for table in TokenShard(job.at(output["path"])).origin_tables
                    }
        return job_by_digest

    def find_files(self, digest: str, name: str) -> _Files:
        """Return the document files that ``name`` may refer to in the origin table ``digest``.

        There may be several, because different runs can have files of the same name.
        """
        writer = self._tokenization_by_digest.get(digest)
        files_per_job = map(self._finder.list_document_files, [writer] if writer else self._tokenizations)
        return tuple(files[name] for files in files_per_job if name in files)


class Attribution:
    """Traces the rows of shards to their files, and adds them to a tally. Call ``finish`` at the end."""

    def __init__(self, tally: ContentTally, finder: DatasetFinder, runner: StepRunner) -> None:
        self._tally = tally
        self._finder = finder
        self._runner = runner
        self._rows_by_table: dict[tuple[ShardFamily, str], list[str]] = defaultdict(list)
        """The references to rows that await tracing, by their shards and the digest of their next table."""
        self._rows_by_files: dict[tuple[_Files, bool], list[str]] = defaultdict(list)
        """The references to rows, by their candidate files and by whether all their data sets are public."""
        self._items_without_files: list[StepItem] = []
        """The work items for rows whose document files were not found."""

    def add(self, family: ShardFamily, traced: Mapping[str, Any]) -> None:
        """Queue the rows of a result of ``steps.trace_rows`` for the next table or for their files."""
        # Rows that a merge took from another shard must be traced through that shard's origin table.
        for digest, reference, sums in traced["chunks"]:
            if digest in family.tables:
                self._rows_by_table[family, digest].append(reference)
            else:
                self._tally.add_unknown(family.dataset, "no_provenance", *sums)

        # The other rows have reached the name of their document file.
        for file_name, reference, sums in traced["named"]:
            if files := family.find_files(traced["digest"], file_name):
                is_public = all(file.dataset.is_public for file in files)
                self._rows_by_files[files, is_public].append(reference)
                continue
            self._tally.add_unknown(family.dataset, "documents_gone", *sums)
            # The files are gone, but the domains of these documents still count.
            _, _, num_documents = sums
            arguments = [[], family.dataset.is_public, [reference]]
            self._items_without_files.append(StepItem(arguments, num_documents * steps.ROW_BYTES))

    def finish(self) -> None:
        """Follow the merges, read the metadata, and add up the domains."""
        # Each round follows one level of merges, and may queue rows for the tables of the next level.
        while self._rows_by_table:
            rows_by_table = self._rows_by_table
            self._rows_by_table = defaultdict(list)
            items = []
            for (family, digest), references in rows_by_table.items():
                table = family.tables[digest]
                num_bytes = table.count_documents() * steps.ROW_BYTES
                items.append(StepItem([table.url, digest, references], num_bytes, [table.url]))
            results = self._runner.run(steps.run_trace, None, items)
            for (family, _), traced in zip(rows_by_table, results, strict=True):
                self.add(family, traced)

        domain_items = self._read_metadata()
        for is_public, domains in self._runner.run(steps.run_domains, None, domain_items):
            self._tally.domains[is_public].update(domains)

    def _read_metadata(self) -> list[StepItem]:
        """Read the documents' metadata, and add each file's sums to the tally.

        Returns the work items of the next step, which adds up the domains.
        """
        items = [
            _build_metadata_item(files, references, is_public=is_public)
            for (files, is_public), references in self._rows_by_files.items()
        ]
        items += self._items_without_files
        num_partitions = steps.count_domain_parts(sum(item.num_bytes for item in items))

        # Each item with files yields one entry of sums, in the order of the items.
        file_groups = iter(self._rows_by_files)
        # The domain counts are stored in partitions, by the hash of the domain.
        counts_by_partition = defaultdict(list)
        for result in self._runner.run(steps.run_metadata, num_partitions, items):
            for sums in result["sums"]:
                files, _ = next(file_groups)
                self._add_sums(files, sums)
            for is_public, partition, reference, num_bytes in result["domains"]:
                counts_by_partition[is_public, partition].append((reference, num_bytes))
        return [
            _build_domain_item(stored_counts, is_public=is_public)
            for (is_public, _), stored_counts in counts_by_partition.items()
        ]

    def _add_sums(self, files: _Files, sums: Sequence[Any]) -> None:
        """Add token and document counts to the data sets of ``files``.

        A negative file index in ``sums`` means that the file is unknown, so the counts go to the data set
        that all files share, or to ``unknown``.
        """
        datasets = {file.dataset for file in files}
        fallback_dataset = datasets.pop() if len(datasets) == 1 else self._finder.unknown
        for (file_index, traits), (num_tokens, num_distinct_tokens, num_documents) in sums:
            dataset = fallback_dataset if file_index < 0 else files[file_index].dataset
            dataset_tally = self._tally.datasets[dataset]
            dataset_tally.tokens[DocumentTraits(*traits)] += num_tokens
            dataset_tally.distinct_tokens += num_distinct_tokens
            dataset_tally.documents += num_documents


def _build_metadata_item(files: _Files, references: list[str], *, is_public: bool) -> StepItem:
    """Return the work item of ``steps.run_metadata`` for the stored rows that may come from ``files``."""
    pieces_and_readers = [(vars(file.piece), plain(file.reader)) for file in files]
    num_bytes = sum(file.piece.num_bytes for file in files)
    urls = [file.piece.url for file in files]
    return StepItem([pieces_and_readers, is_public, references], num_bytes, urls)


def _build_domain_item(stored_counts: Sequence[tuple[str, int]], *, is_public: bool) -> StepItem:
    """Return the work item of ``steps.run_domains`` for domain counts, each a reference and its size."""
    references = [reference for reference, _ in stored_counts]
    return StepItem([is_public, references], sum(num_bytes for _, num_bytes in stored_counts))
