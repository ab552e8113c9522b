"""List the files of a run, and classify them by how a removal of documents must treat them.

``tokenmill remove`` builds one ``RunFiles``, which its scan and its staging step share. The listing includes
superseded jobs and the files of failed attempts, because those may hold the documents too. A file's kind
comes mostly from matching its path against the tables of patterns below.
"""

import functools
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from tokenmill import storage
from tokenmill.operations.passes.folders import PASS_PATH
from tokenmill.operations.passes.steps import StepItem
from tokenmill.run_folder.files.paths import (
    SHEET_FILE,
    JobPath,
    is_job,
    list_folder_names,
    locate_job_folder,
    parse_job_path,
    split_job_url,
)
from tokenmill.run_folder.jobs.kinds import PortContent
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.workload import STAGES_FOLDER
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.removals import FOLDER
from tokenmill.storage.names import MANIFEST_JSON, PICKLES, RUN_JSON

Kind = Literal["rows", "examples", "tokens", "ledger", "log", "cache", "text", "input", "other"]
"""The kind of a file, which decides what a removal does with it.

    rows        documents, in any format
    examples    examples in tokenmill's own format
    tokens      tokenized documents
    ledger      a commit record or a manifest
    log         any log or record that may quote a document
    cache       a file that a command can create again
    text        a file that is searched, but never changed
    input       a file in the run folder that the run reads as its input
    other       any other file
"""
_UNSEARCHED = ("code", "sources", "container", "latest", FOLDER)
"""The entries at the top of a run folder that a removal does not search."""
_ROWS = r".*\.((jsonl|ndjson)(\.gz|\.zst)?|parquet|arrow)"
_TEXT = r".*\.(jsonl?|ya?ml|txt|html|md|csv|tsv)"
_PARTIAL = r"(.*/)?\.[^/]+\.[0-9a-f]+\.partial"
_RUN_KINDS: dict[Kind, str] = {
    "other": rf"({'|'.join(_UNSEARCHED)})/.*|driver\.json|drivers/\d+\.json",
    "cache": rf"report\.(json|html)|inspect\.html|inspect/.*\.zip|{SHEET_FILE}|{_PARTIAL}",
    "log": r"(events|alerts)/.*\.jsonl?|.*\.(log|out)",
    "tokens": r".*\.(tokens|textindex)",
    "rows": _ROWS,
    "text": _TEXT,
}
"""Patterns for the paths outside job folders. The first pattern that matches gives the file's kind."""
_JOB_KINDS: dict[Kind, str] = {
    "other": r"data/tokenizer/.*|(withdrawn/)?plan\.jsonl|readers/.*",
    # The files in progress/parts refer to examples by the numbers that they had before the removal.
    "cache": rf"{_PARTIAL}|progress/parts/(train|heldout)-\d+\.jsonl",
    "ledger": rf"(withdrawn/)?({re.escape(MANIFEST_JSON)}|(done|restoring)/.*\.jsonl?)",
    "log": r".*\.(log|out)|(now|stall|last_failure)\.json|folded/.*\.zip"
    r"|(attempts|quarantine|heartbeats|episodes|status|verdicts|exchange)/.*\.jsonl?",
    "tokens": r".*\.(tokens|textindex)|data/.*\.idx",
    "rows": rf"(?!(curves|progress)/){_ROWS}|(withdrawn/)?data/index/.*\.zip",
    "text": _TEXT,
}
"""Patterns for the paths inside a job folder. The first pattern that matches gives the file's kind."""
_RUN_STATE = (
    rf"{_RUN_KINDS['other']}|(alerts|allocations|controllers|output_files|torchrun)/.*"
    rf"|{PICKLES}/(?!.*\.items$).*"  # the items of a map may be documents
    r"|\.shared-with-group|api_key"
)
"""Matches the paths outside job folders where tokenmill keeps its own state, in any format."""
_FOLDER_SETTINGS = (".DS_Store", "Thumbs.db", "desktop.ini")
"""Files that macOS and Windows write into a folder when a user opens it. They hold no document text."""


