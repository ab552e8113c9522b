"""The code of a script job: the files to freeze, and the changes since the job last ran.

    the scripts that the command names, and their imports ─┐
    the Python files of the project (``project``) ─────────┴─▶ frozen, and compared
    the configs and shell scripts that the command names ────▶ read in place, and compared

The files that the script writes are neither frozen nor compared. No record says which process has written a
file, so the rule is: a file that appeared while the script ran is its output. Such a file stays out of the
job's next record, and therefore counts as an output each time that the script writes it again. Users also
edit while their jobs run, so a recorded file that has changed counts as edited, with two exceptions: a copy
of another recorded file, and a named file that may be an output.
"""

import contextlib
import functools
import itertools
import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.executors.frozen.archives import SourceFile, is_private, read_source
from tokenmill.executors.frozen.modules import UserModules, list_code_names
from tokenmill.executors.frozen.project import MAX_DATA_ENTRIES, ProjectSearch
from tokenmill.executors.frozen.script_history import Period, read_history
from tokenmill.executors.frozen.scripts import find_main_modules, find_named_files, list_words
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.jobs.job import Job

__all__: list[str] = []

_SEARCH_KEY = "."
"""Key among a job's digests that says how much of the project they cover. Releases up to 0.7 have none."""
_WHOLE = "whole project"
_PART = "part of the project"
_IMPORT = re.compile(rb"^[ \t]*(?:from|import)[ \t]+([A-Za-z_][\w.]*)(?:[ \t]+import[ \t(]+(\w+))?", re.M)
"""The start of an import statement. To parse every file of a large project would take many seconds."""
_DOTTED_NAME = re.compile(r"(?<![\w./-])[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)+")
_MAX_DOTTED_NAMES = 2000
"""Each name costs a search of the module path, and a named file may be data with any number of them."""


@dataclass(frozen=True, kw_only=True)
class JobCode:
    """Today's code of a job."""

    digests: Mapping[str, str]
    """The digests that the job records. A script's are listed by their paths from its working folder."""
    files: Mapping[str, SourceFile] = field(default_factory=dict)
    """The Python files of its project, by their absolute paths."""
    notes: Sequence[str] = ()
    """Sentences for the user on the files that are left out."""


