"""Prepare a run that repeats another run, and compare the results of the two.

`tokenmill repeat` uses this module. The new run is called a *repetition*. The original run's record has one
*software entry* (``RunSoftware``) for each installation that the run was started or resumed with: the package
versions, and a stored copy of the user's own Python modules. This module chooses one entry, puts its stored
modules first on the import path, writes the repetition's first records, and finally compares the checksums of
the outputs.
"""

import contextlib
import importlib
import logging
import os
import shlex
import stat
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tokenmill import storage
from tokenmill.base.environment import use_variable, variable
from tokenmill.errors import ConfigError, IdentityError, StorageError
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.snapshot import write_private
from tokenmill.executors.frozen.software import (
    MAIN_PACKAGES,
    describe_installation,
    locate_archive,
    restore_modules,
)
from tokenmill.run_folder.changes import describe_changes, read_last_modules
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.reading import find_original, folders_of
from tokenmill.run_folder.record.fields import RunChoices, RunRecord, RunSoftware
from tokenmill.run_folder.record.stored import read_record, write_record
from tokenmill.run_folder.removals import inherit_removals

_UNPACKED_MODULES_FOLDER = "sources/unpacked"
"""The folder within a repetition into which the original run's modules are unpacked."""
_log = logging.getLogger("tokenmill.driver")


def choose_software(run_url: str) -> RunSoftware:
    """Choose which of a run's recorded installations is used to repeat the run.

    This is the latest software entry that best matches the modules with which the jobs were completed. Known
    differences between that entry and the current installation are logged as warnings.
    """
    folders = folders_of(run_url)
    last_modules = {job: read_last_modules(folder) for job, folder in folders.items()}
    entries = read_record(run_url).software or (RunSoftware(since=0, release=""),)
    software = _match_software(entries, last_modules.values())
    if not software.packages:
        _log.warning(
            "the run has recorded neither versions nor modules, so it is repeated with the installed ones"
        )
        return software
    if len(entries) > 1:
        _log.warning(
            "the run was continued with %s, which `tokenmill record` lists", _describe_continuation(entries)
        )
    # Warn about what cannot be restored: files without a stored copy, and the installed packages.
    for name, reason in software.not_stored.items():
        _log.warning("the run has no copy of %s, so the current local file is used: %s", name, reason)
    if changes := _list_differences(software, describe_installation()):
        _log.warning(
            "results may differ, since %s; `tokenmill record` shows the run's versions",
            describe_changes(changes),
        )
    return software


def list_changed_modules(entries: Sequence[RunSoftware]) -> list[str]:
    """Return the user's modules that were edited, added or removed between recorded installations."""
    # An entry without packages has recorded no modules either.
    entries_with_modules = [entry for entry in entries if entry.packages]
    names = {name for entry in entries_with_modules for name in entry.modules}
    return sorted(
        name for name in names if len({entry.modules.get(name) for entry in entries_with_modules}) > 1
    )


def _describe_continuation(entries: Sequence[RunSoftware]) -> str:
    """Describe what differs between a run's software entries: the user's modules, other software or both."""
    changed = list_changed_modules(entries)
    if not changed:
        return "other software"
    description = f"changed modules ({describe_changes(changed)})"
    without_modules = [
        replace(entry, modules={}, archive="", snapshot="", not_stored={}) for entry in entries
    ]
    differs_only_in_modules = all(entry == without_modules[0] for entry in without_modules)
    return description if differs_only_in_modules else f"{description} and other software"


def _match_software(
    entries: Sequence[RunSoftware], job_digests: Collection[Mapping[str, str]]
) -> RunSoftware:
    """Return the latest software entry that contains the most of the modules that the jobs used.

    ``job_digests`` holds the module digests of each job. The result is never older than the modules of any
    job, since those modules may contain a fix that the job needed.
    """
    # Find the first entry that best matches each job. Entries before the latest of these are too old.
    min_index = 0
    for digests in job_digests:
        num_shared_by_entry = [len(digests.items() & entry.modules.items()) for entry in entries]
        best_index = num_shared_by_entry.index(max(num_shared_by_entry))
        min_index = max(min_index, best_index)
    used_modules = {name_and_digest for digests in job_digests for name_and_digest in digests.items()}
    # The entries are reversed so that the latest one wins a tie.
    return max(reversed(entries[min_index:]), key=lambda entry: len(used_modules & entry.modules.items()))


