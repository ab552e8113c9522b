"""Writes every file that a removal changes beside the run's own, which stay as they are meanwhile."""

import functools
from collections import defaultdict
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from typing import Any

from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data import text_index
from tokenmill.data.removal import shards
from tokenmill.data.removal.derived import DEDUP_ROLES
from tokenmill.data.removal.excerpts import Traces
from tokenmill.data.removal.files import RunFile, RunFiles
from tokenmill.data.removal.frames import locate_layout
from tokenmill.data.removal.hits import hash_key
from tokenmill.data.removal.ledgers import FileChange, LedgerEditor
from tokenmill.data.removal.record import ShardCut
from tokenmill.data.removal.rows import cut_rows, read_rows
from tokenmill.data.removal.scan import LoadTokenizer, ScanResult, check_intact, describe_job
from tokenmill.data.removal.workers import Workers
from tokenmill.run_folder.files.paths import JobPath, has_manifest
from tokenmill.run_folder.jobs.job import Piece

__all__: list[str] = []


@dataclass(kw_only=True)
class Staged:
    """New files that wait in a folder."""

    folder: str
    moves: dict[str, str] = field(default_factory=dict)
    """The path that a file will have -> its name in the folder."""
    changes: dict[str, FileChange] = field(default_factory=dict)
    cuts: list[ShardCut] = field(default_factory=list)

    def create(self, path: str) -> storage.OutputFile:
        """Open the new content of a path."""
        self.moves[path] = f"{hash_key(path):016x}"
        return storage.create(storage.join(self.folder, self.moves[path]))

    def write(self, path: str, data: bytes) -> None:
        """Store the new content of a path."""
        with self.create(path) as file:
            file.write(data)


@dataclass(frozen=True, kw_only=True)
class _Rewriter:
    """Rewrites one file of documents or tokens."""

    folder: str
    run_url: str
    positions: Mapping[str, Set[int]]
    names: Set[tuple[str, str]]
    """Ids and URLs of the removed documents."""
    positional: Set[str]
    """Paths of the files in which no document may move."""
    indexed: Mapping[str, Mapping[str, Piece]]
    """The documents behind each job's indexes."""

    def __call__(self, file: RunFile) -> Staged:
        staged = Staged(folder=self.folder)
        positions = self.positions.get(file.path, frozenset())
        if not positions:
            if not shards.hosts_names(file.url, self.names):
                return staged
            check_intact(file)
        old_sha256 = storage.sha256_of(file.url) if file.kind == "tokens" else ""
        with staged.create(file.path) as sink:
            ends = self._rewrite(file, positions, sink, staged)
        rows = () if ends is None else tuple(_describe_document(ends, number) for number in sorted(positions))
        staged.changes[file.path] = FileChange(
            num_bytes=sink.num_bytes,
            sha256=sink.sha256,
            num_documents=len(positions),
            num_tokens=sum(length for _, _, length in rows),
        )
        if ends is not None and rows:
            cut = ShardCut(
                path=file.path,
                old_sha256=old_sha256,
                new_sha256=sink.sha256,
                old_num_documents=len(ends),
                old_num_tokens=int(ends[-1]),
                documents=rows,
            )
            staged.cuts.append(cut)
        return staged

    def _rewrite(
        self, file: RunFile, positions: Set[int], sink: storage.OutputFile, staged: Staged
    ) -> NDArray[Any] | None:
        """Write the new file; return the former ends of the documents, if it holds tokens."""
        if file.kind == "examples":
            cut_rows(file.url, positions, sink, keeps_positions=False)
            return None
        if file.kind == "rows":
            layout = cut_rows(file.url, positions, sink, keeps_positions=file.path in self.positional)
            if layout and file.name:
                staged.write(JobPath("", file.job, locate_layout(file.name)).url, layout.dump())
            return None
        if file.path.endswith(".tokens"):
            return shards.cut_shard(file.url, positions, self.names, sink)
        if file.path.endswith(text_index.EXTENSION):
            list_removed = functools.cache(self._list_removed)
            return text_index.cut_index(file.url, self.indexed[file.job], positions, list_removed, sink)
        with staged.create(shards.locate_ids(file.path)) as ids:
            ends = shards.cut_pair(file.url, positions, sink, ids)
        staged.changes[shards.locate_ids(file.path)] = FileChange(num_bytes=ids.num_bytes, sha256=ids.sha256)
        return ends

    def _list_removed(self, url: str) -> Set[tuple[str, str]]:
        """Return the id and text of each document that leaves a file; none if it is outside the run."""
        positions = self.positions.get(url.removeprefix(f"{self.run_url}/"))
        return (
            {(each.id, each.text) for each in read_rows(url) if each.position in positions}
            if positions
            else set()
        )


def _describe_document(ends: NDArray[Any], number: int) -> tuple[int, int, int]:
    start = int(ends[number - 1]) if number else 0
    return number, start, int(ends[number]) - start


def _needs_positions(files: RunFiles, path: str) -> bool:
    folders = [files.jobs[name] for name in files.readers.get(path, ())]
    return any(
        each.job.kind.is_built_in_for("text_index", *DEDUP_ROLES) or not has_manifest(each.url)
        for each in folders
    )


def stage_changes(
    findings: ScanResult, folder: str, load_tokenizer: LoadTokenizer, workers: Workers
) -> Staged:
    """Write the new documents, tokens, records and logs into a folder."""
    files = findings.files
    token_jobs = {files.files[path].job for path in findings.hits if files.files[path].kind == "tokens"}
    rewriter = _Rewriter(
        folder=folder,
        run_url=files.url,
        positions={path: set(found) for path, found in findings.hits.items()},
        names={(hit.id, hit.url) for hit in findings.list_hits() if hit.id},
        positional={path for path in findings.hits if _needs_positions(files, path)},
        indexed={job: describe_job(files, job, load_tokenizer).documents for job in token_jobs},
    )
    beside = [
        each
        for each in files.list_files("tokens")
        if each.job in token_jobs and each.path.endswith(".tokens")
    ]
    paths = {*findings.hits, *(file.path for file in beside)} - set(findings.unreadable)
    staged = Staged(folder=folder)
    for _, part in workers.map(rewriter, [files.files[path] for path in sorted(paths)], "rewriting"):
        staged.moves |= part.moves
        staged.changes |= part.changes
        staged.cuts += part.cuts
    _stage_records(findings, staged)
    return staged


def _stage_records(findings: ScanResult, staged: Staged) -> None:
    files = findings.files
    traces = Traces(findings.rules, findings.list_hits())
    for file in (files.files[path] for path in findings.excerpts):
        if file.kind == "log":
            data = traces.purge_log(file.path, storage.read_bytes(file.url))
            with staged.create(file.path) as sink:
                sink.write(data)
            staged.changes[file.path] = FileChange(num_bytes=sink.num_bytes, sha256=sink.sha256)
    ledgers: dict[str, list[RunFile]] = defaultdict(list)
    for file in files.list_files("ledger"):
        ledgers[file.job].append(file)
    for name, folder in files.jobs.items():
        for path, data in LedgerEditor(folder, staged.changes, traces).edit(ledgers[name]):
            staged.write(path, data)
