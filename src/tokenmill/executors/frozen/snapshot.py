"""Build a snapshot of a run's code, store it in the run folder, and make batch scripts use it.

The driver stores a snapshot before it submits jobs, and the SLURM back end adds ``code_lines`` to every batch
script. The archives are written before ``current.json`` names them, so a snapshot is either complete or
absent. Old snapshots are kept, since a queued task may still need one.
"""

import contextlib
import hashlib
import logging
import os
import shlex
import stat
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import tokenmill
from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.base.installer import upgrade_hint
from tokenmill.errors import StorageError, VersionError
from tokenmill.executors.frozen import loader
from tokenmill.executors.frozen.archives import (
    SourceFile,
    allowed_mode,
    allowed_mode_by_folders,
    archive_name,
    is_private,
    pack,
    read_source,
    tokenmill_files,
    zip_of,
)
from tokenmill.executors.frozen.job_code import CodeFinder, JobCode
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.packages import PACKAGES, installed_versions
from tokenmill.executors.sites.expansion import predict_variables
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.jobs.job import Job
from tokenmill.storage.sharing import is_shared_with_team, make_folders

_FORMAT = 1
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class FrozenCode:
    """The record of a run's current snapshot, stored in ``code/current.json``."""

    snapshot: str
    """Name of the archive that scripts put on ``PYTHONPATH``."""
    tokenmill: str
    """Name of tokenmill's archive."""
    files: Mapping[str, tuple[int, int, str]]
    """For each original path: its size in bytes, its mtime in nanoseconds, and its digest."""
    jobs: Mapping[str, Mapping[str, str]]
    """For each job name, the digests of the user's modules that the job imports."""
    format: int = _FORMAT

    def changed_files(self) -> dict[str, str]:
        """Return the current digest of each original file that differs from its frozen copy.

        The digest of a deleted file is empty. A file is read only if its size or mtime has changed.
        """
        changed = {}
        for path, (size, modified_ns, digest) in self.files.items():
            try:
                status = os.stat(path)
                is_untouched = (status.st_size, status.st_mtime_ns) == (size, modified_ns)
                current_digest = digest if is_untouched else read_source(path).digest
            except (FileNotFoundError, NotADirectoryError):
                current_digest = ""
            except OSError:  # an unreadable checkout of a colleague, or an outage, does not count as a change
                continue
            if current_digest != digest:
                changed[path] = current_digest
        return changed


class Snapshot:
    """The current code of some jobs, held in memory until ``store`` writes it to a run folder.

    Args:
        jobs: the jobs whose code is frozen.
        site: the site, whose ``PYTHONPATH`` precedes that of this process.
        run_url: the jobs' run, whose history shows which files a script writes.

    Attributes:
        record: the description of the snapshot, for ``code/current.json``.
        skipped: the reason why a package is not frozen, by the package's name.
        notes: warnings for the user about project files that are left out.
    """

    def __init__(self, jobs: Sequence[Job], site: Site, run_url: str = "") -> None:
        # 1. Collect the modules that the jobs import by name, and the project files of script jobs.
        modules = UserModules(site_folders(site))
        user_files = modules.files(jobs)
        places = {
            name: place for name, place in sorted(modules.places.items()) if name not in modules.skipped
        }
        finder = CodeFinder(modules, run_url)
        code_by_job = {job.name: finder.find_code(job, jobs) for job in jobs}
        project_files, withheld = _collect_project_files(code_by_job.values(), user_files.keys(), run_url)
        user_files |= project_files
        self.skipped = modules.skipped
        self.notes = [note for job_code in code_by_job.values() for note in job_code.notes]
        if withheld:
            self.notes.append(
                "these files are not frozen, because your colleagues can read the run folder but not the "
                f"files' folder: {describe_changes(withheld)}. To freeze them, move the project to a folder "
                "of the team, or use a run folder of your own"
            )

        # 2. Lay out the two large archives, of tokenmill and of the user's files, by their member names.
        self._tokenmill_files = tokenmill_files()
        self._user_files = {path.removeprefix("/"): file for path, file in user_files.items()}
        tokenmill_archive = archive_name("tokenmill", self._tokenmill_files)
        modules_archive = archive_name("modules", self._user_files)

        # 3. Build the small snapshot archive: the loader, followed by a call that names those two archives.
        # The copy under modules/ is for containers, which have their own tokenmill.
        loader_source = self._tokenmill_files["tokenmill/executors/frozen/loader.py"].data
        arguments = (modules_archive, places, sorted(project_files))
        start_with_tokenmill = f"\n_start(__file__, {tokenmill_archive!r}, *{arguments!a})\n"
        start_without_tokenmill = f"\n_start(__file__, '', *{arguments!a})\n"
        self._members = {
            "sitecustomize.py": loader_source + start_with_tokenmill.encode(),
            "modules/sitecustomize.py": loader_source + start_without_tokenmill.encode(),
            PACKAGES: _dump_versions(site),
        }

        # 4. Record the files to watch for changes. Data files are not among them: they are read in place.
        user_sources = [file for path, file in user_files.items() if path.endswith(".py")]
        digest = hashlib.sha256(b"".join(self._members.values())).hexdigest()[:16]
        self.record = FrozenCode(
            snapshot=f"snapshot-{digest}.zip",
            tokenmill=tokenmill_archive,
            files={
                file.path: (file.status.st_size, file.status.st_mtime_ns, file.digest)
                for file in (*user_sources, *self._tokenmill_files.values())
            },
            jobs={name: job_code.digests for name, job_code in code_by_job.items()},
        )

    def store(self, run_url: str) -> None:
        """Write the snapshot's missing archives to the run folder, and make new launches use it."""
        folder = storage.join(run_url, "code")
        url = storage.join(folder, self.record.snapshot)
        if not _is_archive(url):
            storage.write_atomic(url, zip_of(self._members))
        snapshot_file = storage.local_path(url)
        with contextlib.suppress(PermissionError):  # a colleague has written it
            snapshot_file.touch()  # the loader reads this mtime as the moment at which the code was frozen

        tokenmill_archive = self.record.tokenmill
        _store_frozen(
            snapshot_file,
            tokenmill_archive,
            lambda: _pack_once(tokenmill_archive, self._tokenmill_files),
            self._private_configs(),
        )
        if self._user_files:
            name = archive_name("modules", self._user_files)
            _store_frozen(snapshot_file, name, lambda: pack(self._user_files), self._user_files.values())
        storage.write_atomic(current_url(run_url), storage.dump_json(asdict(self.record)))

    def _private_configs(self) -> list[SourceFile]:
        """Return the private files that a user keeps among the configs of a checkout."""
        files = self._tokenmill_files
        if is_private(files["tokenmill/__init__.py"].status):  # installed with a private umask
            return []
        configs = [file for name, file in files.items() if name.startswith("tokenmill/configs/")]
        return [file for file in configs if is_private(file.status)]