class ScriptCode:
    """Finds today's code of a script job, and compares it with the code that the job last ran.

    Args:
        job: a job with the role ``script``.
        run_url: its run, whose history shows what the script writes; empty if there is none.
        modules: finds the modules that are not installed.

    Attributes:
        code: the result, without the files that the script writes.
    """

    def __init__(self, job: Job, run_url: str, modules: UserModules) -> None:
        command = job.config["command"]
        self._working_dir = os.path.realpath(job.config["working_dir"])
        self._history = read_history(run_url, job.name)
        recorded = dict(self._history.recorded)
        self._coverage = recorded.pop(_SEARCH_KEY, "")
        # Earlier releases did not resolve the symbolic links in the working folder's path.
        base = self._working_dir if self._coverage else job.config["working_dir"]
        self._recorded = {os.path.normpath(os.path.join(base, name)): recorded[name] for name in recorded}
        self._code_folders = {os.path.dirname(path) for path in self._recorded if path.endswith(".py")}
        self._imported = modules.script_files(job, with_siblings=False)
        mains = find_main_modules(command, self._working_dir)
        self._scripts = [os.path.join(folder, name) for folder, name in mains if name.endswith(".py")]
        self._named = find_named_files(command, self._working_dir)
        configs = _read_files(self._named)

        texts = [*list_words(command, self._working_dir), *(_decode(file) for file in configs.values())]
        self._takes_private = self._is_all_private()
        search = ProjectSearch(takes_private=self._takes_private, run_folder=_find_run_folder(run_url))
        roots = [self._working_dir, *(folder for folder, _ in mains)]
        roots += dict.fromkeys(map(_find_top_folder, self._imported))
        names = _list_dotted_names(texts)
        sources = _search_project(search, roots, names, modules) | self._imported

        self._found = sources | configs
        self._outputs = {path for path, file in self._found.items() if self._is_output(file)}
        kept = {path: file for path, file in self._found.items() if path not in self._outputs}
        digests = {self._name(path): self._compute_digest(file) for path, file in kept.items()}
        self.code = JobCode(
            digests=digests | {_SEARCH_KEY: _PART if search.left_out else _WHOLE},
            files={path: file for path, file in kept.items() if path in sources},
            notes=[*_describe_left_out(search), *self._describe_doubtful_outputs()],
        )

    def list_changes(self) -> list[str]:
        """Return the files that were edited, added or deleted since the job last ran."""
        changes = [path for path in self._edited if path not in self._outputs]
        if self._coverage:  # an earlier release's record shows only which files it has compared
            changes += [path for path in self._recorded if self._is_deleted(path)]
            changes += [path for path in self._found if self._is_added(path)]
        return sorted(map(self._name, changes))

    def _name(self, path: str) -> str:
        return os.path.relpath(path, self._working_dir)

    def _is_all_private(self) -> bool:
        """Return whether the project's main files are private too, so that privacy marks no secret."""
        scripts = [self._imported[path].status for path in self._scripts if path in self._imported]
        if scripts:
            return all(map(is_private, scripts))
        return _has_only_private_code(self._working_dir)

    def _compute_digest(self, file: SourceFile) -> str:
        """Return a file's digest. Others can read it, and could guess a password from a private config's."""
        is_secret = is_private(file.status) and not self._takes_private and not file.path.endswith(".py")
        return f"{file.status.st_size} {file.status.st_mtime_ns}" if is_secret else file.digest

    @functools.cached_property
    def _edited(self) -> list[str]:
        """The recorded files that have another content now, also those that the search has not reached."""
        files = _read_files(path for path in self._recorded if path not in self._found) | self._found
        return [
            path
            for path, digest in self._recorded.items()
            if path in files and digest not in (files[path].digest, self._compute_digest(files[path]))
        ]

    def _is_deleted(self, path: str) -> bool:
        """A folder that is gone with all its files is not counted, since it may have held old outputs."""
        if not path.endswith(".py") or os.path.lexists(path):
            return False
        return os.path.dirname(path) in self._remaining_folders

    @functools.cached_property
    def _remaining_folders(self) -> set[str]:
        return {os.path.dirname(path) for path in self._found if path in self._recorded}

    def _is_added(self, path: str) -> bool:
        if path in self._recorded or path in self._outputs:
            return False
        if path in self._named:
            return not self._named[path].is_named_as_output
        if path in self._imported:
            return True
        # A new folder that is no package may hold the outputs of another command.
        return self._coverage == _WHOLE and self._is_beside_code(path)

    def _is_beside_code(self, path: str) -> bool:
        """Return whether a file, or the package that holds it, is in a folder with recorded Python files."""
        folder = os.path.dirname(path)
        while folder not in self._code_folders:
            if folder == "/" or not os.path.isfile(os.path.join(folder, "__init__.py")):
                return False
            folder = os.path.dirname(folder)
        return True

    def _is_output(self, file: SourceFile) -> bool:
        """Return whether the script has written a file; the module's docstring has the rule."""
        if file.path in self._recorded:
            return self._is_overwritten(file)
        if not self._recorded or not _is_written_in(self._history.periods, file):
            return False
        if file.path in self._named:
            return True
        if file.path in self._imported:  # a user who adds a module also edits the file that imports it
            return not any(path.endswith(".py") for path in self._edited)
        if self._is_beside_code(file.path):
            # A module that the last attempts have not written again is safe to freeze.
            return self._coverage == _WHOLE and _is_written_in(self._history.last_periods, file)
        return True

    def _is_overwritten(self, file: SourceFile) -> bool:
        """Return whether a recorded file is an output that existed before the script first ran."""
        if self._recorded[file.path] in (file.digest, self._compute_digest(file)):
            return False
        has_changed_in_job = _is_written_in(self._history.last_periods, file)
        if file.path in self._named:
            return has_changed_in_job and self._named[file.path].may_be_output
        is_imported = file.path in self._imported and file.path not in self._scripts[1:]
        if is_imported or not file.data:
            return False
        for original in self._paths_by_digest.get(file.digest, ()):
            has_same_name = os.path.basename(original) == os.path.basename(file.path)
            is_deeper = file.path.count("/") > original.count("/")
            # One sign alone also fits a user who copies one variant of a model over another.
            if [has_same_name, is_deeper, has_changed_in_job].count(True) >= 2:
                return True
        return False

    @functools.cached_property
    def _paths_by_digest(self) -> dict[str, list[str]]:
        paths: dict[str, list[str]] = {}
        for path, digest in self._recorded.items():
            paths.setdefault(digest, []).append(path)
        return paths

    def _describe_doubtful_outputs(self) -> list[str]:
        """Name the outputs that the user might have written instead, while the job ran."""
        doubtful = sorted(self._name(path) for path in self._outputs if self._may_be_users(path))
        if not doubtful:
            return []
        return [
            "these files were written while the command ran, so they count as its outputs and not as its "
            f"code: {describe_changes(doubtful)}. If you wrote one yourself: touch {shlex.quote(doubtful[0])}"
        ]

    def _may_be_users(self, path: str) -> bool:
        if not _is_written_in(self._history.periods, self._found[path]):
            return False
        if path in self._named:
            return path in self._recorded and not self._named[path].is_named_as_output
        return path not in self._recorded and self._is_beside_code(path)


