"""Gather submitit calls that are submitted close together in time, so that they become one run.

The executor hands each call to this module as a ``CallGroup``. A background thread waits until no equal group
has arrived for a moment, and then queues all of them together. The queueing itself happens in a child
process, which runs ``submitit.starting``.
"""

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

QUIET_SECONDS = 1.0
"""A group is queued once no call has joined it for this many seconds."""
MAX_GATHER_SECONDS = 30.0
MAX_QUEUEING_SECONDS = 600.0
"""If a call still has no run after this many seconds, the program that submitted it is assumed dead."""
_NON_USER_PACKAGES = sys.stdlib_module_names | {"tokenmill", "__main__", "__mp_main__"}
_PLUGINS = ("tokenmill_submitit", "hydra_plugins.tokenmill_launcher")
"""tokenmill's modules outside its package. In an editable installation they are outside site-packages."""
JOB_IDS = "submitit_jobs.txt"
"""Name of the file in a run folder that lists the ids of the run's calls."""


@dataclass(kw_only=True)
class CallGroup:
    """The calls that will share one run. Groups that compare equal can be merged."""

    folder: str
    request: CallRequest
    site: str
    python: str
    working_dir: str = field(default_factory=os.getcwd)
    environment: dict[str, str] = field(default_factory=variables, repr=False)
    job_ids: list[str] = field(compare=False)
    array_size: int = field(default=0, compare=False)
    """Number of calls in the whole array. An array of gangs is split into one group per call."""
    run_dependency: str = field(default="", compare=False)
    awaited: tuple[tuple[str, str, str], ...] = field(default=(), compare=False)
    """The calls that this group waits for, as in ``CallDependency.awaited``."""

    @property
    def run_dir(self) -> str:
        """The folder of the run."""
        root = JobPaths.get_first_id_independent_folder(self.folder)
        return f"{root}/runs/{self.request.name}-{self.job_ids[0]}"

    def start(self) -> None:
        """Queue the run from a child process, with the environment and folder of the ``submit`` call.

        Raises:
            FailedSubmissionError: tokenmill or SLURM refuses the request.
        """
        try:
            process = subprocess.run(
                same_path_command("tokenmill.api.submitit.starting"),
                input=pickle.dumps((self, _list_own_modules())),
                capture_output=True,
                cwd=self.working_dir,
                env=self.environment,
                check=False,
            )
        except OSError as error:
            raise self._fail(str(error)) from error
        output = process.stderr.decode(errors="replace")
        if process.returncode:
            raise self._fail(output)
        sys.stderr.writelines(line for line in output.splitlines(keepends=True) if line.startswith("warning"))

    def _fail(self, reason: str) -> FailedSubmissionError:
        """Mark all calls of the group as failed, and return the error to raise."""
        for job_id in self.job_ids:
            JobPaths(self.folder, job_id).stderr.write_text(reason, encoding="utf-8")
            JobFiles(self.folder, job_id).set_state("FAILED")
        return FailedSubmissionError(f"the calls of {self.run_dir} were not submitted:\n{reason}")


def _list_own_modules() -> list[str]:
    """Return a dotted name inside each imported module that may be the user's own.

    The run includes the modules behind these names in its frozen code.
    """
    names = []
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in _NON_USER_PACKAGES or name in _PLUGINS:
            continue
        path = getattr(module, "__dict__", {}).get("__file__")
        if path and "-packages/" not in path:
            names.append(f"{name}.__name__")
    return names


_lock = threading.Lock()
_folders: dict[str, str] = {}
"""The executor's folder for each call and array that this process has submitted, by id."""
_open_groups: list[CallGroup] = []
"""The groups that are still gathering calls, and have not been queued yet."""
os.register_at_fork(after_in_child=_open_groups.clear)  # the groups' threads exist only in the parent


def gather(group: CallGroup) -> None:
    """Queue a group shortly, together with any equal groups that arrive in the meantime."""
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
    """Mark the calls of a group as pending, and record the run that they belong to."""
    for job_id in group.job_ids:
        _folders[job_id.partition("_")[0]] = group.folder
        ids = {"JobID": job_id}  # the keys are sacct's names
        if not group.request.is_gang:  # a gang records its real id when it starts
            ids["JobIDRaw"] = str(compute_slurm_id(job_id))
        JobFiles(group.folder, job_id).set_state("PENDING", Run=run_dir, Submit=str(time.time()), **ids)


def find_folder(job_id: str) -> str:
    """Return the executor's folder of a call or an array, or empty if another process submitted it."""
    return _folders.get(job_id.partition("_")[0], "")


def _start_when_quiet(group: CallGroup) -> None:
    """Wait until no more calls join the group, or until the time for gathering is over, and queue it."""
    deadline = time.monotonic() + MAX_GATHER_SECONDS
    num_seen = 0
    while num_seen < len(group.job_ids) and time.monotonic() < deadline:
        num_seen = len(group.job_ids)
        time.sleep(QUIET_SECONDS)
    with _lock:
        _open_groups.remove(group)
    group.start()  # Python prints an error of this thread, and each job's result() raises it again
