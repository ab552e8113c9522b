"""Gathers the calls that are submitted close together, so that they become one run."""

import os
import pickle
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field

from submitit.core.utils import FailedSubmissionError, JobPaths

from tokenmill.api.submitit.parameters import CallRequest
from tokenmill.base.child_python import same_path_command
from tokenmill.base.environment import variables
from tokenmill.mapping.submitit.job_files import JobFiles
from tokenmill.mapping.submitit.slurm_ids import compute_slurm_id

__all__: list[str] = []

QUIET_SECONDS = 1.0
MAX_GATHER_SECONDS = 30.0
MAX_QUEUEING_SECONDS = 600.0
"""The time after which a call that has no run yet is taken to have lost its program."""
_NOT_OWN = sys.stdlib_module_names | {"tokenmill", "__main__", "__mp_main__"}
_PLUGINS = ("tokenmill_submitit", "hydra_plugins.tokenmill_launcher")
"""Our modules outside of the package. An editable installation has them outside of site-packages too."""
JOB_IDS = "submitit_jobs.txt"
"""The file of a run that lists its jobs."""


@dataclass(kw_only=True)
class CallGroup:
    """The calls of one run. Groups that compare equal can be joined."""

    folder: str
    request: CallRequest
    site: str
    python: str
    working_dir: str = field(default_factory=os.getcwd)
    environment: dict[str, str] = field(default_factory=variables, repr=False)
    job_ids: list[str] = field(compare=False)
    array_size: int = field(default=0, compare=False)
    """The number of calls of the array, which is divided among several groups if its calls are gangs."""
    run_dependency: str = field(default="", compare=False)
    awaited: tuple[tuple[str, str, str], ...] = field(default=(), compare=False)
    """The request's dependency, as ``CallDependency`` has it."""

    @property
    def run_dir(self) -> str:
        """The folder of the run."""
        root = JobPaths.get_first_id_independent_folder(self.folder)
        return f"{root}/runs/{self.request.name}-{self.job_ids[0]}"

    def start(self) -> None:
        """Queue the run, from a process with the variables and the folder that ``submit`` has seen.

        Raises:
            FailedSubmissionError: tokenmill or SLURM refuses the request.
        """
        try:
            done = subprocess.run(
                same_path_command("tokenmill.api.submitit.starting"),
                input=pickle.dumps((self, _list_own_modules())),
                capture_output=True,
                cwd=self.working_dir,
                env=self.environment,
                check=False,
            )
        except OSError as error:
            raise self._fail(str(error)) from error
        output = done.stderr.decode(errors="replace")
        if done.returncode:
            raise self._fail(output)
        sys.stderr.writelines(line for line in output.splitlines(keepends=True) if line.startswith("warning"))

    def _fail(self, reason: str) -> FailedSubmissionError:
        for job_id in self.job_ids:
            JobPaths(self.folder, job_id).stderr.write_text(reason, encoding="utf-8")
            JobFiles(self.folder, job_id).set_state("FAILED")
        return FailedSubmissionError(f"the calls of {self.run_dir} were not submitted:\n{reason}")


def _list_own_modules() -> list[str]:
    """Return a dotted name in each imported module that may be the user's, which gets it frozen."""
    names = []
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in _NOT_OWN or name in _PLUGINS:
            continue
        path = getattr(module, "__dict__", {}).get("__file__")
        if path and "-packages/" not in path:
            names.append(f"{name}.__name__")
    return names


_lock = threading.Lock()
_folders: dict[str, str] = {}
"""The executor's folder for the id of each call and array that this process has submitted."""
_open_groups: list[CallGroup] = []
os.register_at_fork(after_in_child=_open_groups.clear)  # their threads stay with the parent


def gather(group: CallGroup) -> None:
    """Start a group soon, together with the equal groups that come until then."""
    with _lock:
        if group in _open_groups:
            joined = _open_groups[_open_groups.index(group)]
            joined.job_ids += group.job_ids
        else:
            joined = group
            _open_groups.append(group)
            # Python waits for this thread, so a program may end right after its last submit.
            threading.Thread(target=_start_when_quiet, args=[group], daemon=False).start()
        mark_pending(group, joined.run_dir)


def mark_pending(group: CallGroup, run_dir: str) -> None:
    """Record the run in which the jobs of a group wait."""
    for job_id in group.job_ids:
        _folders[job_id.partition("_")[0]] = group.folder
        ids = {"JobID": job_id}  # the keys are sacct's names
        if not group.request.is_gang:  # a gang records its real id when it starts
            ids["JobIDRaw"] = str(compute_slurm_id(job_id))
        JobFiles(group.folder, job_id).set_state("PENDING", Run=run_dir, Submit=str(time.time()), **ids)


def find_folder(job_id: str) -> str:
    """Return the folder of a call or an array; empty unless this process has submitted it."""
    return _folders.get(job_id.partition("_")[0], "")


def _start_when_quiet(group: CallGroup) -> None:
    deadline = time.monotonic() + MAX_GATHER_SECONDS
    num_seen = 0
    while num_seen < len(group.job_ids) and time.monotonic() < deadline:
        num_seen = len(group.job_ids)
        time.sleep(QUIET_SECONDS)
    with _lock:
        _open_groups.remove(group)
    group.start()  # Python prints the error of a thread, and result() of each job repeats it
