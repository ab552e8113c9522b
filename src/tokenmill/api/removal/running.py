"""List what a request would remove from a run, or remove it."""

from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.alignment.examples import Example, read_file
from tokenmill.api.options import print_warning
from tokenmill.api.placement import redactor_of
from tokenmill.api.removal.listing import describe_findings, describe_record
from tokenmill.api.removal.readers import find_reading_jobs, refuse_active
from tokenmill.data.document import Document
from tokenmill.data.removal import derived, journal
from tokenmill.data.removal.record import Removal, read_removals
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.rules import list_strings
from tokenmill.data.removal.scan import ScanResult, scan_run
from tokenmill.data.removal.workers import Workers
from tokenmill.errors import InputError, TokenmillError
from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.launch import Executor
from tokenmill.operations.idle import refuse_live
from tokenmill.operations.report import write_report
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, list_job_folders
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.samples.decoding import find_tokenizer
from tokenmill.training.samples.job_files import read_inputs
from tokenmill.training.samples.removed import find_affected

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class TokenizerFinder:
    """Loads the tokenizer of a job's tokens: from the jobs that lead to it, or else the user's file."""

    given: str = ""

    def __call__(self, job_url: str, sha256: str) -> Tokenizer:
        """Raises InputError if neither has it."""
        found = None
        if job_url:
            folder = JobFolder(job_url)
            sha256 = sha256 or _read_input_digest(folder)
            found = find_tokenizer(folder, sha256)
        if found is None and self.given:
            found = load_tokenizer(_list_tokenizer(self.given), where=self.given, end_token="")
        if found is None or sha256 not in ("", found.sha256):
            raise InputError(
                "tokens must be decoded for the search, and their tokenizer is not found",
                where=job_url or "token shards outside the run's jobs",
                expected=f"the tokenizer {sha256[:12]}",
                fix="add --tokenizer FILE, with the tokenizer.json that made them",
            )
        return found


@dataclass(frozen=True)
class _TokenizerFile:
    name: str
    url: str


def _list_tokenizer(url: str) -> list[_TokenizerFile]:
    return [_TokenizerFile(info.url, info.url) for info in storage.list_files(storage.absolute(url))]


def _decode_examples(url: str, load: Callable[[str], Tokenizer]) -> Iterator[tuple[Document, int]]:
    """Yield the header and each example as a document, whose position is its line, with its tokens."""
    header, lines = read_file(url)
    yield Document("", "", metadata=header), 0
    if not lines:
        return
    tokenizer = load(header["tokenizer_sha256"])
    for number, example in enumerate(map(Example.parse, lines), 1):
        columns = dict(example.columns)
        sequences = [[*example.prompt, *answer.ids] for answer in example.answers] or [list(example.prompt)]
        text = "\n".join([*map(tokenizer.decode, sequences), *list_strings(columns)])
        yield (
            Document(str(columns.get("id", "")), text, metadata=columns, position=number),
            example.num_tokens,
        )


def _read_input_digest(folder: JobFolder) -> str:
    urls = (piece.url for pieces in read_inputs(folder).values() for piece in pieces)
    shards = (TokenShard(url) for url in urls if url.endswith(".tokens") and storage.exists(url))
    return next((shard.tokenizer_sha256 for shard in shards), "")


@dataclass(frozen=True, kw_only=True)
class RemovalTask:
    """The removals from one run."""

    run_url: str
    workers: Workers
    tokenizers: TokenizerFinder

    def list_hits(self, request: Request) -> dict[str, Any]:
        """Return what a request would change, as ``--json`` prints it."""
        findings, trainings, readers = self._scan(request, print_warning)
        return describe_findings(findings, request, trainings, readers)

    def _scan(
        self, request: Request, warn: Callable[[str], None] = lambda _: None
    ) -> tuple[ScanResult, list[dict[str, Any]], list[JobFolder]]:
        findings = scan_run(self.run_url, request, self.tokenizers, _decode_examples, self.workers)
        files = findings.files.files
        documents = {
            resolve_links(files[path].url): set(hits)
            for path, hits in findings.hits.items()
            if files[path].kind in ("tokens", "examples")
        }
        readers = find_reading_jobs(self.run_url, warn)
        folders = [*findings.files.jobs.values(), *readers] if documents else []
        affected = (find_affected(folder, documents) for folder in folders)
        return findings, [asdict(each) for each in affected if each], readers

    def remove(
        self, request: Request, executor: Executor, on_listed: Callable[[dict[str, Any]], None]
    ) -> dict[str, Any]:
        """Finish an unfinished removal, then carry out a request; return the last result.

        Raises:
            IdentityError: a job reads the run's files, or may do so.
            FormatError: a file is damaged.
        """
        confirm_run(self.run_url)
        folders_of(self.run_url)  # refuses a folder that is no run, before the lock is written into it
        with lock_run(self.run_url):
            refuse_live(self.run_url, list_job_folders(self.run_url), executor, is_locked=True)
            refuse_active(find_reading_jobs(self.run_url, print_warning))
            unfinished = journal.find_unfinished(self.run_url)
            result: dict[str, Any] = {}
            if unfinished and not journal.has_journal(self.run_url):
                is_same = request.entries.keys() == Request.of(unfinished).entries.keys()
                result = self._prepare(request if is_same else Request.of(unfinished), unfinished, on_listed)
            self._finish()
            is_new = unfinished is None or request.entries.keys() != Request.of(unfinished).entries.keys()
            if request.entries and is_new:
                result = self._prepare(request, None, on_listed)
                self._finish()
            elif not result:
                result = describe_record(self.run_url, unfinished)
        return result

    def _prepare(
        self, request: Request, begun: Removal | None, on_listed: Callable[[dict[str, Any]], None]
    ) -> dict[str, Any]:
        try:
            return self._stage(request, begun, on_listed)
        except Exception:
            # An unfinished removal bars `verify --repair` and `gc`, which may be what the error calls for.
            if not journal.has_journal(self.run_url) and (removal := journal.find_unfinished(self.run_url)):
                journal.withdraw_removal(self.run_url, removal)
                print_warning(
                    f"warning: removal {removal.number} is withdrawn, and has changed no file. "
                    "Correct the error, and repeat the command with all its entries"
                )
            raise

    def _stage(
        self, request: Request, begun: Removal | None, on_listed: Callable[[dict[str, Any]], None]
    ) -> dict[str, Any]:
        findings, trainings, readers = self._scan(request)
        result = describe_findings(findings, request, trainings, readers)
        on_listed(result)
        known = {entry for each in read_removals(self.run_url) for entry in Request.of(each).entries}
        if begun is None and not findings.hits and not findings.excerpts and request.entries.keys() <= known:
            return result
        derived.refuse_half_read(findings.files, findings.hits.keys())
        findings.check_intact(self.workers)
        removal = begun or journal.begin_removal(self.run_url, request)
        removal = replace(removal, trainings=tuple(trainings), left=tuple(result["left"]))
        journal.prepare_removal(findings, removal, self.tokenizers, self.workers)
        return result | {"number": removal.number}

    def _finish(self) -> None:
        journal.finish_removal(self.run_url, self._write_report)

    def _write_report(self) -> None:
        try:
            write_report(self.run_url, redactor_of(self.run_url))
        except TokenmillError as error:  # the old one is gone, which is what counts
            print_warning(f"warning: the report is deleted, and `tokenmill report` fails: {error}")
