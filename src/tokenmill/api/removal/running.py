"""List what a removal request would delete from a run, or carry the removal out.

``tokenmill remove`` and ``Run.remove`` call this module. A removal can be interrupted at any point. It first
searches the run, then records that it has begun and *stages* the rewritten files, and only then replaces the
originals by following a *journal*. An unfinished removal blocks the run, and the next confirmed call
completes it. If staging fails in a way that repeating cannot fix, the removal is *withdrawn* with no file
changed.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.api.options import print_warning
from tokenmill.api.passes.runner import PassPlace, is_resumable
from tokenmill.api.placement import redactor_of
from tokenmill.api.removal.decoding import list_decoders
from tokenmill.api.removal.entries import RemovalEntries
from tokenmill.api.removal.listing import describe_findings, describe_record
from tokenmill.api.removal.readers import find_reading_jobs, refuse_active
from tokenmill.data.removal import derived, journal
from tokenmill.data.removal.files import RunFiles
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.scan import ScanResult, measure_scan, scan_run
from tokenmill.data.removal.staging import measure_staging
from tokenmill.data.removal_rules.record import Removal, read_removals
from tokenmill.errors import JobError, TokenmillError
from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.launch import Executor
from tokenmill.operations.idle import refuse_live
from tokenmill.operations.passes.steps import StepRunner
from tokenmill.operations.report import write_report
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, list_job_folders
from tokenmill.run_folder.removals import find_earlier_ids, is_unfinished, refuse_unfinished
from tokenmill.training.samples.removed import find_affected


def build_request(options: RemovalEntries) -> Request:
    """Build the removal request from the options. Raises ConfigError for an entry that could never match."""
    request = Request(reason=options.reason)
    request.add_addresses(options.domain or (), options.url or (), options.urls_from or ())
    request.add_texts(options.text or (), options.texts_from or ())
    request.add_patterns(options.pattern or (), options.patterns_from or ())
    request.add_ids(options.id or (), options.ids_from or ())
    request.check_reason()
    return request


@dataclass(frozen=True, kw_only=True)
class RemovalTask:
    """Lists or carries out removals from one run."""

    place: PassPlace
    tokenizer: str = ""
    on_listed: Callable[[dict[str, Any]], None] = lambda _: None
    """Called with the result of the search, before any file is changed."""

    @property
    def run_url(self) -> str:
        """The run's folder."""
        return storage.absolute(self.place.run_url)

    def carry_out(self, request: Request, *, is_confirmed: bool) -> dict[str, Any]:
        """Remove the documents that match a request, or only list them if it is not confirmed.

        Returns the value that ``--json`` prints, or the plan if one was requested.
        """
        request = replace(request, earlier_ids=find_earlier_ids(self.run_url, request.list_entries("id")))
        if self.place.options.plan:
            files = RunFiles(self.run_url)
            loads = list(measure_scan(files, request, list_decoders(self.tokenizer)))
            return self.place.show_plan("remove", loads + (measure_staging(files) if is_confirmed else []))
        if is_confirmed:
            return self._remove(request, self.place.make_idle_executor()) | {"dry_run": False}
        refuse_unfinished(self.run_url)
        with self.place.open("remove", sorted(request.entries)) as runner:
            findings, trainings, readers = self._scan(request, runner, print_warning)
        result = describe_findings(findings, request, trainings, readers)
        self.on_listed(result)
        return result | {"dry_run": True}

    def _scan(
        self, request: Request, runner: StepRunner, warn: Callable[[str], None] = lambda _: None
    ) -> tuple[ScanResult, list[dict[str, Any]], list[JobFolder]]:
        """Search the run for the documents of a request.

        Returns the search's result, the training jobs that it affects, and the jobs of other runs that read
        this run.
        """
        findings = scan_run(self.run_url, request, list_decoders(self.tokenizer), runner)
        files = findings.files.files
        documents = {
            resolve_links(files[path].url): set(hits)
            for path, hits in findings.hits.items()
            if files[path].kind in ("tokens", "examples")
        }
        readers = find_reading_jobs(self.run_url, warn)
        folders = [*findings.files.jobs.values(), *readers] if documents else []
        affected = (find_affected(folder, documents) for folder in folders)
        return findings, [asdict(training) for training in affected if training], readers

    def _remove(self, request: Request, executor: Executor) -> dict[str, Any]:
        """Complete any unfinished removal, then carry out ``request``, and return the last result.

        Raises:
            IdentityError: a job reads the run's files, or may do so.
            FormatError: a file is damaged.
        """
        confirm_run(self.run_url)
        folders_of(self.run_url)  # refuse a folder that is not a run, before the lock is written into it
        self.place.check_options()
        with lock_run(self.run_url):
            refuse_live(self.run_url, list_job_folders(self.run_url), executor, is_locked=True)
            refuse_active(find_reading_jobs(self.run_url, print_warning))
            unfinished = journal.find_unfinished(self.run_url)
            result: dict[str, Any] = {}
            # A removal that was interrupted before it wrote its journal must be staged again.
            if unfinished and not journal.has_journal(self.run_url):
                is_same_request = request.entries.keys() == Request.of(unfinished).entries.keys()
                result = self._prepare(request if is_same_request else Request.of(unfinished), unfinished)
            if unfinished:
                self._finish()
            else:  # only clear leftover marks, and keep the pass of an interrupted search for this request
                journal.finish_removal(self.run_url, self._write_report)
            is_new_request = (
                unfinished is None or request.entries.keys() != Request.of(unfinished).entries.keys()
            )
            if request.entries and is_new_request:
                result = self._prepare(request, None)
                self._finish()
            elif not result:
                result = describe_record(self.run_url, unfinished)
        return result

    def _prepare(self, request: Request, unfinished: Removal | None) -> dict[str, Any]:
        """Search the run, and write the rewritten files without replacing the originals yet.

        After an error that repeating would not fix, the removal is withdrawn. ``unfinished`` is the record of
        an interrupted removal that is being continued.
        """
        entries = sorted(request.entries)

        def can_continue(error: BaseException) -> bool:
            # Give up on a job that fails again, or the unfinished removal would block the run forever.
            has_failed_again = (
                unfinished is not None and isinstance(error, JobError) and error.tag != "may_pass"
            )
            return not has_failed_again and self._can_continue(error)

        try:
            # Other passes are deleted: they hold names of documents, and their tasks would read the files
            # that are replaced.
            with self.place.open("remove", entries, is_alone=True, keeps=can_continue) as runner:
                return self._stage(request, unfinished, runner)
        except Exception as error:
            if not (can_continue(error) or journal.has_journal(self.run_url)):
                self._withdraw(entries)
            raise

    def _can_continue(self, error: BaseException) -> bool:
        """Return whether a removal can continue after ``error``.

        It cannot if the error calls for ``verify --repair`` or ``gc``, since an unfinished removal blocks
        both.
        """
        return is_resumable(error) and not (error_class(error) == "disk" and is_unfinished(self.run_url))

    def _withdraw(self, entries: object) -> None:
        if not (removal := journal.find_unfinished(self.run_url)):
            return
        try:
            self.place.delete_pass("remove", entries)  # otherwise its tasks would keep staging files
        except (TokenmillError, OSError) as error:
            if error_class(error) != "disk":  # on a full disk, only the withdrawal below frees space
                raise
        journal.withdraw_removal(self.run_url, removal)
        print_warning(
            f"warning: removal {removal.number} was withdrawn before it changed any file. "
            "Correct the error, and repeat the command with all its entries"
        )

    def _stage(self, request: Request, unfinished: Removal | None, runner: StepRunner) -> dict[str, Any]:
        findings, trainings, readers = self._scan(request, runner)
        result = describe_findings(findings, request, trainings, readers)
        self.on_listed(result)
        # A repeated request that finds nothing new needs no new record, unless it confirms doubtful ids.
        certain = [earlier for earlier in read_removals(self.run_url) if not earlier.doubtful_ids]
        earlier_entries = {entry for earlier in certain for entry in Request.of(earlier).entries}
        if (
            unfinished is None
            and not findings.hits
            and not findings.excerpts
            and request.entries.keys() <= earlier_entries
        ):
            return result
        derived.refuse_half_read(findings.files, findings.hits.keys())
        findings.check_intact(runner)
        removal = unfinished or journal.begin_removal(self.run_url, request)
        removal = replace(removal, trainings=tuple(trainings), left=tuple(result["left"]))
        journal.prepare_removal(findings, removal, runner)
        return result | {"number": removal.number}

    def _finish(self) -> None:
        self.place.delete_passes()  # a command that was killed may have left its pass behind
        journal.finish_removal(self.run_url, self._write_report)

    def _write_report(self) -> None:
        try:
            write_report(self.run_url, redactor_of(self.run_url))
        except TokenmillError as error:  # what matters is that the old report is gone
            print_warning(f"warning: the old report was deleted, but a new one could not be written: {error}")
