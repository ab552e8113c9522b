"""Find the current source code of each job in a run.

The snapshot and the checks for changed code use ``CodeFinder``. Most jobs depend only on the modules that
they import. A script job, or a call from a submitit program, depends on all Python files of its project
folder.
"""

import functools
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from tokenmill.executors.frozen.archives import SourceFile
from tokenmill.executors.frozen.modules import UserModules, list_code_names
from tokenmill.executors.frozen.project import ProjectReader, has_only_private_code
from tokenmill.executors.frozen.script_code import ScriptCode
from tokenmill.executors.frozen.script_history import RunHistory
from tokenmill.executors.frozen.unfrozen import UnfrozenCode
from tokenmill.run_folder.jobs.job import Job


@dataclass(frozen=True, kw_only=True)
class JobCode:
    """The current source code of a job."""

    digests: Mapping[str, str]
    """The digests of the job's source, which are recorded in its folder to detect later changes."""
    project_files: Mapping[str, SourceFile] = field(default_factory=dict)
    """The Python files of the job's project, by their absolute paths."""
    needed: Collection[str] = ()
    """The paths of the project's files that a script job is known to import."""
    notes: Sequence[str] = ()
    """Warnings for the user about files that are left out of the snapshot."""


class CodeFinder:
    """Finds the code of a run's jobs, and reads shared files only once.

    Args:
        modules: finds the modules that are not installed.
        run_url: the run, whose history shows which files its scripts write. Empty if there is no run.
    """

    def __init__(self, modules: UserModules, run_url: str) -> None:
        self._modules = modules
        self._run_url = run_url
        self._projects = ProjectReader(modules, run_url)
        self._unfrozen = UnfrozenCode(modules, run_url)

    def digest_code(self, job: Job, jobs: Sequence[Job]) -> dict[str, str]:
        """Return the digests of the modules, data files and own packages of a job that is not a script."""
        return self._modules.digests(job, jobs) | self._unfrozen.digests(job)

    def find_code(self, job: Job, jobs: Sequence[Job]) -> JobCode:
        """Return the current code of a job. ``jobs`` are the jobs whose models it may load."""
        if job.kind.role == "script":
            script = self.inspect_script(job)
            return JobCode(
                digests=script.digests, project_files=script.files, needed=script.needed, notes=script.notes
            )
        digests = self.digest_code(job, jobs)
        # A call from a submitit program depends on whole project folders too.
        folders = job.config.get("project_folders") if job.kind.is_built_in else None
        if not folders:
            return JobCode(digests=digests)
        takes_private = has_only_private_code(folders[0])
        project = self._projects.read(folders, list_code_names(job), takes_private=takes_private)
        return JobCode(digests=digests, project_files=project.files, notes=project.notes)

    def inspect_script(self, job: Job) -> ScriptCode:
        """Return the code of a script job, with its changes since the job last ran."""
        return ScriptCode(job, self._history.describe_job(job), self._projects)

    @functools.cached_property
    def _history(self) -> RunHistory:
        return RunHistory(self._run_url)