def _collect_project_files(
    job_codes: Collection[JobCode], imported: Collection[str], run_url: str
) -> tuple[dict[str, SourceFile], list[str]]:
    """Return the project files to freeze, by path, and the paths of those that are withheld.

    In a run that a team shares, files from private folders are withheld, unless a job is known to import
    them. ``imported`` has the paths of the modules that the jobs import by name.
    """
    files = {path: file for job_code in job_codes for path, file in job_code.project_files.items()}
    needed = set(imported).union(*(job_code.needed for job_code in job_codes))
    withheld = _list_hidden_from_team(files.keys() - needed, run_url)
    for path in withheld:
        del files[path]
    # Python may reach a file with or without the symbolic links through which it was found.
    files |= {os.path.realpath(path): file for path, file in files.items()}
    return files, withheld


def _list_hidden_from_team(paths: Collection[str], run_url: str) -> list[str]:
    """Return the files that a private folder hides from the team, if the run is shared with a team."""
    if not run_url or not storage.is_local(run_url):
        return []
    run_dir = str(storage.local_path(run_url))
    if not is_shared_with_team(run_dir):
        return []
    return sorted(path for path in paths if allowed_mode_by_folders([path], run_dir) == 0o600)


def store_archive(path: Path, usual: Path, build: Callable[[], bytes], files: Collection[SourceFile]) -> bool:
    """Store an archive at ``path``, readable by no more users than the original ``files`` are.

    The permissions of the folders above the files count too. But the team of a shared run can read the
    archive regardless of those folders, since it needs the code to resume the run.

    Args:
        path: the archive's path, in a subfolder of the run.
        usual: an ordinary file of the run, whose permissions the archive gets unless ``files`` restrict them.
        build: returns the archive's content. It is called only if the archive is missing or damaged.
        files: the files whose permissions restrict those of the archive.

    Returns:
        Whether the archive has fewer permissions than ``usual``.
    """
    usual_mode = usual.stat().st_mode & 0o666
    make_folders(str(path.parent))
    folders_mode = allowed_mode_by_folders([file.path for file in files], str(path.parent))
    run_dir = path.parent.parent
    if is_shared_with_team(str(run_dir)):
        folders_mode |= stat.S_IRGRP
    mode = usual_mode & allowed_mode(files) & folders_mode
    if not _is_archive(str(path)):
        if mode == usual_mode:
            storage.write_atomic(str(path), build())
        else:
            write_private(path, build())
    status = path.stat()
    if status.st_uid == os.getuid() and status.st_mode & 0o666 != mode:  # also after a chmod of a source
        path.chmod(mode)
    return mode != usual_mode


def _store_frozen(
    snapshot_file: Path, name: str, build: Callable[[], bytes], files: Collection[SourceFile]
) -> None:
    """Store the archive ``name`` next to the snapshot's file, and warn if private files restrict it."""
    is_restricted = store_archive(snapshot_file.with_name(name), snapshot_file, build, files)
    private = sorted(file.path for file in files if is_private(file.status))
    if private and is_restricted:
        _log.warning(
            "only you can read %s and its frozen copy, so no colleague can resume this run. "
            "If it contains no secret: chmod g+r %s",
            private[0],
            shlex.join(private),
        )


