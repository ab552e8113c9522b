"""From the documents of token shards to their domains and data sets, by the shards' provenance.

    rows of a shard ──► rows of the shards that it was merged from ──► rows of files of documents ──► tally

A row is a document, the tokens that were read of it, and the distinct ones. Rows are collected by table and
by file before either is read, so that each is read once, however a merge has scattered its documents.
"""

import contextlib
import functools
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from tokenmill.data.stats.groups import domain_of
from tokenmill.data.text_index import TextShard
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.main_module import open_pool
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.mixture import permutation
from tokenmill.tokens.packing import Array
from tokenmill.tokens.provenance import MergedChunk, OriginTable
from tokenmill.tokens.shards import TokenShard, TokenSource, list_origin_tables
from tokenmill.training_summary.datasets import DatasetFinder, DocumentFile, SourceDataset, list_tokenizations
from tokenmill.training_summary.metadata import TraitSums, hash_names, sum_by_traits
from tokenmill.training_summary.spill import SpilledRows
from tokenmill.training_summary.tally import ContentTally

__all__: list[str] = []

_SITE = re.compile(r"(?:[^/?#]*//)?[^/?#]*")
_DOMAIN = re.compile(r"\w[\w-]*(\.[\w-]+)+")
_Files = tuple[DocumentFile, ...]


class ShardFamily:
    """The shards of one job, or those of an input that no job wrote.

    Args:
        writer: the job.
        given: the data set of the latter kind of shards.
        finder: finds those of the former.

    Attributes:
        shards: those that are in use; the caller adds them.
    """

    def __init__(self, writer: JobFolder | None, given: SourceDataset | None, finder: DatasetFinder) -> None:
        self.shards: list[TokenShard] = []
        self._writer = writer
        self._given = given
        self._finder = finder
        found = list_tokenizations(writer) if writer else []
        self._tokenizations = list({job.url: job for job in found if job}.values())
        self._is_traced = all(found)

    @cached_property
    def dataset(self) -> SourceDataset:
        """The data set of a document that cannot be traced: the only possible one, or else ``unknown``."""
        if self._writer is None:
            return self._given or self._finder.unknown
        if not self._tokenizations:  # a conversion of foreign tokens, or their merge
            names = list(self._writer.sources)
            return self._finder.of_input(self._writer, names[0]) if names else self._finder.unknown
        listed = map(self._finder.list_document_files, self._tokenizations)
        datasets = {file.dataset for files in listed for file in files.values()}
        return datasets.pop() if len(datasets) == 1 and self._is_traced else self._finder.unknown

    def list_jobs(self) -> set[str]:
        """Return the folders of the jobs that the documents of these shards went through."""
        listed = map(self._finder.list_document_files, self._tokenizations)
        datasets = {self.dataset, *(file.dataset for files in listed for file in files.values())}
        own = [job.url for job in (self._writer, *self._tokenizations) if job]
        return {*own, *(url for dataset in datasets for url, step in dataset.steps.items() if step.port)}

    @cached_property
    def tables(self) -> dict[str, OriginTable]:
        """All tables that a merge has copied, by digest."""
        return {table.digest: table for table in list_origin_tables(self.shards)}

    @cached_property
    def _tokenization_of(self) -> dict[str, JobFolder]:
        """The job that wrote each table, as far as its shards still exist."""
        found: dict[str, JobFolder] = {}
        for job in self._tokenizations if len(self._tokenizations) > 1 else ():
            for output in (job.manifest() or {}).get("outputs", ()):
                with contextlib.suppress(InputError, FormatError):
                    found |= {table.digest: job for table in TokenShard(job.at(output["path"])).origin_tables}
        return found

    def find_files(self, digest: str, name: str) -> _Files:
        """Return the files that a table may mean by a name; the documents of several runs have equal ones."""
        writer = self._tokenization_of.get(digest)
        listed = map(self._finder.list_document_files, [writer] if writer else self._tokenizations)
        return tuple(files[name] for files in listed if name in files)


