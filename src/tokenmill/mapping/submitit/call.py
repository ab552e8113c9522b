"""Runs one attempt at a submitted call in a forked process, which ``supervisor`` starts and watches.

submitit's own code loads the call, runs it and checkpoints it. The *notice* is the signal that asks a call to
checkpoint before its time limit.

As under submitit, no call sees the modules, variables or GPU memory of another. A fork provides that
isolation without starting an interpreter, which would be most of the cost of a short call.
"""

import ctypes
import gc
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from submitit.core import plugins
from submitit.core.job_environment import SignalHandler
from submitit.core.submission import process_job
from submitit.core.utils import JobPaths, UncompletedJobError
from submitit.slurm.slurm import SlurmJobEnvironment

from tokenmill.base import system
from tokenmill.base.environment import set_variables, unset_variables, variable
from tokenmill.base.internals import require_internal
from tokenmill.mapping.submitit.items import TORCH_VARIABLES, keep_own_gpus
from tokenmill.mapping.submitit.slurm_ids import show_own_ids
from tokenmill.storage.sharing import make_private_file

# Check that submitit still has the members that are overridden below. If one override were no longer called,
# a call would requeue the SLURM job that it shares with other calls.
for _name in ("_env", "_handle_signals", "_requeue", "_usr_sig"):
    require_internal(f"submitit.slurm.slurm.SlurmJobEnvironment.{_name}", "submitit's executors")

REQUEUE_CODE = 144
"""Exit code of a call that got the notice and must be started again."""
NO_REQUEUE_CODE = 145
"""Exit code of a call that got the notice and must not be started again."""
NOTICE: int = SlurmJobEnvironment._usr_sig()
KILL_WAIT_SECONDS = 30.0
"""Time that a requeued or cancelled call gets to exit by itself. It is SLURM's default KillWait."""
_MAX_EXIT_SECONDS = 10
_RANK_VARIABLES = {
    "num_tasks": "WORLD_SIZE",
    "num_nodes": "GROUP_WORLD_SIZE",
    "node": "GROUP_RANK",
    "global_rank": "RANK",
    "local_rank": "LOCAL_RANK",
    "nodes": "SLURM_STEP_NODELIST",
}
_OWN_VARIABLES = {key: f"SUBMITIT_TOKENMILL_{key.upper()}" for key in SlurmJobEnvironment._env}


class CallSettings(NamedTuple):
    """The settings that the calls of one run share."""

    folder: str
    module_folders: list[str]
    limit_seconds: float
    notice_seconds: float
    """Number of seconds before the time limit at which a call is asked to checkpoint."""
    stderr_to_stdout: bool = False
    is_gang: bool = False
    array_size: int = 0
    """Number of calls in the job array, or 0 if the calls were submitted one by one."""
    wrapper_folder: str = ""
    """The folder that holds the wrapper of ``srun`` (see ``slurm_ids``)."""
    awaited: Sequence[Sequence[str]] = ()
    """The calls or arrays that must end first, each as (dependency type, folder, job id)."""


class AttemptPaths(JobPaths):
    """submitit's paths for a job, but with a temporary name for the result.

    The caller must not see a result until it is certain that no stop has cut the call short.
    """

    @property
    def result_pickle(self) -> Path:
        """The temporary file that holds the result of the latest attempt."""
        return super().result_pickle.with_suffix(".attempt")

    def publish(self) -> None:
        """Rename the attempt's result, if there is one, to the name at which the caller expects it."""
        if self.result_pickle.exists():
            self.result_pickle.replace(super().result_pickle)


class _Environment(SlurmJobEnvironment):
    """A submitit job environment with the call's own id and ranks, instead of the shared SLURM job's."""

    _env = _OWN_VARIABLES
    has_timed_out: Callable[[], bool]

    @classmethod
    def name(cls) -> str:
        return "slurm"

    @property
    def paths(self) -> JobPaths:
        return AttemptPaths(variable("SUBMITIT_FOLDER"), self.job_id, self.global_rank)

    def _handle_signals(self, paths: JobPaths, submission: Any) -> None:
        super()._handle_signals(paths, submission)
        handler: Any = SignalHandler(self, paths, submission)
        # With a short time limit, submitit takes every notice for a timeout. Here the notice may instead mean
        # that the worker is being stopped, so the supervisor decides.
        handler.has_timed_out = self.has_timed_out
        signal.signal(NOTICE, handler.checkpoint_and_try_requeue)

    def _requeue(self, countdown: int) -> None:
        # sys.exit may have no effect: a bare `except:` catches it, and Python ignores it inside a `__del__`.
        # SLURM would kill a job that has requeued itself, so a timer ends the call in those cases too.
        timer = threading.Timer(KILL_WAIT_SECONDS, os._exit, [REQUEUE_CODE])
        timer.daemon = True
        timer.start()
        sys.exit(REQUEUE_CODE)