@dataclass(frozen=True, kw_only=True)
class RunFile:
    """A file in a run's folder."""

    path: str
    """The path relative to the run folder."""
    url: str
    num_bytes: int
    kind: Kind
    job: str = ""
    """The name of the job folder that contains the file, or empty if there is none."""
    name: str = ""
    """The file's logical name from its commit record, which also gives ``sha256``. Empty if uncommitted."""
    sha256: str = ""
    port: str = ""
    """The job output that the file belongs to, or empty if the file is not an output."""
    content: PortContent | None = None
    """The type of content that the file's port holds."""
    has_own_columns: bool = False
    """Whether every row counts as a document, whatever its columns are.

    This holds for a published data set, and for the input of a job that makes fine-tuning examples or tasks
    for reinforcement learning.
    """
    has_figures: bool = False
    """Whether the rows are statistics that tokenmill computed about documents, without user columns."""

    @property
    def is_leftover(self) -> bool:
        """Whether this is an output file without a commit record.

        Such a file is from a failed attempt, or belongs to results that were withdrawn.
        """
        return not self.name and bool(self.port)

    @property
    def is_unsearched_extra(self) -> bool:
        """Whether this file has a format that is not searched, and is neither an output nor run state.

        A user may have put such a file into the run, so the removal reports it.
        """
        if self.kind != "other" or self.port or not self.num_bytes:
            return False
        if self.path.rpartition("/")[2] in _FOLDER_SETTINGS:
            return False
        job_path = parse_job_path(self.path)
        if job_path is None or job_path.run_url:
            return not re.fullmatch(_RUN_STATE, self.path)
        # A job keeps its own state in many formats, so in a job folder report only document formats.
        file_type = find_type(self.path)
        is_document = file_type.group == "document" or file_type.format == "xlsx"
        return is_document and not re.fullmatch(_JOB_KINDS["other"], job_path.inner)

    def to_item(self, *more: object, share: float = 1.0) -> StepItem:
        """Return the work item that passes this file to a step of the removal.

        The item's value is this file's fields, followed by the values in ``more``. ``share`` is the fraction
        of the file's bytes that the step works on.
        """
        return StepItem([vars(self), *more], int(share * self.num_bytes), [self.url])


def path_in_run(url: str) -> str:
    """Return the run-relative path of a job's file, or "" if the URL is not inside a job folder.

    The result does not depend on where the run was when the URL was recorded.
    """
    path = parse_job_path(url)
    return path._replace(run_url="").url if path else ""


def _has_examples_header(url: str) -> bool:
    """Return whether a file is in tokenmill's format for examples. A custom entry may use another."""
    if not url.endswith(".jsonl"):
        return False
    with storage.open_input(url) as file:
        return b'"tokenizer_sha256"' in file.readline()


def _find_kind(path: str, patterns: dict[Kind, str]) -> Kind:
    return next((kind for kind, pattern in patterns.items() if re.fullmatch(pattern, path)), "other")


