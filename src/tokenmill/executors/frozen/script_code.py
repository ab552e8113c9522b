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

import functools
import itertools
import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence

from tokenmill.executors.frozen.archives import SourceFile, is_private
from tokenmill.executors.frozen.project import Project, ProjectReader, has_only_private_code, read_files
from tokenmill.executors.frozen.script_history import Period, ScriptHistory
from tokenmill.executors.frozen.scripts import (
    find_main_modules,
    find_named_files,
    list_words,
    read_shell_scripts,
)
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.jobs.job import Job

__all__: list[str] = []

_PROJECT_KEY = "."
"""Key among a job's digests which says that they cover its project. Releases up to 0.7 do not write it."""
_DOTTED_NAME = re.compile(r"(?<![\w./-])[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)+")
_MAX_DOTTED_NAMES = 2000
"""Each name costs a search of the module path, and a named file may be data with any number of them."""


class ScriptCode:
    """Today's code of a script job, compared with the code that the job last ran.

    Args:
        job: a job with the role ``script``.
        history: its earlier executions.
        projects: reads its project.

    Attributes:
        files: the Python files to freeze, by their absolute paths.
        digests: the digests of these files and of the named configs, by their paths from the working folder.
        notes: sentences for the user on the files that are left out.
        has_project_record: whether the job last recorded its whole project, which earlier releases did not.
    """

    def __init__(self, job: Job, history: ScriptHistory, projects: ProjectReader) -> None:
        command = job.config["command"]
        self._working_dir = os.path.realpath(job.config["working_dir"])

        # What the job last ran with. Earlier releases did not resolve the links in the working folder's path.
        self._history = history
        self.has_project_record = _PROJECT_KEY in history.recorded
        base = self._working_dir if self.has_project_record else job.config["working_dir"]
        self._recorded = {
            os.path.normpath(os.path.join(base, name)): digest
            for name, digest in history.recorded.items()
            if name != _PROJECT_KEY
        }
        self._code_folders = {os.path.dirname(path) for path in self._recorded if path.endswith(".py")}

        # What is there today. The imports are followed first, so that they count whatever the limits are.
        mains = find_main_modules(command, self._working_dir)
        self._scripts = [os.path.join(folder, name) for folder, name in mains if name.endswith(".py")]
        self._imported = projects.modules.script_files(job, with_siblings=False)
        self._named = find_named_files(command, self._working_dir)
        self._takes_private = self._is_all_private()
        configs = read_files(self._named)
        project = self._read_project(projects, command, configs)
        self._found = {**project.files, **self._imported, **configs}

        self._outputs = {path for path, file in self._found.items() if self._is_output(file)}
        kept = {path: file for path, file in self._found.items() if path not in self._outputs}
        self.files = {path: file for path, file in kept.items() if path.endswith(".py")}
        self.digests = {self._name(path): self._compute_digest(file) for path, file in kept.items()}
        self.digests[_PROJECT_KEY] = "project"
        self.notes = [*project.notes, *self._describe_doubtful_outputs()]

    def list_changes(self) -> list[str]:
        """Return the files that were edited, added or deleted since the job last ran."""
        changes = [path for path in self._edited if path not in self._outputs]
        if self.has_project_record:
            changes += [path for path in self._recorded if self._is_deleted(path)]
            changes += [path for path in self._found if self._is_added(path)]
        return sorted(map(self._name, changes))

    def _read_project(
        self, projects: ProjectReader, command: Sequence[str], configs: Mapping[str, SourceFile]
    ) -> Project:
        """Read the working folder, the folders of the scripts, and the packages that any name leads to."""
        folders = [self._working_dir, *map(os.path.dirname, self._scripts)]
        folders += map(_find_top_folder, self._imported)
        texts = list_words(command, self._working_dir)
        texts += [file.data.decode(errors="replace") for file in configs.values()]
        return projects.read(folders, _list_dotted_names(texts), takes_private=self._takes_private)

    def _name(self, path: str) -> str:
        return os.path.relpath(path, self._working_dir)

    def _is_all_private(self) -> bool:
        """Return whether the project's main files are private too, so that privacy marks no secret."""
        scripts = [self._imported[path].status for path in self._scripts if path in self._imported]
        if scripts:
            return all(map(is_private, scripts))
        return has_only_private_code(self._working_dir)

    def _compute_digest(self, file: SourceFile) -> str:
        """Return a file's digest. Others can read it, and could guess a password from a private config's."""
        is_secret = is_private(file.status) and not self._takes_private and not file.path.endswith(".py")
        return f"{file.status.st_size} {file.status.st_mtime_ns}" if is_secret else file.digest

    @functools.cached_property
    def _edited(self) -> list[str]:
        """The recorded files that have another content now, also those that the search has not reached."""
        files = read_files(path for path in self._recorded if path not in self._found) | self._found
        return [
            path
            for path, digest in self._recorded.items()
            if path in files and digest not in (files[path].digest, self._compute_digest(files[path]))
        ]

    def _is_deleted(self, path: str) -> bool:
        """A copy is not counted, and neither is a folder that is gone, since they may be old outputs."""
        if not path.endswith(".py") or os.path.lexists(path):
            return False
        is_copy = len(self._paths_by_digest[self._recorded[path]]) > 1
        return not is_copy and os.path.dirname(path) in self._remaining_folders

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
        file = self._found[path]
        if file.status.st_ctime < self._history.recorded_at:  # a limit has kept it from the record
            return False
        # A copy, or a file in a new folder, may be the output of another run.
        is_copy = bool(file.data) and file.digest in self._paths_by_digest
        return not is_copy and self._is_beside_code(path)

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
        if file.path in self._named or file.path in self._scripts:
            return not self._is_newly_named(file.path)
        if file.path in self._imported:
            return self._is_generated(file.path)
        if self._is_beside_code(file.path):
            # A module that the last attempts have not written again is safe to freeze.
            return self.has_project_record and _is_written_in(self._history.last_periods, file)
        return True

    def _is_newly_named(self, path: str) -> bool:
        """Return whether the user may have put a file into the command since the job last ran."""
        if path in self._named and self._named[path].is_named_as_output:
            return False
        if path not in self._earlier_named:
            return True
        # The earlier text of a shell script is not stored, so an edit may have added any name.
        shell_scripts = read_shell_scripts(self._history.command, self._working_dir)
        if not any(os.path.normpath(script) in self._edited for script in shell_scripts):
            return False
        return not self._named[path].may_be_output if path in self._named else self._is_beside_code(path)

    @functools.cached_property
    def _earlier_named(self) -> set[str]:
        command = self._history.command
        scripts = itertools.starmap(os.path.join, find_main_modules(command, self._working_dir))
        return {*scripts, *find_named_files(command, self._working_dir)}

    def _is_generated(self, path: str) -> bool:
        """Return whether the script, and not the user, has added a module that an import statement names."""
        # A user who adds a module also edits the file that imports it, or starts another script.
        has_edits = any(edited.endswith(".py") for edited in self._edited)
        has_user_edited = has_edits or not self._earlier_named.issuperset(self._scripts)
        # A script that writes a module has the file's name in a string.
        quoted = re.compile(rb"[\"'/]" + re.escape(os.fsencode(os.path.basename(path))) + rb"[\"']")
        return not has_user_edited or any(quoted.search(file.data) for file in self._imported.values())

    def _is_overwritten(self, file: SourceFile) -> bool:
        """Return whether a recorded file is an output that existed before the script first ran."""
        if self._recorded[file.path] in (file.digest, self._compute_digest(file)):
            return False
        has_changed_in_job = _is_written_in(self._history.last_periods, file)
        if file.path in self._named:
            return has_changed_in_job and self._named[file.path].may_be_output
        if self._is_module(file.path) or not file.data:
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
        return path not in self._recorded and (self._is_beside_code(path) or self._is_module(path))

    def _is_module(self, path: str) -> bool:
        """Return whether an import statement leads to a file. The first script counts as a module too."""
        return path in self._imported and path not in self._scripts[1:]


def _find_top_folder(path: str) -> str:
    """Return the folder of a module's top-level package, or the folder that holds a top-level module."""
    folder = os.path.dirname(path)
    while folder != "/" and os.path.isfile(os.path.join(os.path.dirname(folder), "__init__.py")):
        folder = os.path.dirname(folder)
    return folder


def _list_dotted_names(texts: Iterable[str]) -> list[str]:
    names = dict.fromkeys(name for text in texts for name in _DOTTED_NAME.findall(text))
    return list(names)[:_MAX_DOTTED_NAMES]


def _is_written_in(periods: Iterable[Period], file: SourceFile) -> bool:
    return any(period.has_written(file.status) for period in periods)
