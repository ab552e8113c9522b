"""Writes every file that a removal changes beside the run's own, which stay as they are meanwhile."""

import functools
import uuid
from collections.abc import Iterator, Mapping, Set
from dataclasses import asdict, dataclass, field
from typing import Any

from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data import text_index
from tokenmill.data.removal import shards
from tokenmill.data.removal.derived import DEDUP_ROLES
from tokenmill.data.removal.excerpts import Traces, describe_traces
from tokenmill.data.removal.files import RunFile, RunFiles
from tokenmill.data.removal.ledgers import FileChange, LedgerEditor
from tokenmill.data.removal.rows import cut_rows, read_rows
from tokenmill.data.removal.scan import (
    ScanResult,
    check_intact,
    list_indexed,
    run_check,
)
from tokenmill.data.removal_rules.frames import locate_layout
from tokenmill.data.removal_rules.record import ShardCut
from tokenmill.operations.passes.steps import Step, StepItem, StepLoad, StepPart, StepRunner, pass_step
from tokenmill.run_folder.files.paths import JobPath, has_manifest, locate_job_folder
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder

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
        self.moves[path] = uuid.uuid4().hex  # two attempts may write the same path at once
        return storage.create(storage.join(self.folder, self.moves[path]))

    def write(self, path: str, data: bytes) -> None:
        """Store the new content of a path."""
        with self.create(path) as file:
            file.write(data)

    def add(self, values: Mapping[str, Any]) -> None:
        """Add the files of another, which a step has yielded."""
        self.moves |= values["moves"]
        self.changes |= {path: FileChange(**change) for path, change in values["changes"].items()}
        self.cuts += [
            ShardCut(**cut | {"documents": tuple(map(tuple, cut["documents"]))}) for cut in values["cuts"]
        ]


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


@pass_step("rewrite", seconds_per_gb=20)
def run_rewrite(part: StepPart) -> Iterator[Any]:
    """Stage files of documents and tokens without the hits."""
    shared = part.shared
    positions = shared["positions"] | {file["path"]: found for file, _, found in part.items}
    rewriter = _Rewriter(
        folder=shared["folder"],
        run_url=shared["run_url"],
        positions={path: set(found) for path, found in positions.items()},
        names=set(map(tuple, shared["names"])),
        positional={file["path"] for file, is_positional, _ in part.items if is_positional},
        indexed={
            job: {each["name"]: Piece(**each) for each in own} for job, own in shared["indexed"].items()
        },
    )
    return (asdict(rewriter(RunFile(**file))) for file, *_ in part.items)


@pass_step("records", seconds_per_gb=500, memory_per_byte=2)
def run_records(part: StepPart) -> Iterator[Any]:
    """Stage the plan and the records of each job, with the new checksums and without excerpts."""
    traces = Traces(part.shared["traces"])
    changes = {path: FileChange(**change) for path, change in part.shared["changes"].items()}
    for job, files in part.items:
        staged = Staged(folder=part.shared["folder"])
        editor = LedgerEditor(JobFolder(locate_job_folder(part.shared["run_url"], job)), changes, traces)
        for path, data in editor.edit([RunFile(**file) for file in files]):
            staged.write(path, data)
        yield asdict(staged)


@pass_step("logs", seconds_per_gb=1500, memory_per_byte=10)
def run_logs(part: StepPart) -> Iterator[Any]:
    """Stage logs without their excerpts."""
    traces = Traces(part.shared["traces"])
    for (file,) in part.items:
        staged = Staged(folder=part.shared["folder"])
        with staged.create(file["path"]) as sink:
            sink.write(traces.purge_log(file["path"], storage.read_bytes(file["url"])))
        staged.changes[file["path"]] = FileChange(num_bytes=sink.num_bytes, sha256=sink.sha256)
        yield asdict(staged)


def measure_staging(files: RunFiles) -> list[StepLoad]:
    """Return the size of the steps that follow a scan, if every file has a hit."""
    sizes = [file.num_bytes for file in files.list_files("rows", "tokens", "examples")]
    records = StepLoad.of(run_records, (item.num_bytes for item in _list_ledgers(files)))
    return [StepLoad.of(run_check, sizes), StepLoad.of(run_rewrite, sizes), records]


def stage_changes(findings: ScanResult, folder: str, started_at: str, runner: StepRunner) -> Staged:
    """Write the new documents, tokens, records and logs into a folder."""
    files = findings.files
    staged = Staged(folder=folder)

    def run(step: Step, items: list[StepItem], **shared: Any) -> None:
        # With the time, no results are taken from a removal that was withdrawn with its staged files.
        shared |= {"folder": folder, "run_url": files.url, "started_at": started_at}
        for values in runner.run(step, shared, items):
            staged.add(values)

    token_jobs = sorted(
        {files.files[path].job for path in findings.hits if files.files[path].kind == "tokens"}
    )
    tokens = (file.path for file in files.list_files("tokens") if file.job in token_jobs)
    paths = {*findings.hits, *(path for path in tokens if path.endswith(".tokens"))} - set(
        findings.unreadable
    )
    indexed = {job: list(map(vars, list_indexed(files, job).values())) for job in token_jobs}
    # An index needs the positions in the files behind it; every other file needs only its own.
    behind = {piece["url"].removeprefix(f"{files.url}/") for own in indexed.values() for piece in own}
    run(
        run_rewrite,
        [
            files.files[path].to_item(
                path in findings.hits and _needs_positions(files, path), sorted(findings.hits.get(path, ()))
            )
            for path in sorted(paths)
        ],
        positions={path: sorted(found) for path, found in findings.hits.items() if path in behind},
        names=sorted({(hit.id, hit.url) for hit in findings.list_hits() if hit.id and token_jobs}),
        indexed=indexed,
    )
    traces = describe_traces(findings.matcher.entries, findings.list_hits())
    quoting = (files.files[path] for path in findings.excerpts)
    run(run_logs, [file.to_item() for file in quoting if file.kind == "log"], traces=traces)
    changes = {path: vars(change) for path, change in staged.changes.items()}
    run(run_records, _list_ledgers(files), traces=traces, changes=changes)
    return staged


def _list_ledgers(files: RunFiles) -> list[StepItem]:
    ledgers: dict[str, list[RunFile]] = {job: [] for job in files.jobs}
    for file in files.list_files("ledger"):
        ledgers[file.job].append(file)
    return [
        StepItem([job, list(map(vars, own))], sum(file.num_bytes for file in own), [file.url for file in own])
        for job, own in ledgers.items()
    ]
