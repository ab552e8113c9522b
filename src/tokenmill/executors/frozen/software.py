"""Record the software versions that a run uses, and keep a copy of the user's modules in the run.

The driver calls ``record_software`` before it launches jobs. ``tokenmill record`` shows the result, and
repeating a run restores the modules from the copy.
"""

import functools
import hashlib
import io
import logging
import os
import sys
import time
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import tokenmill
from tokenmill import storage
from tokenmill.base import system
from tokenmill.base.code_digests import MAIN
from tokenmill.commit import find_commit
from tokenmill.errors import InputError, StorageError
from tokenmill.executors.frozen.archives import SourceFile, archive_name, is_private, zip_of
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.packages import installed_versions
from tokenmill.executors.frozen.snapshot import store_archive, write_private
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.record.fields import RunSoftware
from tokenmill.run_folder.record.stored import read_record, write_record

MAIN_PACKAGES = ("python", "torch", "triton", "numpy", "numba", "tokenizers", "transformers")
"""The packages that a summary of the run shows. The run's record lists all packages."""
_log = logging.getLogger("tokenmill.driver")
_find_loaded_commit = functools.cache(find_commit)  # a later git checkout does not change the loaded code


def describe_installation() -> RunSoftware:
    """Return the software of this process, without the user's modules."""
    return RunSoftware(
        since=time.time(),
        release=tokenmill.__version__,
        commit=_find_loaded_commit(),
        platform=f"{sys.platform} {os.uname().machine}, {system.read_processor_name()}",
        packages=installed_versions(),
    )


def record_software(
    run_url: str, jobs: Sequence[Job], modules: UserModules, executor: str, snapshot: str
) -> None:
    """Store the modules of a run's jobs, and add the current software to the run's record if it changed."""
    files = modules.collect_sources(jobs)
    not_stored = dict(modules.skipped)
    if any(name.startswith(f"{MAIN}.") for job in jobs for name in modules.digests(job)):
        not_stored[MAIN] = "it is the calling script or notebook"
    if not storage.is_local(run_url):
        files, reasons = _select_uploadable(files)
        not_stored |= reasons

    software = replace(
        describe_installation(),
        executor=executor,
        snapshot=snapshot,
        archive=_store_modules(run_url, files) if files else "",
        modules={name: file.digest for name, file in files.items()},
        not_stored=not_stored,
    )
    record = read_record(run_url)
    stored_before = {name for earlier in record.software for name in earlier.modules}
    new_data_files = sorted(name for name in files.keys() - stored_before if not name.endswith(".py"))
    if new_data_files:
        _log.warning(
            "the run keeps a copy of the data files that your modules name, in %s: %s",
            locate_archive(run_url, software.archive),
            ", ".join(new_data_files),
        )
    if record.software[-1:] != (software,):  # it differs from the last entry, or there is none
        write_record(run_url, replace(record, software=(*record.software, software)))


def _select_uploadable(files: Mapping[str, SourceFile]) -> tuple[dict[str, SourceFile], dict[str, str]]:
    """Return the files that may go to an object store, and the reason for each omitted package or file."""
    private_packages = {name.partition("/")[0] for name, file in files.items() if is_private(file.status)}
    reasons = dict.fromkeys(private_packages, "it has a private file, and an object store has no file modes")
    uploadable = {}
    for name, file in files.items():
        if name.partition("/")[0] in private_packages:
            continue
        if name.endswith(".py"):
            uploadable[name] = file
        else:
            reasons[name] = "a data file may hold secrets, and is not uploaded"
    return uploadable, reasons


def locate_archive(run_url: str, name: str) -> str:
    """Return the URL of an archive of a run's modules."""
    return storage.join(run_url, "sources", os.path.basename(name))


def _store_modules(run_url: str, files: Mapping[str, SourceFile]) -> str:
    """Store the files in an archive in the run's ``sources`` folder, and return the archive's name."""
    name = archive_name("sources", files)
    url = locate_archive(run_url, name)
    programs = frozenset(path for path, file in files.items() if file.status.st_mode & 0o100)
    pack = functools.partial(zip_of, {path: file.data for path, file in files.items()}, programs)
    if storage.is_local(url):
        store_archive(
            storage.local_path(url), storage.local_path(locate_run_file(run_url)), pack, files.values()
        )
    elif not storage.exists(url):
        storage.write_atomic(url, pack())
    return name


def restore_modules(run_url: str, software: RunSoftware, folder: Path) -> None:
    """Unpack a run's copy of the user's modules into ``folder``, no more readable than the archive.

    Raises:
        InputError: the archive is missing, private to another account, or not the one that was recorded.
    """
    url = locate_archive(run_url, software.archive)
    try:
        with zipfile.ZipFile(io.BytesIO(storage.read_bytes(url))) as archive:
            files = {name: (archive.read(name), archive.getinfo(name)) for name in software.modules}
    except (InputError, StorageError, OSError, KeyError, zipfile.BadZipFile, zlib.error) as error:
        raise _unusable(url, str(error)) from error
    for name, (data, _) in files.items():
        if os.path.isabs(name) or ".." in name.split("/"):
            raise _unusable(url, f"the path {name!r}, which points outside its folder")
        if not hashlib.sha256(data).hexdigest().startswith(software.modules[name]):
            raise _unusable(url, f"different content in {name}")

    # The group and others may read the files if they may read the archive.
    read_bits = storage.local_path(url).stat().st_mode & 0o044 if storage.is_local(url) else 0o044
    for name, (data, info) in files.items():
        write_private(folder / name, data)
        execute_bit = info.external_attr >> 16 & 0o100
        (folder / name).chmod(0o600 | read_bits | execute_bit)


def _unusable(url: str, reason: str) -> InputError:
    return InputError(
        "the run's copy of its modules cannot be used",
        where=url,
        expected="the files that its record lists",
        got=reason,
        fix="copy the run's folder `sources` again, as the account that owns it",
    )


def read_task_packages(run_url: str, software: RunSoftware) -> Mapping[str, str]:
    """Return the package versions that the run's tasks used.

    They are the versions in the site's container or own Python if it has one, and otherwise the driver's.
    """
    url = storage.join(run_url, "code", f"{software.snapshot.removesuffix('.zip')}.task.json")
    if software.snapshot and storage.exists(url):
        return dict(storage.read_json(url))
    return software.packages
