"""Decide which files of a script job to freeze, and which have changed since the job last ran.

``job_code`` builds a ``ScriptCode`` for each job that runs a user's command. Four kinds of files are
involved:

    the scripts, and what their imports and dotted names lead to ─┐
    the Python files of the project (``project``) ────────────────┴─▶ frozen, and compared
    the configs and shell scripts that the command names ─────────┐
    the other configs of the project (``project_configs``) ───────┴─▶ read in place, and compared

The job records a digest of each file. Nothing shows whether the user or the script has written a file, so
each difference from that record is classified by heuristics:

- An *output* appeared while the script ran. It is neither frozen nor recorded, and therefore counts as an
  output each time that the script writes it again.
- A *change* makes a finished command run again. It is an edit of a recorded file, or a new module that an
  import or a dotted name leads to.
- A *doubtful* file may be an input or an output. A finished command is refused until the user decides.
- Any other difference is *uncertain*, such as a recorded file that the script seems to rewrite. Running
  again could overwrite results, so the user only gets a note. The file is still frozen and recorded.
"""

import functools
import itertools
import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence

from tokenmill.executors.frozen import project_configs
from tokenmill.executors.frozen.archives import SourceFile, is_private
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.project import ProjectReader, has_only_private_code, read_files
from tokenmill.executors.frozen.project_search import list_newer_files
from tokenmill.executors.frozen.script_history import Period, ScriptHistory
from tokenmill.executors.frozen.scripts import (
    CONFIG_SUFFIXES,
    find_main_modules,
    find_named_files,
    list_words,
    read_shell_scripts,
)
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.jobs.job import Job

_PROJECT_KEY = "."
"""Key in a job's digests that marks them as covering its whole project. Otherwise they cover only code."""
_DOTTED_NAME = re.compile(r"(?<![\w./-])[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)+")
_MAX_DOTTED_NAMES = 2000
"""Limit on the dotted names to resolve. Each costs a path search, and a data file may have very many."""


