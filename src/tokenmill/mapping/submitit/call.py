"""One attempt at a submitted call, in a fork. submitit's own code loads it, runs it and checkpoints it.

As under submitit, no call sees the modules, variables or GPU memory of another. A fork gives that without
the start of an interpreter, which is most of the cost of a short call.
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

__all__: list[str] = []

# If submitit no longer called one of our overrides, a call would requeue the SLURM job that it shares.
for _name in ("_env", "_handle_signals", "_requeue", "_usr_sig"):
    require_internal(f"submitit.slurm.slurm.SlurmJobEnvironment.{_name}", "submitit's executors")

REQUEUE_CODE = 144
NO_REQUEUE_CODE = 145
"""The exit codes of a call that has got the notice, and is or is not to start again."""
NOTICE: int = SlurmJobEnvironment._usr_sig()
KILL_WAIT_SECONDS = 30.0
"""The time that a requeued or cancelled call has to end by itself; SLURM's default."""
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
    """The time before the limit at which a call is asked to checkpoint."""
    stderr_to_stdout: bool = False
    is_gang: bool = False
    array_size: int = 0
    """The number of calls of the array; 0 if they were submitted one by one."""
    wrapper_folder: str = ""
    """The folder of the wrapper of ``srun``."""
    awaited: Sequence[Sequence[str]] = ()
    """The type of dependency, the folder and the id of each call or array that has to end first."""


class AttemptPaths(JobPaths):
    """Keeps a result from the caller until it is known that no stop has cut the call short."""

    @property
    def result_pickle(self) -> Path:
        """The result of the last attempt."""
        return super().result_pickle.with_suffix(".attempt")

    def publish(self) -> None:
        """Give the result its usual name, if there is one."""
        if self.result_pickle.exists():
            self.result_pickle.replace(super().result_pickle)


class _Environment(SlurmJobEnvironment):
    """The id and the ranks of the call, in the place of those of the SLURM job that it shares."""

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
        # submitit takes every notice for a timeout if the limit is short, but ours may be the worker's.
        handler.has_timed_out = self.has_timed_out
        signal.signal(NOTICE, handler.checkpoint_and_try_requeue)

    def _requeue(self, countdown: int) -> None:
        # The exit may get lost: a bare `except:` catches it, and Python drops it inside a `__del__`.
        # SLURM kills a job that has requeued itself, so the call must end in those cases too.
        timer = threading.Timer(KILL_WAIT_SECONDS, os._exit, [REQUEUE_CODE])
        timer.daemon = True
        timer.start()
        sys.exit(REQUEUE_CODE)


def start_call(settings: CallSettings, paths: AttemptPaths, has_timed_out: Callable[[], bool]) -> int:
    """Start a call in a process group of its own, and return its process id."""
    environments: Any = plugins.get_job_environments()  # the slow search is cached for later forks
    parent = os.getpid()
    if pid := os.fork():
        return pid
    code = 1
    try:
        _detach(parent)
        _open_files(paths, stderr_to_stdout=settings.stderr_to_stdout)
        _describe_job(str(paths.job_id), is_gang=settings.is_gang)
        show_own_ids(
            str(paths.job_id), settings.array_size, settings.wrapper_folder, is_gang=settings.is_gang
        )
        sys.path += [folder for folder in settings.module_folders if folder not in sys.path]
        environments["slurm"] = _Environment()
        environments["slurm"].has_timed_out = has_timed_out
        code = _run(settings.folder)
        _exit_interpreter(code)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _exit_interpreter(code: int) -> None:
    """End the fork as a program ends: it joins threads, runs exit handlers and closes the files left open.

    ``sys.exit`` would first return into the worker's own code, and ``os._exit`` would lose buffered output.
    """
    if code:  # the threads of a failed or interrupted call may never end
        signal.signal(signal.SIGALRM, lambda *_: os._exit(code))
        signal.alarm(_MAX_EXIT_SECONDS)
    ctypes.pythonapi.Py_Exit(code)


def _detach(parent: int) -> None:
    """Drop what a new interpreter would not have inherited."""
    gc.freeze()  # the collections at exit then visit only the call's own objects
    for number in (NOTICE, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [NOTICE])
    os.setpgid(0, 0)
    system.end_with_parent(parent)
    if random := sys.modules.get("numpy.random"):
        random.seed()


def _open_files(paths: AttemptPaths, *, stderr_to_stdout: bool) -> None:
    paths.folder.mkdir(parents=True, exist_ok=True)
    for descriptor, path in ((1, paths.stdout), (2, paths.stdout if stderr_to_stdout else paths.stderr)):
        with path.open("ab") as file:
            os.dup2(file.fileno(), descriptor)
    # submitit refuses to save where a killed attempt has left half a file.
    for path in (paths.result_pickle, paths.submitted_pickle):
        Path(f"{path}.save_tmp").unlink(missing_ok=True)


def _describe_job(job_id: str, *, is_gang: bool) -> None:
    facts = {"job_id": job_id}
    if "_" in job_id:
        facts["array_job_id"], facts["array_task_id"] = job_id.split("_")
    if is_gang:
        facts |= {key: variable(name) for key, name in _RANK_VARIABLES.items()}
    unset_variables([*TORCH_VARIABLES, *_OWN_VARIABLES.values()])
    set_variables({_OWN_VARIABLES[key]: value for key, value in facts.items()})
    set_variables({"SUBMITIT_EXECUTOR": "slurm"})
    keep_own_gpus()


def _run(folder: str) -> int:
    """Return the exit code of a call."""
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