class Attribution:
    """Adds the rows of shards to a tally; call ``finish`` at the end. ``folder`` takes temporary files."""

    def __init__(self, tally: ContentTally, finder: DatasetFinder, folder: Path) -> None:
        self._tally = tally
        self._finder = finder
        self._by_table = SpilledRows[tuple[ShardFamily, str]](folder / "tables")
        self._by_files = SpilledRows[_Files](folder / "files")

    def add(self, family: ShardFamily, shard: TokenSource, rows: Array) -> None:
        """Add the rows of a shard, in the order of its documents; raises FormatError if it is damaged."""
        if isinstance(shard, TextShard):
            origins = [shard.read_origin(number) for number in rows[:, 0].tolist()]
            for name in {origin.source for origin in origins}:
                own = [place for place, origin in enumerate(origins) if origin.source == name]
                names = [(origins[place].id, origins[place].url) for place in own]
                self._add_named(family, family.find_files("", name), names, rows[own])
        elif isinstance(shard, TokenShard) and shard.has_provenance:
            self._add_table(family, shard.origin_tables[0], rows)
        else:
            self._add_unknown(family.dataset, "no_provenance", rows)

    def finish(self, num_workers: int, on_progress: Callable[[str], None]) -> None:
        """Follow the merges, and read the metadata in so many processes."""
        while keys := self._by_table.keys():
            for number, (family, digest) in enumerate(keys):
                on_progress(f"{number:,} of {len(keys):,} merged token files are traced")
                rows = self._by_table.pop((family, digest))
                if table := family.tables.get(digest):
                    self._add_table(family, table, rows[np.argsort(rows[:, 0])])
                else:
                    self._add_unknown(family.dataset, "no_provenance", rows)
        total = len(self._by_files.keys())
        for number, (files, sums) in enumerate(self._read_metadata(num_workers), 1):
            on_progress(f"{number:,} of {total:,} files of documents are read")
            datasets = {file.dataset for file in files}
            common = datasets.pop() if len(datasets) == 1 else self._finder.unknown
            for (place, traits), (tokens, distinct, documents) in sums.items():
                own = self._tally.datasets[common if place < 0 else files[place].dataset]
                own.tokens[traits] += tokens
                own.distinct_tokens += distinct
                own.documents += documents

    def _read_metadata(self, num_workers: int) -> Iterator[tuple[_Files, TraitSums]]:
        requests = (
            (files, [(file.piece, file.reader) for file in files], self._by_files.pop(files))
            for files in self._by_files.keys()  # noqa: SIM118
        )
        if num_workers == 1:
            yield from ((files, sum_by_traits(pieces, rows)) for files, pieces, rows in requests)
            return
        running: deque[tuple[_Files, Future[TraitSums]]] = deque()
        with open_pool(num_workers) as pool:
            for files, pieces, rows in requests:
                running.append((files, pool.submit(sum_by_traits, pieces, rows)))
                if len(running) > 2 * num_workers:  # or all rows would be in memory at once
                    first, future = running.popleft()
                    yield first, future.result()
            yield from ((files, future.result()) for files, future in running)

    def _add_table(self, family: ShardFamily, table: OriginTable, rows: Array) -> None:
        numbers = np.ascontiguousarray(rows[:, 0])
        done = 0
        while done < len(rows):
            start, end, within = table.find_block(int(numbers[done]))
            block = table.read_block(start, end)
            first = int(numbers[done]) - within
            chunks = list(map(MergedChunk._make, block.get("chunks", ())))
            sizes = [each.last - each.first for each in chunks] or [size for _, size in block["sources"]]
            starts = np.cumsum([first, *sizes])
            borders = np.searchsorted(numbers, starts)
            for run in np.flatnonzero(np.diff(borders)).tolist():
                own = rows[borders[run] : borders[run + 1]].copy()
                if chunks:
                    own[:, 0] += chunks[run].first - starts[run]
                    self._add_chunk(family, chunks[run], own)
                else:
                    files = family.find_files(table.digest, block["sources"][run][0])
                    self._add_named(family, files, _list_names(block, own[:, 0] - first), own)
            assert borders[-1] > done
            done = int(borders[-1])

    def _add_chunk(self, family: ShardFamily, chunk: MergedChunk, rows: Array) -> None:
        if chunk.key is not None:
            rows[:, 0] = permutation(chunk.num_documents, chunk.key, rows[:, 0])
        self._by_table.add((family, chunk.digest), rows)

    def _add_named(
        self, family: ShardFamily, files: _Files, names: Sequence[tuple[str, str]], rows: Array
    ) -> None:
        datasets = [file.dataset for file in files] or [family.dataset]
        domains = self._tally.domains[all(dataset.is_public for dataset in datasets)]
        for (_, url), tokens in zip(names, rows[:, 1].tolist(), strict=True):
            if domain := find_domain(url):
                domains[domain] += tokens
        if files:
            rows[:, 0] = [hash_names(*each) for each in names]
            self._by_files.add(files, rows)
        else:
            self._add_unknown(family.dataset, "documents_gone", rows)

    def _add_unknown(self, dataset: SourceDataset, gap: str, rows: Array) -> None:
        if len(rows):
            self._tally.add_unknown(dataset, gap, int(rows[:, 1].sum()), int(rows[:, 2].sum()), len(rows))


def _list_names(block: dict[str, Any], places: Array) -> list[tuple[str, str]]:
    return [(block["ids"][place], block["urls"][place]) for place in places.tolist()]


def find_domain(url: str) -> str:
    """Return the registered domain of a URL; empty if it has none.

    >>> find_domain("https://docs.example.co.uk/a?b"), find_domain("file:///a.txt"), find_domain("src/a.py")
    ('example.co.uk', '', '')
    """
    site = _SITE.match(url.strip())
    return _find_domain_of_site(site[0]) if site else ""


@functools.lru_cache(maxsize=1 << 18)
def _find_domain_of_site(site: str) -> str:
    domain = domain_of(site)
    with contextlib.suppress(UnicodeError):  # a crawl has both spellings of a name
        domain = domain.encode("idna").decode()
    return domain if _DOMAIN.fullmatch(domain) else ""