def _list_differences(before: RunSoftware, now: RunSoftware) -> list[str]:
    """Describe each difference between two installations, with the main packages before the others."""
    old_and_new = {
        "tokenmill": (before.release, now.release),
        "its commit": (before.commit or "unknown", now.commit or "unknown"),
        "the platform": (before.platform, now.platform),
    }
    for name in sorted(before.packages, key=lambda package: package not in MAIN_PACKAGES):
        old_and_new[name] = (before.packages[name], now.packages.get(name, "not installed"))
    return [f"{name} was {old}, is {new}" for name, (old, new) in old_and_new.items() if old != new]


def refuse_used_folder(run_url: str, new_url: str) -> None:
    """Raise IdentityError unless ``new_url`` is empty or already holds a repetition of the run."""
    # The torchrun executor's own folder does not count as content.
    names = [name for name in storage.list_names(new_url) if name != "torchrun"]
    if names and find_original(new_url) != run_url:
        raise IdentityError(
            "the folder is not empty, and does not contain a repetition of this run",
            where=new_url,
            got=", ".join(names[:5]),
            fix="choose another --run-dir",
        )


def begin_repetition(run_url: str, new_url: str) -> None:
    """Write the first records of a repetition.

    The new folder also inherits the original run's versions of remote inputs and removals.
    """
    choices = read_record(run_url).choices
    record = RunRecord(
        repeats=run_url, choices=choices and RunChoices(defaults_digest=choices.defaults_digest)
    )
    storage.make_run_folder(new_url)
    _limit_permissions(run_url, new_url)
    write_record(new_url, record, is_first=True)
    for name in storage.list_names(storage.join(run_url, "inputs")):
        listing = storage.read_bytes(storage.join(run_url, "inputs", name))
        storage.publish_once(storage.join(new_url, "inputs", name), listing)
    inherit_removals(new_url, [run_url], has_same_input=True)


def _limit_permissions(run_url: str, new_url: str) -> None:
    """Remove those group and world permissions from the new folder that the original run folder lacks."""
    if not storage.is_local(run_url) or not storage.is_local(new_url) or read_record(new_url).repeats:
        return
    folder = storage.local_path(new_url)
    mode = stat.S_IMODE(folder.stat().st_mode)
    original_mode = storage.local_path(run_url).stat().st_mode
    excess_permissions = mode & (stat.S_IRWXG | stat.S_IRWXO) & ~original_mode
    if excess_permissions:
        try:
            folder.chmod(mode & ~excess_permissions)
        except OSError as error:
            raise StorageError(
                "the new folder is open to more accounts than the run, and its mode cannot be changed",
                where=new_url,
                got=str(error),
                fix="choose a --run-dir that does not exist yet",
            ) from error


def _add_local_data(software: RunSoftware, folder: Path) -> None:
    """Copy the data files that the run did not store from ``sys.path`` into ``folder``.

    The stored modules in ``folder`` shadow the local packages, so those files would not be found otherwise.
    """
    for name in software.not_stored:
        if os.path.isabs(name) or ".." in name.split("/"):
            continue
        for import_folder in sys.path:
            path = Path(import_folder, name)
            if os.path.isfile(path):
                write_private(folder / name, path.read_bytes())
                break


@contextlib.contextmanager
def use_stored_modules(run_url: str, software: RunSoftware, new_url: str) -> Iterator[None]:
    """Put a run's copy of the user's modules first on the import path of this process and its children.

    The copy is unpacked into the new run folder, where other nodes can read it. If there is no local run
    folder, a temporary folder is used.
    """
    with contextlib.ExitStack() as stack:
        if software.archive:
            if new_url and storage.is_local(new_url) and ":" not in new_url:  # PYTHONPATH has no escape
                folder = storage.local_path(new_url) / _UNPACKED_MODULES_FOLDER
            else:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            restore_modules(run_url, software, folder)
            if software.modules:
                _add_local_data(software, folder)
            stack.enter_context(_first_on_path(str(folder)))
        yield