class ScriptCode:
    """The current code of a script job, compared with the code that the job last ran.

    Args:
        job: a job with the role ``script``.
        history: the job's earlier executions.
        projects: reads the job's project.

    Attributes:
        files: the Python files to freeze, by their absolute paths.
        needed: the paths among ``files`` that an import or a dotted name leads to.
        digests: the digests of ``files`` and of the configs, by path relative to the working directory.
        notes: warnings for the user about files that are left out.
        has_project_record: whether the job last recorded its whole project, and not only its code.
    """

    def __init__(self, job: Job, history: ScriptHistory, projects: ProjectReader) -> None:
        command = tuple(job.config["command"])
        self._command = command
        self._working_dir = os.path.realpath(job.config["working_dir"])

        # 1. Load the job's record. Only a project's record resolves links in the working directory's path.
        self._history = history
        self.has_project_record = _PROJECT_KEY in history.recorded
        base = self._working_dir if self.has_project_record else job.config["working_dir"]
        self._recorded_digests = {
            os.path.normpath(os.path.join(base, name)): digest
            for name, digest in history.recorded.items()
            if name != _PROJECT_KEY
        }
        self._code_folders = {
            os.path.dirname(path) for path in self._recorded_digests if path.endswith(".py")
        }

        # 2. Find the current files. Imports are followed first, so that they are included even if the project
        # search reaches its limits.
        main_modules = find_main_modules(command, self._working_dir)
        self._scripts = [os.path.join(folder, name) for folder, name in main_modules if name.endswith(".py")]
        self._imported_files = projects.modules.script_files(job, with_siblings=False)
        self._named_files = find_named_files(command, self._working_dir)  # configs and shell scripts
        self._takes_private = self._is_all_private()

        # Dotted names in the command and in its configs, such as Hydra's ``_target_``, lead to more modules.
        configs = read_files(self._named_files)
        dotted_names = self._list_dotted_names(command, configs)
        self._imported_by_name = self._follow_names(projects.modules, dotted_names, main_modules)
        self._imported_files |= self._imported_by_name

        # The project is everything below the working directory, the scripts' folders and their packages.
        project_folders = [self._working_dir, *map(os.path.dirname, self._scripts)]
        project_folders += map(_find_top_folder, self._imported_files)
        project = projects.read(project_folders, dotted_names, takes_private=self._takes_private)
        self._left_out = project.left_out
        self._unnamed_configs = self._read_unnamed_configs(project.configs)
        self._current_files = {**project.files, **self._imported_files, **self._unnamed_configs, **configs}

        # 3. Drop the files that the script has written itself.
        self._outputs = {path for path, file in self._current_files.items() if self._is_output(file)}
        kept = {path: file for path, file in self._current_files.items() if path not in self._outputs}
        self.files = {path: file for path, file in kept.items() if path.endswith(".py")}
        self.needed = self.files.keys() & self._imported_files.keys()
        self.digests = {self._relative_path(path): self._compute_digest(file) for path, file in kept.items()}
        self.digests[_PROJECT_KEY] = "project"
        self.notes = [*project.notes, *self._describe_doubtful_outputs()]
        if history.is_finished:
            self._report_uncertain_files()

    def list_changes(self) -> list[str]:
        """Return the files that the user has certainly edited or added since the job last ran."""
        changes = [path for path in self._edited_paths if not self._may_be_rewritten(path)]
        if self.has_project_record:
            changes += [
                path for path in self._added_paths if self._is_module(path) and path not in self._named_files
            ]
        return sorted(map(self._relative_path, changes))

    def list_doubtful_files(self) -> list[str]:
        """Return the changed files of which it is unknown whether the user or a script has written them."""
        doubtful = [*filter(self._is_doubtful, self._edited_paths), *self._list_unsearched_edits()]
        return sorted(set(map(self._relative_path, doubtful + self._list_added_or_deleted_inputs())))

    def _list_added_or_deleted_inputs(self) -> list[str]:
        """Return the new and the deleted files that the script may find by itself, as with a glob."""
        if not self.has_project_record:
            return []
        deleted = [path for path in self._recorded_digests if not os.path.lexists(path)]
        # A file that appeared while the script ran is an output only if the script would not read it.
        appeared = [
            path
            for path in self._outputs.difference(self._recorded_digests)
            if self._has_changed_in_job(path) and not path.endswith(".json")
        ]
        return list(filter(self._may_be_found, [*self._added_paths, *appeared, *deleted]))

    def _may_be_found(self, path: str) -> bool:
        """Return whether the script may look for a file that neither its command nor an import names."""
        code = [file.data for file in self._imported_files.values()]
        name = self._relative_path(path)
        if (
            path in self._named_files
            or path in self._imported_files
            or project_configs.is_written(name, code)
        ):
            return False
        folder = os.path.dirname(path)
        if path.endswith(".py"):
            folder_name = os.fsencode(os.path.basename(folder))
            return folder in self._code_folders and any(
                project_configs.lists_modules(file.data)
                for file in self._imported_files.values()
                if file.path == os.path.join(folder, "__init__.py")
                or (folder != self._working_dir and folder_name in file.data)
            )
        if not self._is_unnamed_config(path):
            return False
        if path not in self._outputs and project_configs.is_only_read(name, code):
            return not project_configs.names_output(name)
        if not self._is_loose_config(path):
            return project_configs.lists_configs(code)
        had_files = folder in map(os.path.dirname, self._recorded_digests)
        return had_files and project_configs.lists_folder_of(name, code)

    def _list_unsearched_edits(self) -> list[str]:
        """Return the files beyond the limits of the project search that are newer than the job's record."""
        if not self.has_project_record:
            return []
        newer = list_newer_files(self._left_out, self._history.recorded_at)
        return [
            path for path in newer if path not in self._current_files and path not in self._recorded_digests
        ]

    def list_uncertain_files(self) -> list[str]:
        """Return the files that differ from the job's record, but are neither outputs nor certain changes."""
        differing = [path for path in self._edited_paths if path not in self._outputs]
        if self.has_project_record:
            deleted = [path for path in self._recorded_digests if not os.path.lexists(path)]
            # Other runs add and delete YAML and JSON files all the time, but not in config folders.
            differing += [path for path in (*self._added_paths, *deleted) if not self._is_loose_config(path)]
        return sorted(set(map(self._relative_path, differing)).difference(self.list_changes()))

    def _report_uncertain_files(self) -> None:
        """Name the uncertain files of a finished job in a note."""
        uncertain = self.list_uncertain_files()
        if not uncertain:
            return
        # A finished job records nothing. Its digests only serve the warning that its code has changed.
        for name in uncertain:
            self.digests.pop(name, None)
        self.notes.append(
            "these files were added, changed or deleted since the command started, but they are named as "
            f"outputs, or its code does not refer to them: {describe_changes(uncertain)}. "
            "If the command needs one of them, add --again to "
            "`submit`, or raise the job's `repetition` in a recipe"
        )

    def _read_unnamed_configs(self, sizes: Mapping[str, int]) -> dict[str, SourceFile]:
        """Read the project's configs that the command does not name, given their sizes by path."""
        paths = {self._relative_path(path): path for path in sizes if path not in self._named_files}
        selected = project_configs.select_configs({name: sizes[path] for name, path in paths.items()})
        files = read_files(paths[name] for name in selected)
        return {path: file for path, file in files.items() if not project_configs.is_recipe(file.data)}

    def _is_doubtful(self, path: str) -> bool:
        if self._is_unnamed_config(path):
            return self._judge_config(path) == "doubtful"
        if path in self._outputs or not self._may_be_rewritten(path):
            return False
        # The file changed while the script ran. Users often edit code and configs during a long job.
        if named := self._named_files.get(path):
            return not named.is_named_as_result(self._working_dir)
        if project_configs.names_output(os.path.dirname(self._relative_path(path))):
            return False
        return not project_configs.is_written(path, (file.data for file in self._imported_files.values()))

    def _is_unnamed_config(self, path: str) -> bool:
        return path.endswith(CONFIG_SUFFIXES) and path not in self._named_files

    def _is_loose_config(self, path: str) -> bool:
        """Return whether a file is an unnamed config outside the project's config folders."""
        is_in_config_folder = project_configs.is_in_config_folder(self._relative_path(path))
        return self._is_unnamed_config(path) and not is_in_config_folder

    def _judge_config(self, path: str) -> project_configs.ConfigChange:
        """Return what the change of a recorded config means, if the command does not name the config."""
        file = self._unnamed_configs.get(path)
        if file is None or path == self._history.site_file:
            return "output"
        code = [source.data for name, source in self._current_files.items() if name.endswith((".py", ".sh"))]
        change = project_configs.judge_change(
            self._relative_path(path),
            [*code, *map(os.fsencode, self._command)],
            [name for name, config in self._unnamed_configs.items() if self._is_output(config)],
            is_next_to_code=os.path.dirname(path) == self._working_dir or self._is_next_to_code(path),
            has_changed_in_job=self._has_changed_in_job(path) or _is_written_in(self._history.periods, file),
        )
        has_checksum = self._compute_digest(file) == file.digest  # without one, it may only have been touched
        return "doubtful" if change == "edit" and not has_checksum else change

    def _list_dotted_names(self, command: Sequence[str], configs: Mapping[str, SourceFile]) -> list[str]:
        """Return the dotted names in the command and its configs, except file names like ``eval.yaml``."""
        texts = list_words(command, self._working_dir)
        for path, file in configs.items():
            if not self._named_files[path].is_named_as_output:
                texts.append(file.data.decode(errors="replace"))
        found = dict.fromkeys(name for text in texts for name in _DOTTED_NAME.findall(text))
        names = list(found)[:_MAX_DOTTED_NAMES]
        return [name for name in names if not os.path.isfile(os.path.join(self._working_dir, name))]

    def _follow_names(
        self, modules: UserModules, names: Sequence[str], mains: Sequence[tuple[str, str]]
    ) -> dict[str, SourceFile]:
        """Return the modules that are reached only through dotted names.

        Private files are left out, as in the project search.
        """
        folders = [*(folder for folder, _ in mains), self._working_dir]
        return {
            path: file
            for path, file in modules.find_named_modules(names, folders).items()
            if path not in self._imported_files and (self._takes_private or not is_private(file.status))
        }

    def _relative_path(self, path: str) -> str:
        return os.path.relpath(path, self._working_dir)

    def _is_all_private(self) -> bool:
        """Return whether the project's main files are private, so that a private file implies no secret."""
        scripts = [
            self._imported_files[path].status for path in self._scripts if path in self._imported_files
        ]
        if scripts:
            return all(map(is_private, scripts))
        return has_only_private_code(self._working_dir)

    def _compute_digest(self, file: SourceFile) -> str:
        """Return a file's digest, or its size and mtime if it is a private config.

        Other users can read the digests, and could use a config's digest to guess a password in it.
        """
        is_secret = is_private(file.status) and not self._takes_private and not file.path.endswith(".py")
        return f"{file.status.st_size} {file.status.st_mtime_ns}" if is_secret else file.digest

    @functools.cached_property
    def _edited_paths(self) -> list[str]:
        """The recorded files whose content has changed, including files that the search has not reached."""
        files = (
            read_files(path for path in self._recorded_digests if path not in self._current_files)
            | self._current_files
        )
        return [
            path
            for path, digest in self._recorded_digests.items()
            if path in files and digest not in (files[path].digest, self._compute_digest(files[path]))
        ]

    @functools.cached_property
    def _added_paths(self) -> list[str]:
        """The files that are new since the job's record, and are not outputs of the script.

        Older files that a search limit kept out of the record do not count.
        """
        added = []
        for path, file in self._current_files.items():
            if path in self._recorded_digests or path in self._outputs:
                continue
            if path in self._imported_files or file.status.st_ctime >= self._history.recorded_at:
                added.append(path)
        return added

    def _may_be_rewritten(self, path: str) -> bool:
        """Return whether the script, in this run or in another, may have changed a recorded file."""
        if self._is_unnamed_config(path):
            return self._judge_config(path) != "edit"
        named = self._named_files.get(path)
        is_overwritten = path in self._current_files and self._is_overwritten(self._current_files[path])
        if is_overwritten or (named and named.is_named_as_output):
            return True
        if not self._has_changed_in_job(path):
            return False

        # The file changed while the job ran. Suspect the script, unless the file is evidently an input.
        if named:
            return not named.is_named_as_input
        if path in self._imported_files:
            return path not in self._scripts and self._is_quoted(path)
        return True

    def _has_changed_in_job(self, path: str) -> bool:
        """Return whether a recorded file changed while the job last ran, even if it has changed again."""
        if self._relative_path(path) in self._history.changed_in_job:
            return True
        return path in self._current_files and _is_written_in(
            self._history.last_periods, self._current_files[path]
        )

    def _is_next_to_code(self, path: str) -> bool:
        """Return whether a file, or the package that holds it, is in a folder with recorded Python files."""
        folder = os.path.dirname(path)
        while folder not in self._code_folders:
            if folder == "/" or not os.path.isfile(os.path.join(folder, "__init__.py")):
                return False
            folder = os.path.dirname(folder)
        return True

    def _is_output(self, file: SourceFile) -> bool:
        """Return whether a file counts as an output of the script, rather than as the user's code."""
        if file.path in self._recorded_digests:
            return self._is_overwritten(file)
        # A new file can be an output only if it was written while a script of the run was running.
        if not self._recorded_digests or not _is_written_in(self._history.periods, file):
            return False

        # The user may have been editing at that time too. The way in which the file is used decides.
        if file.path in self._unnamed_configs:
            return self._is_loose_config(file.path)
        if file.path in self._named_files or file.path in self._scripts:
            return not self._is_newly_named(file.path)
        if file.path in self._imported_files:
            return self._is_generated(file.path)
        # A module that the last attempts have not written again is safe to freeze.
        is_written_again = self.has_project_record and _is_written_in(self._history.last_periods, file)
        return is_written_again or not self._is_next_to_code(file.path)

    def _is_newly_named(self, path: str) -> bool:
        """Return whether the user may have put a file into the command since the job last ran."""
        if path in self._named_files and self._named_files[path].is_named_as_output:
            return False
        if path not in self._previously_named_paths:
            return True
        # The earlier text of a shell script is not stored, so an edit may have added any name.
        shell_scripts = read_shell_scripts(self._history.command, self._working_dir)
        is_shell_script_edited = any(
            os.path.normpath(script) in self._edited_paths for script in shell_scripts
        )
        if not is_shell_script_edited:
            return False
        if path in self._named_files:
            return not self._named_files[path].may_be_output
        return self._is_next_to_code(path)

    @functools.cached_property
    def _previously_named_paths(self) -> set[str]:
        """The paths of the scripts and configs that the job's previous command refers to."""
        command = self._history.command
        scripts = itertools.starmap(os.path.join, find_main_modules(command, self._working_dir))
        return {*scripts, *find_named_files(command, self._working_dir)}

    def _is_generated(self, path: str) -> bool:
        """Return whether the script, rather than the user, has created a module that it imports."""
        # A user who adds a module also edits the file that names it, or starts another script.
        user_edits = [edited for edited in self._edited_paths if not self._may_be_rewritten(edited)]
        has_edited_source = any(edited.endswith(".py") for edited in user_edits)
        starts_new_script = not self._previously_named_paths.issuperset(self._scripts)
        may_be_newly_named = path in self._imported_by_name and self._has_new_names()
        may_be_added_by_user = has_edited_source or starts_new_script or may_be_newly_named
        return not may_be_added_by_user or self._is_quoted(path)

    def _has_new_names(self) -> bool:
        """Return whether the command, or a config that it names, may have other dotted names than before."""
        if self._command != self._history.command:
            return True
        for path in self._edited_paths:
            if path in self._named_files:
                is_rewritten_by_script = self._named_files[path].may_be_output and self._has_changed_in_job(
                    path
                )
                if not is_rewritten_by_script:
                    return True
        return False

    def _is_quoted(self, path: str) -> bool:
        """Return whether a module's file name appears in a string literal, as in a script that writes it."""
        quoted = re.compile(rb"[\"'/]" + re.escape(os.fsencode(os.path.basename(path))) + rb"[\"']")
        return any(quoted.search(file.data) for file in self._imported_files.values())

    def _is_overwritten(self, file: SourceFile) -> bool:
        """Return whether a recorded file is an output that existed before the script first ran."""
        is_unchanged = self._recorded_digests[file.path] in (file.digest, self._compute_digest(file))
        if is_unchanged:
            return False
        has_changed_in_job = _is_written_in(self._history.last_periods, file)
        if file.path in self._named_files:
            return has_changed_in_job and self._named_files[file.path].is_named_as_output
        if self._is_module(file.path) or file.path in self._unnamed_configs or not file.data:
            return False
        # Recognise a script that saves a copy of its own source files, for example into its output folder.
        for original in self._paths_by_digest.get(file.digest, ()):
            has_same_name = os.path.basename(original) == os.path.basename(file.path)
            is_deeper = file.path.count("/") > original.count("/")
            # One sign alone also fits a user who copies one variant of a model over another.
            if [has_same_name, is_deeper, has_changed_in_job].count(True) >= 2:
                return True
        return False

    @functools.cached_property
    def _paths_by_digest(self) -> dict[str, list[str]]:
        """The recorded files, grouped by their recorded digest."""
        paths: dict[str, list[str]] = {}
        for path, digest in self._recorded_digests.items():
            paths.setdefault(digest, []).append(path)
        return paths

    def _describe_doubtful_outputs(self) -> list[str]:
        """Return a note on the outputs that the user may have written instead, while the job ran."""
        doubtful = sorted(self._relative_path(path) for path in self._outputs if self._may_be_user_code(path))
        if not doubtful:
            return []
        return [
            "these files were written while the command ran, so they count as its outputs and not as its "
            f"code: {describe_changes(doubtful)}. If you wrote one yourself: touch {shlex.quote(doubtful[0])}"
        ]

    def _may_be_user_code(self, path: str) -> bool:
        """Return whether a file that counts as an output might really be the user's new code."""
        if not _is_written_in(self._history.periods, self._current_files[path]):
            return False
        if path in self._named_files or path in self._unnamed_configs:
            return False
        return path not in self._recorded_digests and (self._is_next_to_code(path) or self._is_module(path))

    def _is_module(self, path: str) -> bool:
        """Return whether an import or a dotted name leads to a file.

        Of the Python files that the command itself names, only the first counts, since the others may be
        configs.
        """
        return path in self._imported_files and path not in self._scripts[1:]


def _find_top_folder(path: str) -> str:
    """Return the folder of a module's top-level package, or the folder that holds a top-level module."""
    folder = os.path.dirname(path)
    while folder != "/" and os.path.isfile(os.path.join(os.path.dirname(folder), "__init__.py")):
        folder = os.path.dirname(folder)
    return folder


def _is_written_in(periods: Iterable[Period], file: SourceFile) -> bool:
    return any(period.has_written(file.status) for period in periods)