def start_call(settings: CallSettings, paths: AttemptPaths, has_timed_out: Callable[[], bool]) -> int:
    """Fork a process that runs a call in its own process group, and return its pid."""
    # Search for submitit's plugins before forking, so that later forks get the cached result.
    environments: Any = plugins.get_job_environments()
    parent = os.getpid()
    if pid := os.fork():
        return pid

    # Only the child gets here. It must never return into the supervisor's code.
    code = 1
    try:
        _detach(parent)
        _open_files(paths, stderr_to_stdout=settings.stderr_to_stdout)
        _set_job_variables(str(paths.job_id), is_gang=settings.is_gang)
        show_own_ids(
            str(paths.job_id), settings.array_size, settings.wrapper_folder, is_gang=settings.is_gang
        )
        sys.path += [folder for folder in settings.module_folders if folder not in sys.path]
        environments["slurm"] = _Environment()
        environments["slurm"].has_timed_out = has_timed_out
        code = _run(settings.folder)
        for path in filter(Path.exists, (paths.result_pickle, paths.submitted_pickle)):
            make_private_file(path)  # submitit has saved a result or a checkpoint as a new file
        _exit_interpreter(code)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _exit_interpreter(code: int) -> None:
    """Shut down the fork like a normal program: join threads, run exit handlers and close files.

    ``sys.exit`` would first unwind into the worker's own code, and ``os._exit`` would lose buffered output.
    """
    if code:  # the threads of a failed or interrupted call may never end
        signal.signal(signal.SIGALRM, lambda *_: os._exit(code))
        signal.alarm(_MAX_EXIT_SECONDS)
    ctypes.pythonapi.Py_Exit(code)


def _detach(parent: int) -> None:
    """Reset the state that a new interpreter would not have inherited, such as signals and seeds."""
    gc.freeze()  # so that the garbage collections at exit visit only the call's own objects
    for number in (NOTICE, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [NOTICE])
    os.setpgid(0, 0)
    system.end_with_parent(parent)
    if random := sys.modules.get("numpy.random"):
        random.seed()


def _open_files(paths: AttemptPaths, *, stderr_to_stdout: bool) -> None:
    """Redirect stdout and stderr to the call's log files, and remove leftovers of a killed attempt."""
    for descriptor, path in ((1, paths.stdout), (2, paths.stdout if stderr_to_stdout else paths.stderr)):
        make_private_file(path)
        with path.open("ab") as file:
            os.dup2(file.fileno(), descriptor)
    # submitit refuses to save a pickle if its temporary file already exists.
    for path in (paths.result_pickle, paths.submitted_pickle):
        Path(f"{path}.save_tmp").unlink(missing_ok=True)


def _set_job_variables(job_id: str, *, is_gang: bool) -> None:
    """Set the environment variables from which ``_Environment`` reads the call's id and ranks."""
    fields = {"job_id": job_id}
    if "_" in job_id:
        fields["array_job_id"], fields["array_task_id"] = job_id.split("_")
    if is_gang:
        fields |= {key: variable(name) for key, name in _RANK_VARIABLES.items()}
    unset_variables([*TORCH_VARIABLES, *_OWN_VARIABLES.values()])
    set_variables({_OWN_VARIABLES[key]: value for key, value in fields.items()})
    set_variables({"SUBMITIT_EXECUTOR": "slurm"})
    keep_own_gpus()


def _run(folder: str) -> int:
    """Let submitit run the pickled call, and return the exit code for the process."""
    try:
        process_job(folder)
    except SystemExit as error:
        if error.code == REQUEUE_CODE:
            return REQUEUE_CODE
        print(f"the function has called sys.exit({error.code!r})", file=sys.stderr)
        return 1
    except Exception as error:
        traceback.print_exc()
        return NO_REQUEUE_CODE if type(error) is UncompletedJobError else 1
    return 0
