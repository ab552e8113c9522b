"""Run the tiny form of a recipe in a scratch folder, and fill in the report of the smoke test."""

import os
import re
import sysconfig
import textwrap
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import tokenmill
from tokenmill import recipes
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.stopping import interruptible
from tokenmill.base import system
from tokenmill.errors import InputError, JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.polling import DriverScope, RunObserver
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.references.downloads import download_models
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.report import log_tail
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.smoke.recipe.findings import describe_changes, describe_gaps, describe_limits
from tokenmill.smoke.recipe.shrinking import TinyRecipe, shrink_recipe
from tokenmill.smoke.recipe.time_limit import report_restarts, work_until_time_limit
from tokenmill.smoke.report import SmokeReport
from tokenmill.smoke.scratch import scratch_folder

SAMPLE_RECORDS = (500, 5000)
"""Records of each large input in the first try, and in a second one if a job finds too little input."""
MAX_JOB_SECONDS = 600.0
"""The time after which a job is stopped, since a custom job may not know how to shrink."""


class _JobTooLongError(Exception):
    """Raised to end a test in which a job runs for too long. The argument is the job's name."""


def run_smoke_test(
    real: Recipe, requests: Mapping[str, EstimateRequest], report: SmokeReport, log: Callable[[str], None]
) -> None:
    """Run a recipe at a tiny size, and add the findings to ``report``.

    Args:
        real: the recipe, which has passed the checks of a dry run.
        requests: the resources and the origins of the inputs of each job, by the job's name.
        report: receives the findings.
        log: receives lines of progress.

    Raises:
        MissingExtraError: this machine lacks a package that a job needs.
    """
    with scratch_folder(report) as folder:
        for num_records in SAMPLE_RECORDS:
            tiny = shrink_recipe(real, requests, num_records)
            if not tiny.recipe.jobs:
                report.add_incomplete("nothing ran, since every job was left out")
                _report_differences(real, tiny, report)
                return
            recipes.check_packages(tiny.recipe)
            run_url = os.path.join(folder, f"run-{num_records}")
            error = _run_jobs(tiny.recipe, run_url, log)
            nodes = lay_out(tiny.recipe, run_url)
            is_sampled = any(sample.num_pieces for sample in tiny.samples.values())
            may_need_more = is_sampled and any(map(_lacks_input, nodes.values()))
            if not may_need_more or num_records == SAMPLE_RECORDS[-1]:
                break
            log("a job has found too little input, so the test starts again with a larger sample")

        _report_differences(real, tiny, report)
        _report_outcome(nodes, error, report)


def _report_differences(real: Recipe, tiny: TinyRecipe, report: SmokeReport) -> None:
    report.changes += describe_changes(real, tiny)
    report.not_shown += describe_limits(real, tiny)
    for gap in describe_gaps(real, tiny):
        report.add_incomplete(gap)


def _run_jobs(recipe: Recipe, run_url: str, log: Callable[[str], None]) -> Exception | None:
    """Run the jobs as processes of this machine, and return the error that ended the run, if any."""
    download_models(recipe, run_url)
    executor = ProcessesExecutor(workers=system.count_cores())
    executor.task_work = work_until_time_limit
    started_at: dict[str, float] = {}
    complete: set[str] = set()

    def follow(statuses: Sequence[JobStatus]) -> None:
        now = time.monotonic()
        for status in statuses:
            if status.state == "complete" and status.name not in complete:
                complete.add(status.name)
                log(f"{status.name}: complete")
            if status.state == "running":
                started_at.setdefault(status.name, now)
                if now - started_at[status.name] > MAX_JOB_SECONDS:
                    raise _JobTooLongError(status.name)

    observer = RunObserver(lambda: None, follow, DriverScope(protects_inputs=False))
    try:
        with interruptible(keeps_progress=False):
            run_recipe(recipe, run_url, executor, on_change=observer)
    except (JobError, InputError, _JobTooLongError) as error:
        return error
    return None


def _lacks_input(node: Node) -> bool:
    """Return whether a job has failed with the error for input that is empty or too small."""
    failures = node.folder.final_failures().values()
    return any(failure.error_type == InputError.__name__ for failure in failures)


