"""Choose between a run's code snapshot and the current code, and warn when the two differ.

On SLURM, a run copies ("freezes") its code into a snapshot, so that later edits do not affect queued tasks.
The driver calls ``prepare_code`` before it launches anything. The command decides which code is used:

    run, resume --update-code   freeze the current code for new launches
    resume, drive               keep the snapshot, or make one if the run has none
    other executors than SLURM  run the current code

Tasks that are queued or running always keep the snapshot that their batch script names.

A driver never launches tasks from the snapshot of another release. Either ``restart_frozen`` has handed the
command over to that release, or the driver freezes its own code.
"""

import itertools
import logging
import os
import shlex
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from tokenmill import storage
from tokenmill.base import environment
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable
from tokenmill.errors import TokenmillError
from tokenmill.executors import task_process
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.trust import CONFIRMED_VARIABLE, TRUST_OPTION, confirm_run
from tokenmill.executors.frozen.archives import PACKAGE, archive_name, tokenmill_files
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.executors.frozen.loader import active_snapshot
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.packages import check_packages
from tokenmill.executors.frozen.snapshot import (
    FrozenCode,
    Snapshot,
    can_freeze,
    current_url,
    has_other_release,
    read_frozen,
    site_folders,
    snapshot_path,
)
from tokenmill.executors.frozen.software import record_software
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.changes import describe_changes, record_modules, warn_of_changed_modules
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job

_POLLS_PER_CHECK = 5
"""Number of the driver's polls between two checks of the source files against the snapshot."""
_log = logging.getLogger("tokenmill.driver")


def prepare_code(
    run_url: str,
    nodes: Mapping[str, Node],
    executor: Executor,
    *,
    is_successor: bool,
    kept: Collection[Job] = (),
) -> None:
    """Choose and record the code for new launches, and warn if finished work used different code.

    Args:
        run_url: the run folder, whose driver lock the caller holds.
        nodes: the jobs to drive.
        executor: code is frozen only if the executor has the capability ``FreezesCode``.
        is_successor: whether this driver takes over from another driver, and so keeps the snapshot.
        kept: the other jobs of the run, whose code a new snapshot needs too.
    """
    frozen = read_frozen(run_url)
    jobs = [*kept, *(node.job for node in nodes.values())]
    freezer = ExecutorAdapter(executor).freezer
    module_folders = site_folders(freezer.site) if freezer else []
    has_work = not all(has_manifest(node.folder.url) for node in nodes.values())

    # 1. Choose among running without a snapshot, making a new snapshot, and keeping the existing one.
    uses_current_code = True
    if freezer is None or not can_freeze(run_url):
        _leave_snapshot(run_url, frozen, executor)
        frozen = None
    elif frozen is None or not (is_successor or freezer.code.keeps_snapshot) or has_other_release(run_url):
        frozen = _freeze(run_url, Snapshot(jobs, freezer.site, run_url), frozen, has_work=has_work)
    else:
        uses_current_code = False
        path = snapshot_path(run_url, frozen)
        if os.path.exists(path):  # the batch scripts report a missing snapshot
            is_controller = is_successor and variable("SLURM_JOB_ID")
            check_packages(path, "driver" if is_controller else "submitter")

    # 2. Warn if the user's modules differ from those that the jobs have run with so far.
    modules = UserModules(module_folders)
    digests = frozen.jobs if frozen else _record_current_code(run_url, nodes, jobs, modules)
    if not is_successor:
        for name in nodes:
            warn_of_changed_modules(name, nodes, digests.get(name, {}))

    # 3. Record the software that the remaining work will run with.
    if uses_current_code and has_work and is_run(run_url):
        record_software(run_url, jobs, modules, executor.name, frozen.snapshot if frozen else "")


def _record_current_code(
    run_url: str, nodes: Mapping[str, Node], jobs: Sequence[Job], modules: UserModules
) -> dict[str, Mapping[str, str]]:
    """Record and return the digests of each job's modules, for a run without a snapshot.

    With a snapshot, each launch records the digests instead.
    """
    finder = CodeFinder(modules, run_url)
    code_by_job = {name: finder.find_code(node.job, jobs) for name, node in nodes.items()}
    for name, node in nodes.items():
        record_modules(node.folder, code_by_job[name].digests)
    _warn_once_each(note for job_code in code_by_job.values() for note in job_code.notes)
    return {name: job_code.digests for name, job_code in code_by_job.items()}


def _warn_once_each(notes: Iterable[str]) -> None:
    for note in dict.fromkeys(notes):  # the scripts of a recipe usually share one project
        _log.warning("%s", note)


def _freeze(run_url: str, snapshot: Snapshot, previous: FrozenCode | None, *, has_work: bool) -> FrozenCode:
    """Store a new snapshot and return its record. Warn if it differs from the ``previous`` snapshot."""
    snapshot.store(run_url)
    _warn_once_each(snapshot.notes)
    for name, reason in snapshot.skipped.items():
        _log.warning(
            "the package %s is not frozen, so editing it affects queued tasks: %s. "
            "Install it without --editable",
            name,
            reason,
        )
    current = snapshot.record
    if previous is None or previous.snapshot == current.snapshot:
        return current
    changes = _list_changed_paths(previous, current)
    if not changes and not has_work:  # other runs may have added files to the project of a finished script
        return current
    folder = shlex.quote(run_url)
    text = (
        "the run now uses your current code "
        f"({describe_changes(changes) or 'other modules or installed packages'}). "
        "Tasks that are queued or running keep the earlier code; to replace them: "
        f"tokenmill cancel {folder}; tokenmill resume {folder}"
    )
    _log.warning("%s", text)
    record_event(run_url, Event(kind="code_changed", text=text, details={"snapshot": current.snapshot}))
    return current


