"""Write the new version of every file that a removal changes into a staging folder.

``journal`` calls ``stage_changes`` and later moves the staged files into place. Until then, the run's own
files are untouched. Documents and tokens are rewritten first, then logs, and last the commit records and
plans, which need the new checksums.
"""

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


@dataclass(kw_only=True)
class Staged:
    """The new files in a staging folder, which wait to be moved into the run."""

    folder: str
    moves: dict[str, str] = field(default_factory=dict)
    """Maps the path that each file will have in the run to its name in the staging folder."""
    changes: dict[str, FileChange] = field(default_factory=dict)
    """The new size and checksum of each rewritten file, by its path in the run."""
    cuts: list[ShardCut] = field(default_factory=list)
    """The documents that were cut from each tokenized file."""

    def create(self, path: str) -> storage.OutputFile:
        """Open a staged file that will become the run's file ``path``."""
        self.moves[path] = uuid.uuid4().hex  # two attempts may write the same path at once
        return storage.create(storage.join(self.folder, self.moves[path]))

    def write(self, path: str, data: bytes) -> None:
        """Stage ``data`` as the new content of the run's file ``path``."""
        with self.create(path) as file:
            file.write(data)

    def add(self, values: Mapping[str, Any]) -> None:
        """Merge in another ``Staged``, given as the dictionary that a step has yielded."""
        self.moves |= values["moves"]
        self.changes |= {path: FileChange(**change) for path, change in values["changes"].items()}
        for cut in values["cuts"]:
            documents = tuple(map(tuple, cut["documents"]))  # JSON has turned the tuples into lists
            self.cuts.append(ShardCut(**cut | {"documents": documents}))


@dataclass(frozen=True, kw_only=True)
class _Rewriter:
    """Stages a copy of one file of documents or tokens, without the removed documents."""

    folder: str
    run_url: str
    positions: Mapping[str, Set[int]]
    """The positions of the documents to remove, by the path of their file."""
    names: Set[tuple[str, str]]
    """Ids and URLs of the removed documents."""
    positional: Set[str]
    """Paths of the files in which the remaining documents must keep their positions."""
    indexed: Mapping[str, Mapping[str, Piece]]
    """For each job, the documents files that its text indexes refer to, by logical name."""

    def __call__(self, file: RunFile) -> Staged:
        staged = Staged(folder=self.folder)
        positions = self.positions.get(file.path, frozenset())
        # A token shard without hits is rewritten only if it hosts the id and URL of a removed document.
        if not positions:
            if not shards.hosts_names(file.url, self.names):
                return staged
            check_intact(file)
        old_sha256 = storage.sha256_of(file.url) if file.kind == "tokens" else ""
        with staged.create(file.path) as sink:
            ends = self._rewrite(file, positions, sink, staged)
        cut_documents = (
            () if ends is None else tuple(_describe_document(ends, number) for number in sorted(positions))
        )
        staged.changes[file.path] = FileChange(
            num_bytes=sink.num_bytes,
            sha256=sink.sha256,
            num_documents=len(positions),
            num_tokens=sum(length for _, _, length in cut_documents),
        )
        if ends is not None and cut_documents:
            cut = ShardCut(
                path=file.path,
                old_sha256=old_sha256,
                new_sha256=sink.sha256,
                old_num_documents=len(ends),
                old_num_tokens=int(ends[-1]),
                documents=cut_documents,
            )
            staged.cuts.append(cut)
        return staged

    def _rewrite(
        self, file: RunFile, positions: Set[int], sink: storage.OutputFile, staged: Staged
    ) -> NDArray[Any] | None:
        """Write the new file, and return the original documents' end offsets if the file holds tokens."""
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
        with staged.create(shards.locate_ids(file.path)) as ids_file:
            ends = shards.cut_pair(file.url, positions, sink, ids_file)
        staged.changes[shards.locate_ids(file.path)] = FileChange(
            num_bytes=ids_file.num_bytes, sha256=ids_file.sha256
        )
        return ends

    def _list_removed(self, url: str) -> Set[tuple[str, str]]:
        """Return the id and text of each document that is removed from a file of this run."""
        positions = self.positions.get(url.removeprefix(f"{self.run_url}/"))
        if not positions:
            return set()
        return {(document.id, document.text) for document in read_rows(url) if document.position in positions}


def _describe_document(ends: NDArray[Any], number: int) -> tuple[int, int, int]:
    """Return a document's number, the offset of its first token and its length in tokens."""
    start = int(ends[number - 1]) if number else 0
    return number, start, int(ends[number]) - start


def _needs_positions(files: RunFiles, path: str) -> bool:
    """Return whether a job that reads a file depends on the positions of its documents.

    Text indexes, deduplication jobs and unfinished jobs do.
    """
    folders = [files.jobs[name] for name in files.readers.get(path, ())]
    return any(
        folder.job.kind.is_built_in_for("text_index", *DEDUP_ROLES) or not has_manifest(folder.url)
        for folder in folders
    )