def find_job_code(job: Job, jobs: Sequence[Job], run_url: str, modules: UserModules) -> JobCode:
    """Return today's code of any job. Only scripts and the calls of a submitit program have a project.

    Args:
        job: one of ``jobs``.
        jobs: the jobs whose models it may load.
        run_url: their run; empty if there is none.
        modules: finds the modules that are not installed.
    """
    if job.kind.role == "script":
        return ScriptCode(job, run_url, modules).code
    digests = modules.digests(job, jobs)
    folders = job.config.get("project_folders") if job.kind.is_built_in else None
    if not folders:
        return JobCode(digests=digests)
    search = ProjectSearch(takes_private=_has_only_private_code(folders[0]))
    files = _search_project(search, folders, list_code_names(job), modules)
    return JobCode(digests=digests, files=files, notes=_describe_left_out(search))


def _describe_left_out(search: ProjectSearch) -> list[str]:
    """Return a note on the folders that a search has not covered; none if it has covered all."""
    if not search.left_out:
        return []
    first, reason = next(iter(search.left_out.items()))
    others = f" and {len(search.left_out) - 1:,} more folders" if len(search.left_out) > 1 else ""
    return [
        f"some Python files in {first}{others} may be left out, since {reason}. Unless an import statement "
        "leads to such a file, it is not frozen, and an edit of it does not count as a change. To cover all, "
        "keep the code in a folder of its own, without data, and install large libraries without --editable"
    ]


def _search_project(
    search: ProjectSearch, roots: Sequence[str], names: Iterable[str], modules: UserModules
) -> dict[str, SourceFile]:
    """Read the files below some folders, and those of the user's other packages that they lead to."""
    files: dict[str, SourceFile] = {}
    unresolved = set(names)
    while roots or unresolved:
        search.add([*roots, *modules.locate_folders(sorted(unresolved))])
        new = _read_files(path for path in search.files if path not in files)
        files |= new
        roots = []
        unresolved = {name for file in new.values() for name in _list_imports(file)}
    return files


def _find_top_folder(path: str) -> str:
    """Return the folder of a module's top-level package, or the folder that holds a top-level module."""
    folder = os.path.dirname(path)
    while folder != "/" and os.path.isfile(os.path.join(os.path.dirname(folder), "__init__.py")):
        folder = os.path.dirname(folder)
    return folder


def _list_imports(file: SourceFile) -> list[str]:
    return [b".".join(filter(None, parts)).decode() for parts in _IMPORT.findall(file.data)]


def _list_dotted_names(texts: Iterable[str]) -> list[str]:
    names = dict.fromkeys(name for text in texts for name in _DOTTED_NAME.findall(text))
    return list(names)[:_MAX_DOTTED_NAMES]


def _decode(file: SourceFile) -> str:
    return file.data.decode(errors="replace")


def _read_files(paths: Iterable[str]) -> dict[str, SourceFile]:
    """Read files, and leave out those that are gone or unreadable, since the job cannot read them either."""
    files = {}
    for path in paths:
        with contextlib.suppress(OSError):
            files[path] = read_source(path)
    return files


def _is_written_in(periods: Iterable[Period], file: SourceFile) -> bool:
    return any(period.has_written(file.status) for period in periods)


def _has_only_private_code(folder: str) -> bool:
    """Return whether the Python files in a folder are all private; without any, whether the folder is."""
    try:
        with os.scandir(folder) as entries:
            first_entries = list(itertools.islice(entries, MAX_DATA_ENTRIES))
        statuses = [entry.stat() for entry in first_entries if entry.name.endswith(".py") and entry.is_file()]
        return all(map(is_private, statuses or [os.stat(folder)]))
    except OSError:  # an earlier job may have yet to make the folder
        return False


def _find_run_folder(run_url: str) -> str:
    return os.path.realpath(storage.local_path(run_url)) if run_url and storage.is_local(run_url) else ""