def _list_changed_paths(previous: FrozenCode, current: FrozenCode) -> list[str]:
    """Return the files that are in both snapshots, with different contents.

    If there are none but tokenmill itself differs, returns tokenmill's folder.
    """
    current_digests = {path: digest for path, (_, _, digest) in current.files.items()}
    changes = [
        path for path, (_, _, digest) in previous.files.items() if current_digests.get(path, digest) != digest
    ]
    if not changes and previous.tokenmill != current.tokenmill:
        return [str(PACKAGE)]
    return changes


def _leave_snapshot(run_url: str, previous: FrozenCode | None, executor: Executor) -> None:
    """Stop using a snapshot, so that a later return to SLURM does not go back to older code."""
    # An executor that freezes code gets here with a local folder only if the folder's path has a colon.
    if ExecutorAdapter(executor).freezer and storage.is_local(run_url):
        _log.warning(
            "the code is not frozen, so edits affect queued tasks: PYTHONPATH cannot contain the path %s. "
            "Choose a --run-dir without a colon",
            run_url,
        )
    if previous is None:
        return
    if changes := list(previous.changed_files()):
        text = (
            f"the run now uses your current code ({describe_changes(changes)}): only SLURM runs frozen code"
        )
        _log.warning("%s", text)
        record_event(run_url, Event(kind="code_changed", text=text))
    storage.remove(current_url(run_url))


def with_source_checks(tick: Callable[[], bool], run_url: str) -> Callable[[], bool]:
    """Wrap the driver's poll function ``tick`` to warn when source files differ from the snapshot.

    The files are checked before the first poll, and then every few polls. Each change is reported once.
    """
    frozen = read_frozen(run_url)
    if frozen is None:
        return tick
    polls = itertools.count()
    reported: dict[str, str] = {}

    def check_and_tick() -> bool:
        nonlocal reported
        is_check_due = next(polls) % _POLLS_PER_CHECK == 0
        changed = frozen.changed_files() if is_check_due else {}
        if changed and changed != reported:
            is_recorded = _report_sources(run_url, frozen, changed)
            if is_recorded:
                reported = changed
        return tick()

    return check_and_tick


def _report_sources(run_url: str, frozen: FrozenCode, changed: Mapping[str, str]) -> bool:
    """Warn that source files have changed, and return whether the run's event for this was recorded."""
    text = (
        f"source files have changed ({describe_changes(list(changed))}), but the run continues with the "
        f"frozen code. To use your current code, cancel the run; then "
        f"tokenmill resume {shlex.quote(run_url)} --update-code"
    )
    _log.warning("%s", text)
    key = f"{frozen.snapshot} {sorted(changed.items())}"
    details = {"num_files": len(changed)}
    return record_event(run_url, Event(kind="code_changed", text=text, key=key, details=details))


def resume_command(run_url: str) -> str:
    """Return the command that resumes a failed run.

    It includes ``--update-code`` if the source has changed, since the change may be a fix.
    """
    command = f"tokenmill resume {shlex.quote(run_url)}"
    try:
        frozen = read_frozen(run_url)
    except (TokenmillError, OSError):  # the failure of the run matters more
        return command
    return f"{command} --update-code" if frozen and frozen.changed_files() else command


def restart_frozen(run_url: str, command: str, options: Sequence[str] = ()) -> None:
    """Re-execute the current command under the run's code snapshot, with ``options`` added.

    The driver needs the frozen code too, because it imports the jobs' entries, and writes the scripts and
    records that frozen workers read. Nothing happens if the snapshot is missing or already in use, or if the
    process was not started as ``tokenmill COMMAND``.
    """
    frozen = read_frozen(run_url)
    path = snapshot_path(run_url, frozen)
    if frozen is None or sys.argv[1:2] != [command]:
        return
    # Compare the files, not their paths. A process that missed its own snapshot would restart without end.
    if not os.path.exists(path) or os.path.realpath(path) == os.path.realpath(active_snapshot()):
        return

    # The driver itself reports changed source files, so warn here only about another installed tokenmill.
    is_reported_by_driver = bool(active_snapshot() or frozen.changed_files())
    if not is_reported_by_driver and archive_name("tokenmill", tokenmill_files()) != frozen.tokenmill:
        print(
            f"the tokenmill in {PACKAGE} differs from the run's, but the run continues with the frozen code. "
            f"To use your current code: tokenmill resume {shlex.quote(run_url)} --update-code",
            file=sys.stderr,
        )
    # Ask whether the user trusts the run before its code is executed. The new process does not ask again.
    confirm_run(run_url)
    sys.stdout.flush()
    sys.stderr.flush()
    variables = environment.variables() | {"PYTHONPATH": task_process.python_path(path)}
    variables[CONFIRMED_VARIABLE] = os.path.realpath(storage.absolute(run_url))
    arguments = [word for word in sys.argv[1:] if word != TRUST_OPTION]  # the variable replaces it
    words = python_command("-u", "-m", "tokenmill.cli", *_without_options(arguments, options), *options)
    os.execve(sys.executable, words, variables)  # noqa: S606


def _without_options(arguments: Sequence[str], options: Sequence[str]) -> list[str]:
    """Remove the arguments that ``options`` override, since a repeated option causes a warning."""
    overridden = {name for name, value in itertools.pairwise(options) if not value.startswith("-")}
    # Drop both forms, "--name value" and "--name=value".
    return [
        word
        for previous_word, word in itertools.pairwise(["", *arguments])
        if previous_word not in overridden and word.partition("=")[0] not in overridden
    ]