def write_private(path: Path, data: bytes) -> None:
    """Replace a file by one that no other user can open at any moment."""
    make_folders(str(path.parent))
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".") as folder:
        partial = os.path.join(folder, path.name)
        storage.write_atomic(partial, data)
        os.chmod(partial, 0o600)
        os.replace(partial, path)


def _dump_versions(site: Site) -> bytes:
    """Return the JSON of the package versions for each role: submitter, driver and task.

    The value is null for a role that runs in another Python or in a container.
    """
    versions = installed_versions()
    by_role = {
        "submitter": versions,
        "driver": None if site.for_controller().python else versions,
        "task": None if any(other.python or other.container for other in site.job_sites()) else versions,
    }
    return storage.dump_json(by_role, indent=1)


def _is_archive(url: str) -> bool:
    """Return whether a zip archive exists and is undamaged."""
    try:
        with zipfile.ZipFile(storage.local_path(url)) as archive:
            return archive.testzip() is None
    except (OSError, zipfile.BadZipFile, zlib.error):
        return False


def _pack_once(name: str, files: Mapping[str, SourceFile]) -> bytes:
    """Pack tokenmill, and cache the archive on this machine for the next run, since compression is slow."""
    try:
        cached_archive = Path(loader.local_folder(tempfile.gettempdir()), name)
    except OSError:
        return pack(files)
    with contextlib.suppress(OSError):
        return cached_archive.read_bytes()
    data = pack(files)
    with contextlib.suppress(StorageError):
        storage.write_atomic(str(cached_archive), data)
    return data


def site_folders(site: Site) -> list[str]:
    """Return the folders of the ``PYTHONPATH`` that a site gives its jobs."""
    inherited = variable("PYTHONPATH") if "PYTHONPATH" in site.environment else ""
    python_path = predict_variables(site.variables).get("PYTHONPATH", inherited)
    return [folder for folder in python_path.split(":") if folder]


def can_freeze(run_url: str) -> bool:
    """Whether a run's folder can be named in ``PYTHONPATH``, which has no escape for its separator."""
    return storage.is_local(run_url) and ":" not in str(storage.local_path(run_url))


def estimate_snapshot_bytes(run_url: str) -> int:
    """Return the bytes that a first snapshot adds to a run, or 0 if it has one or cannot have one."""
    if not can_freeze(run_url) or storage.exists(current_url(run_url)):
        return 0
    # Packing takes seconds, and the bytecode adds about as much as the compression saves.
    return sum(len(file.data) for file in tokenmill_files().values())


def current_url(run_url: str) -> str:
    """URL of the record of the snapshot that new launches use."""
    return storage.join(run_url, "code", "current.json")


def snapshot_path(run_url: str, frozen: FrozenCode | None) -> str:
    """Return the absolute path of a run's snapshot, or "" if the run has none or cannot use it."""
    if frozen is None:
        return ""
    run_url = storage.absolute(run_url)
    if not can_freeze(run_url):
        return ""
    return str(storage.local_path(storage.join(run_url, "code", frozen.snapshot)))


def read_frozen(run_url: str) -> FrozenCode | None:
    """Return the record of a run's snapshot; None for a run without one.

    Raises:
        VersionError: a later release has written it.
    """
    url = current_url(run_url)
    if not run_url or not storage.is_local(url) or not storage.exists(url):
        return None
    record = storage.read_json(url)
    if record["format"] > _FORMAT:
        raise VersionError(
            "the code of this run was frozen by a newer version of tokenmill",
            where=url,
            expected=f"format {_FORMAT}",
            got=f"format {record['format']}",
            fix=upgrade_hint(),
        )
    return FrozenCode(**record)


def has_other_release(run_url: str) -> bool:
    """Return whether a run's snapshot holds another release of tokenmill than the one that is running."""
    frozen = read_frozen(run_url)
    if frozen is None:
        return False
    path = storage.local_path(storage.join(run_url, "code", frozen.tokenmill))
    try:
        with zipfile.ZipFile(path) as archive:
            source = archive.read("tokenmill/__init__.py")
    except (OSError, KeyError, zipfile.BadZipFile, zlib.error):  # a task that needs the archive reports it
        return False
    return f'__version__ = "{tokenmill.__version__}"'.encode() not in source


def code_lines(snapshot: str) -> list[str]:
    """Return the shell lines that make every Python process import from a snapshot.

    They belong after the site's setup lines in a batch script.
    """
    if not snapshot:
        return []
    message = "tokenmill: this node cannot read the frozen code; if it is deleted, resume with --update-code"
    return [
        f"snapshot={shlex.quote(snapshot)}",
        # Python would silently skip a missing entry of its path.
        f'test -r "$snapshot" || {{ echo "{message}: $snapshot" >&2; exit 1; }}',
        'export PYTHONPATH="$snapshot${PYTHONPATH:+:$PYTHONPATH}"',
    ]