def _reads_generated_text(name: str, nodes: Mapping[str, Node]) -> bool:
    """Return whether a job depends on text that a model has generated in this test."""
    return any(
        nodes[parent].job.kind.role in ("batch_generation", "pairs") or _reads_generated_text(parent, nodes)
        for parent in nodes[name].parents
    )


def _report_outcome(nodes: Mapping[str, Node], error: Exception | None, report: SmokeReport) -> None:
    """Report the jobs that are complete, those that have failed, and those that were not reached."""
    complete = {name: node for name, node in nodes.items() if has_manifest(node.folder.url)}
    if complete:
        report.shown.append(f"these jobs ran to their end: {', '.join(complete)}")
    report_restarts([node.folder for node in complete.values()], report)

    failed = {name: node for name, node in nodes.items() if node.folder.quarantined()}
    for name, node in failed.items():
        shard, message = next(iter(node.folder.quarantined().items()))
        if _lacks_input(node) and _reads_generated_text(name, nodes):
            report.add_incomplete(f"{name} cannot use the few short answers of the test's model: {message}")
        else:
            log_lines = quote_failure_log(node.folder, shard)
            report.problems.append(f"the job {name} failed: {message}\n{log_lines}".rstrip())
    if isinstance(error, _JobTooLongError):
        report.add_incomplete(
            f"{error} was stopped after {MAX_JOB_SECONDS / 60:g} minutes without an error. "
            "To shrink a custom job, give its config class a method for_smoke_test"
        )
    elif error is not None and not failed:
        report.problems.append(str(error))
    not_reached = [name for name in nodes if name not in complete and name not in failed]
    if not_reached:
        report.add_incomplete(f"these jobs were not tested to their end: {', '.join(not_reached)}")


# Quoting the lines of a failed job's log that its error message lacks. These are the place in the user's
# code, and the last lines before the error, which may name broken files.

_NUM_READ_LINES = 300
_NUM_SHOWN_LINES = 3
_NUM_SHOWN_FRAMES = 3
_TRACEBACK_START = " ERROR Traceback (most recent call last):"
_FRAME = re.compile(r'^  File "(?P<path>[^"<][^"]*)", line \d+.*(\n    .*)?', re.MULTILINE)
"""Matches a frame of a traceback, with its line of code."""
_ROUTINE_LINE = re.compile(r" INFO (job \S+, shard \d+ of |outcome: )")
"""Matches the first and the last line of every attempt's log."""


def quote_failure_log(folder: JobFolder, shard: int) -> str:
    """Return the path and the relevant lines of the log of a shard's failure, or "" if it has no log."""
    attempts = [record for record in folder.read_shard_attempts(shard) if record.has_failed]
    if not attempts:
        return ""
    # In a gang, the rank at fault has the error. The other ranks have only lost their peer.
    attempt = max(attempts, key=lambda record: (not record.failure.is_peer_loss, record.sequence))
    url = folder.attempt_files.find_log(attempt.stored)
    lines = select_log_lines(folder.redactor.text(log_tail(url, _NUM_READ_LINES)))
    return "\n".join([f"  log: {url}", *(f"    | {line}" for line in lines)])


def select_log_lines(log: str) -> list[str]:
    """Return the last lines before a log's traceback, and the traceback's frames in the user's code."""
    before, _, traceback = log.partition(_TRACEBACK_START)
    lines = before.splitlines()
    if traceback:
        lines = lines[:-1]  # the time at the start of the traceback's first line
    lines = [line for line in lines if line.strip() and not _ROUTINE_LINE.search(line)]
    frames = [frame[0] for frame in _FRAME.finditer(traceback) if _is_user_code(Path(frame["path"]))]
    frame_lines = textwrap.dedent("\n".join(frames[-_NUM_SHOWN_FRAMES:])).splitlines()
    return [*lines[-_NUM_SHOWN_LINES:], *frame_lines]


def _is_user_code(path: Path) -> bool:
    """Return whether a file is outside of tokenmill, the standard library and the installed packages."""
    folders = (Path(tokenmill.__file__).parent, sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"))
    return not any(path.is_relative_to(folder) for folder in folders)