@pass_step("rewrite", seconds_per_gb=20)
def run_rewrite(part: StepPart) -> Iterator[Any]:
    """Stage copies of the files of documents and tokens, with the hits cut out."""
    shared = part.shared
    # Each item holds a file's fields, whether its documents must keep their positions, and its hits.
    positions = shared["positions"] | {file["path"]: hit_positions for file, _, hit_positions in part.items}
    rewriter = _Rewriter(
        folder=shared["folder"],
        run_url=shared["run_url"],
        positions={path: set(hit_positions) for path, hit_positions in positions.items()},
        names=set(map(tuple, shared["names"])),
        positional={file["path"] for file, keeps_positions, _ in part.items if keeps_positions},
        indexed={
            job: {piece["name"]: Piece(**piece) for piece in pieces}
            for job, pieces in shared["indexed"].items()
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
    """Stage copies of the logs, with the excerpts of removed documents erased."""
    traces = Traces(part.shared["traces"])
    for (file,) in part.items:
        staged = Staged(folder=part.shared["folder"])
        with staged.create(file["path"]) as sink:
            sink.write(traces.purge_log(file["path"], storage.read_bytes(file["url"])))
        staged.changes[file["path"]] = FileChange(num_bytes=sink.num_bytes, sha256=sink.sha256)
        yield asdict(staged)


def measure_staging(files: RunFiles) -> list[StepLoad]:
    """Return the amount of work of the steps after the scan, assuming that every file has a hit."""
    sizes = [file.num_bytes for file in files.list_files("rows", "tokens", "examples")]
    records = StepLoad.of(run_records, (item.num_bytes for item in _list_ledgers(files)))
    return [StepLoad.of(run_check, sizes), StepLoad.of(run_rewrite, sizes), records]


def stage_changes(findings: ScanResult, folder: str, started_at: str, runner: StepRunner) -> Staged:
    """Write the rewritten documents, tokens, logs and records into the staging ``folder``."""
    files = findings.files
    staged = Staged(folder=folder)

    def run(step: Step, items: list[StepItem], **shared: Any) -> None:
        # The start time keeps a step from reusing the results of a withdrawn removal, whose staged files have
        # been deleted.
        shared |= {"folder": folder, "run_url": files.url, "started_at": started_at}
        for values in runner.run(step, shared, items):
            staged.add(values)

    # 1. Rewrite the files of documents and tokens.
    token_jobs = sorted(
        {files.files[path].job for path in findings.hits if files.files[path].kind == "tokens"}
    )
    indexed = {job: list(map(vars, list_indexed(files, job).values())) for job in token_jobs}
    # Rewriting a text index needs the hit positions in the files that it refers to, so these are shared
    # with all tasks. Every other file needs only its own positions, which are in its item.
    indexed_paths = {
        piece["url"].removeprefix(f"{files.url}/") for pieces in indexed.values() for piece in pieces
    }
    shared_positions = {path: sorted(hits) for path, hits in findings.hits.items() if path in indexed_paths}
    # Only token shards hold ids and URLs that must be blanked.
    names = sorted({(hit.id, hit.url) for hit in findings.list_hits() if hit.id}) if token_jobs else []
    items = _list_rewritten_files(findings, token_jobs)
    run(run_rewrite, items, positions=shared_positions, names=names, indexed=indexed)

    # 2. Erase the quotations from the logs.
    traces = describe_traces(findings.matcher.entries, findings.list_hits())
    quoting_files = (files.files[path] for path in findings.excerpts)
    run(run_logs, [file.to_item() for file in quoting_files if file.kind == "log"], traces=traces)

    # 3. Update the plans and commit records, now that the new checksums are known.
    changes = {path: vars(change) for path, change in staged.changes.items()}
    run(run_records, _list_ledgers(files), traces=traces, changes=changes)
    return staged


def _list_rewritten_files(findings: ScanResult, token_jobs: list[str]) -> list[StepItem]:
    """Return the items of ``run_rewrite``: the files with hits, and all token shards of ``token_jobs``."""
    files = findings.files
    # Consider all token shards of a job with hits, because any of them may host a hit's id and URL.
    token_paths = (file.path for file in files.list_files("tokens") if file.job in token_jobs)
    shard_paths = {path for path in token_paths if path.endswith(".tokens")}
    paths = {*findings.hits, *shard_paths} - set(findings.unreadable)
    items = []
    for path in sorted(paths):
        keeps_positions = path in findings.hits and _needs_positions(files, path)
        hit_positions = sorted(findings.hits.get(path, ()))
        items.append(files.files[path].to_item(keeps_positions, hit_positions))
    return items


def _list_ledgers(files: RunFiles) -> list[StepItem]:
    """Return one step item for each job, with the job's commit records and manifest."""
    ledgers: dict[str, list[RunFile]] = {job: [] for job in files.jobs}
    for file in files.list_files("ledger"):
        ledgers[file.job].append(file)
    items = []
    for job, job_files in ledgers.items():
        num_bytes = sum(file.num_bytes for file in job_files)
        items.append(StepItem([job, list(map(vars, job_files))], num_bytes, [file.url for file in job_files]))
    return items