@contextlib.contextmanager
def use_repeated_modules(run_url: str) -> Iterator[None]:
    """Put the modules that a repetition has unpacked first on the import path again.

    Runs that are not repetitions have no such modules. If a missing module causes a ConfigError and a local
    run has stored that module, the error's fix is extended with the command that unpacks it.
    """
    modules_folder = storage.join(storage.absolute(run_url), _UNPACKED_MODULES_FOLDER)
    with _first_on_path(modules_folder) if os.path.isdir(modules_folder) else contextlib.nullcontext():
        try:
            yield
        except ConfigError as error:
            # No advice for a run in an object store: its modules are imported only after `tokenmill repeat`
            # has asked the user.
            archive = _find_archive(storage.absolute(run_url), error) if storage.is_local(run_url) else ""
            if archive:
                advice = f"the run has a copy: {shlex.join(['unzip', archive, '-d', 'FOLDER'])}"
                error.fill(error.fix, f"{error.fix}; {advice}")
            raise


def _find_archive(run_url: str, error: BaseException) -> str:
    """Return the run's latest archive that contains the missing module that caused ``error``.

    Returns an empty string if no module was missing, or if no archive contains it.
    """
    cause = error.__cause__
    while cause is not None and not isinstance(cause, ModuleNotFoundError):
        cause = cause.__cause__
    if cause is None or not cause.name:
        return ""
    path = cause.name.replace(".", "/")
    for software in reversed(read_record(run_url).software):
        if any(name == f"{path}.py" or name.startswith(f"{path}/") for name in software.modules):
            return locate_archive(run_url, software.archive)
    return ""


@contextlib.contextmanager
def _first_on_path(folder: str) -> Iterator[None]:
    """Put a folder first on ``sys.path`` and on PYTHONPATH for the duration of the context."""
    sys.path.insert(0, folder)
    importlib.invalidate_caches()
    try:
        with use_variable("PYTHONPATH", ":".join(filter(None, [folder, variable("PYTHONPATH")]))):
            yield
    finally:
        sys.path.remove(folder)


def refuse_hidden_modules(software: RunSoftware, jobs: Sequence[Job], site_folders: Sequence[str]) -> None:
    """Raise ConfigError if tasks would import other files in place of the stored modules."""
    importable_files = UserModules(site_folders).collect_sources(jobs)
    shadowing_paths = [
        file.path
        for name, file in importable_files.items()
        if software.modules.get(name, file.digest) != file.digest
    ]
    if shadowing_paths:
        raise ConfigError(
            "tasks would import other versions of the run's modules instead of its stored copies",
            where="the site's PYTHONPATH",
            got=describe_changes(shadowing_paths),
            fix="remove their folder from the site's variables",
        )


@dataclass(frozen=True, kw_only=True)
class RepeatedPort:
    """An output port of a job that is complete in a run and in its repetition."""

    name: str
    """The name of the output, as ``job.port``."""
    num_files: int
    has_weights: bool
    different: tuple[str, ...]
    """The files whose checksums differ between the two runs, or that only one run has."""


def compare_results(run_url: str, new_url: str) -> list[RepeatedPort]:
    """Compare the recorded checksums of the outputs that two runs have in common.

    For a checkpoint only the safetensors files are compared, because its index contains timestamps.
    """
    original_checksums = _read_checksums(run_url)
    ports = []
    for port, new_files in _read_checksums(new_url).items():
        if port not in original_checksums:
            continue
        original_files = original_checksums[port]
        all_names = sorted({*new_files, *original_files})
        weight_names = [name for name in all_names if name.endswith(".safetensors")]
        compared_names = weight_names or all_names
        different = tuple(name for name in compared_names if new_files.get(name) != original_files.get(name))
        ports.append(
            RepeatedPort(
                name=port, num_files=len(compared_names), different=different, has_weights=bool(weight_names)
            )
        )
    return ports


def _read_checksums(run_url: str) -> Mapping[str, Mapping[str, str]]:
    """Return the SHA-256 of each output file of a run's complete jobs, by ``job.port`` and file name."""
    checksums: dict[str, dict[str, str]] = {}
    for job, folder in folders_of(run_url).items():
        for output in (folder.manifest() or {}).get("outputs", ()):
            port, _, name = output["name"].partition("/")
            checksums.setdefault(f"{job}.{port}", {})[name] = output["sha256"]
    return checksums