class RunFiles:
    """A listing of all job folders and files of a run.

    Attributes:
        jobs: all job folders by name. The current jobs come first, in order.
        current: the names of the job folders that are not superseded.
        files: the files, by their path relative to the run folder.
        outputs: the committed files, by job folder and logical name.
        links: the paths of symbolic links, which are not followed.
        inner_runs: the paths of other runs inside this run's folder. Their files are left out, because
            changing one would invalidate that run's records.
        readers: for the path of a file, the job folders that have it as an input in their plan.
    """

    def __init__(self, run_url: str) -> None:
        self.url = (
            os.path.normpath(storage.absolute(run_url)) if storage.is_local(run_url) else run_url.rstrip("/")
        )

        # Find the job folders, including the superseded ones.
        self.current = [folder.folder_name for folder in folders_of(self.url).values()]
        names = dict.fromkeys([*self.current, *list_folder_names(self.url)])
        folders = {name: JobFolder(locate_job_folder(self.url, name)) for name in names}
        self.jobs = {name: folder for name, folder in folders.items() if is_job(folder.url)}

        # Read from the jobs' records which files they have written and read.
        self.links: list[str] = []
        self.readers: dict[str, list[str]] = defaultdict(list)
        self._resolve = functools.cache(os.path.realpath)
        self._inputs: set[str] = set()  # the paths of the user's input files that are inside the run folder
        self._outputs: dict[str, tuple[str, str]] = {}  # each committed file's logical name and SHA-256
        for name, folder in self.jobs.items():
            self._read_records(name, folder)

        # List and classify the files, without those of other runs inside this run's folder.
        size_by_path = {
            path: size for path, size in sorted(self._walk()) if not re.match(f"{PASS_PATH}/", path)
        }
        self.inner_runs = self._find_inner_runs(size_by_path)
        inner_prefixes = tuple(f"{path}/" for path in self.inner_runs)
        self.links = [path for path in self.links if not path.startswith(inner_prefixes)]
        self.files = {
            path: self._describe(path, size)
            for path, size in size_by_path.items()
            if not path.startswith(inner_prefixes)
        }
        self.outputs = {(file.job, file.name): file for file in self.files.values() if file.name}

    def _read_records(self, name: str, folder: JobFolder) -> None:
        """Record a job's committed outputs, and the files that its plan lists as inputs."""
        for commit in folder.commits():
            for output in commit["outputs"]:
                self._outputs[JobPath("", name, output["path"]).url] = (output["name"], output["sha256"])
        for input_name, urls in self.read_planned(name).items():
            is_from_job = bool(folder.sources[input_name].folder)
            if is_from_job:
                for url in urls:
                    self.readers[path_in_run(url)].append(name)
            else:
                self._inputs.update(filter(None, map(self._locate, urls)))

    def _locate(self, url: str) -> str:
        """Return a file's path relative to the run, resolving symbolic links, or "" if it is outside."""
        root = self.url
        if storage.is_local(root) and storage.is_local(url):
            root = self._resolve(storage.local_path(root))
            path = storage.local_path(url)
            folder = self._resolve(path.parent)
            url = os.path.realpath(path) if path.is_symlink() else os.path.join(folder, path.name)
        return url.removeprefix(f"{root}/") if url.startswith(f"{root}/") else ""

    def _find_inner_runs(self, paths: Iterable[str]) -> list[str]:
        """Return the folders that hold a run's record and job folders, and are not inside a job folder."""
        folders = (path.removesuffix(f"/{RUN_JSON}") for path in paths if path.endswith(f"/{RUN_JSON}"))
        return [
            path
            for path in folders
            if not parse_job_path(path) and list_folder_names(storage.join(self.url, path))
        ]

    def read_planned(self, job: str) -> dict[str, list[str]]:
        """Return the URLs of a job's input files, by input name. Empty if the job has no plan."""
        url = self.jobs[job].at("plan.jsonl")
        files = load_header(url)["files"] if storage.exists(url) else {}
        return {key: [row[0] for row in rows] for key, rows in files.items()}

    def _walk(self) -> Iterator[tuple[str, int]]:
        """Yield the run-relative path and the size of each file, and collect symbolic links in ``links``."""
        if not storage.is_local(self.url):
            yield from (
                (info.url[len(self.url) + 1 :], info.num_bytes) for info in storage.list_files(self.url)
            )
            return
        root = str(storage.local_path(self.url))
        pending = [root]
        while pending:
            with os.scandir(pending.pop()) as scanned:
                entries = {entry.path[len(root) + 1 :]: entry for entry in scanned}
            for path, entry in entries.items():
                if path in _UNSEARCHED or re.fullmatch(PASS_PATH, path):
                    continue
                if entry.is_symlink():
                    self.links.append(path)
                elif entry.is_dir():
                    pending.append(entry.path)
                elif entry.is_file() and os.path.exists(entry.path):
                    yield path, entry.stat().st_size

    def _describe(self, path: str, num_bytes: int) -> RunFile:
        """Classify a file by its path, and by what the records of its job say about it."""
        url = storage.join(self.url, path)
        job_path = parse_job_path(path)
        if job_path is None or job_path.run_url or job_path.folder_name not in self.jobs:
            # The file is not in a job folder of this run.
            kind: Kind = "input" if path in self._inputs else _find_kind(path, _RUN_KINDS)
            return RunFile(path=path, url=url, num_bytes=num_bytes, kind=kind)

        # A committed file's logical name begins with its port. For other files, the path gives the port.
        name, sha256 = self._outputs.get(path, ("", ""))
        port = name.partition("/")[0]
        if not port:
            port = job_path._replace(inner=job_path.inner.removeprefix("withdrawn/")).port
        job_kind = self.jobs[job_path.folder_name].job.kind
        content = job_kind.find_content(port) if port else None

        # Three special cases override the table of patterns.
        kind = _find_kind(job_path.inner, _JOB_KINDS)
        if content == "examples" and _has_examples_header(url):
            kind = "examples"
        if job_path.inner.startswith(f"{STAGES_FOLDER}/") and job_kind.is_built_in_for("examples"):
            # The files hold hashes, which a dictionary attack would turn back into the words of questions.
            kind = "cache"
        if job_path.inner.startswith("progress/written/") and job_kind.is_built_in:
            # This is the journal of batch inference, whose answers do not identify their input rows.
            kind = "cache"

        reader_roles = {self.jobs[job].job.kind.role for job in self.readers.get(path, ())}
        is_read_as_table = not reader_roles.isdisjoint(("examples", "task_rows"))
        return RunFile(
            path=path,
            url=url,
            num_bytes=num_bytes,
            kind=kind,
            job=job_path.folder_name,
            name=name,
            sha256=sha256,
            port=port,
            content=content,
            has_own_columns=job_kind.is_built_in_for("dataset") or is_read_as_table,
            has_figures=job_kind.is_built_in_for("inspection") and port != "index",
        )

    def list_files(self, *kinds: Kind) -> list[RunFile]:
        """Return the files whose kind is one of ``kinds``."""
        return [file for file in self.files.values() if file.kind in kinds]

    def list_children(self, job: str) -> list[str]:
        """Return the job folders that read a job's outputs."""
        return [
            name
            for name, folder in self.jobs.items()
            if any(split_job_url(source.folder).folder_name == job for source in folder.sources.values())
        ]
