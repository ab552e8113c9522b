"""Lets an entry fork, exit and count its cores as it would in a process of its own."""

import contextlib
import functools
import os
import re
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from typing import NoReturn

from tokenmill.base.environment import set_variables, variable
from tokenmill.base.system import count_cores
from tokenmill.errors import JobError
from tokenmill.run_folder.jobs.job import Job, Task
from tokenmill.run_folder.task.document_faults import RECORD_KEY

__all__: list[str] = []

_THREAD_VARIABLES = ("OMP_NUM_THREADS", "RAYON_NUM_THREADS", "LOKY_MAX_CPU_COUNT")
"""Libraries would use each core of the node. BLAS, torch and Arrow follow the first, and joblib the last.

numba's variable is left out: it is a maximum, above which ``set_num_threads`` raises an error.
"""
_RESET_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2)
"""SIGUSR1 stays harmless in a fork, since SLURM sends that notice to all processes of a step."""
_calls: list[int] = []
"""The process id of each call of an entry that is under way."""
_masks = threading.local()


@contextlib.contextmanager
def calling_entry(task: Task) -> Iterator[None]:
    """Give the block's forks the usual signals, turn its ``sys.exit`` into an error, and cancel its alarm."""
    _register_fork_hooks()
    pid = os.getpid()
    had_alarm = signal.getitimer(signal.ITIMER_REAL)[0]
    _calls.append(pid)
    try:
        yield
    except BaseException as error:
        if os.getpid() != pid:
            _end_fork(error)
        if isinstance(error, SystemExit):
            _refuse_exit(error, task)
        raise
    finally:
        _calls.remove(pid)
        if not had_alarm:
            signal.alarm(0)
    if os.getpid() != pid:
        _end_fork(SystemExit())


@functools.cache
def _register_fork_hooks() -> None:
    os.register_at_fork(before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_signals)


def _block_signals() -> None:
    """Hold back a signal that reaches the child before its handlers are reset; Python would drop it."""
    _masks.before = signal.pthread_sigmask(signal.SIG_BLOCK, _RESET_SIGNALS) if _calls else None


def _restore_mask() -> None:
    if _masks.before is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _masks.before)


def _reset_signals() -> None:
    for number in _RESET_SIGNALS if _calls else ():
        if str(getattr(_find_handler(number), "__module__", "")).startswith("tokenmill."):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _restore_mask()


def _find_handler(number: int) -> object:
    handler = signal.getsignal(number)
    return handler.func if isinstance(handler, functools.partial) else handler


def _end_fork(error: BaseException) -> NoReturn:
    """End a fork that leaves the entry, with Python's exit code; it would continue as a second worker."""
    code = error.code if isinstance(error, SystemExit) else "".join(traceback.format_exception(error))
    with contextlib.suppress(OSError, ValueError):
        if not isinstance(code, int | None):
            print(code, file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit((code or 0) if isinstance(code, int | None) else 1)


def _refuse_exit(error: SystemExit, task: Task) -> None:
    """Raise the error of an entry that has called ``sys.exit``, unless the process must indeed end.

    It must after a signal, on a document, which the next attempt then finds, and with the exit code of a
    rank. Code 0 is no success, since it may have cut an output short.
    """
    call = traceback.extract_tb(error.__traceback__)[-1]
    what = f"sys.exit({error.code!r}) was called in {os.path.basename(call.filename)} line {call.lineno}"
    handlers = {getattr(_find_handler(number), "__code__", None) for number in signal.valid_signals()}
    is_by_signal = any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))
    is_code_of_rank = task.job.layout == "gang" and isinstance(error.code, int) and error.code != 0
    if not (is_by_signal or is_code_of_rank or RECORD_KEY in task.findings):
        fix = "" if error.code else "return from the function instead, or catch SystemExit in it"
        raise JobError(what, fix=fix) from error
    task.log.error("%s", what, exc_info=error)


def empty_stdin() -> None:
    """Give this process and its children an empty standard input, as SLURM gives a batch job."""
    descriptor = os.open(os.devnull, os.O_RDONLY)
    if descriptor:
        os.dup2(descriptor, 0)
        os.close(descriptor)
    os.set_inheritable(0, True)


def divide_cores(job: Job, num_tasks: int) -> int:
    """Return the cores of each task of custom code that shares this machine; 0 for no limit."""
    if job.layout == "gang" or num_tasks == 1 or not job.kind.is_custom_code:
        return 0
    return max(1, job.resources.cpus, count_cores() // num_tasks)


def limit_threads(num_cores: int) -> dict[str, str]:
    """Return the variables that keep libraries to some cores; none for 0."""
    return dict.fromkeys(_THREAD_VARIABLES, str(num_cores)) if num_cores else {}


def show_share(num_cores: int, memory_bytes: int = 0) -> None:
    """Let SLURM's variables describe one worker instead of the allocation that it shares."""
    if not (num_cores and variable("SLURM_JOB_ID")):
        return
    names = ("SLURM_CPUS_ON_NODE", "SLURM_JOB_CPUS_PER_NODE", "SRUN_CPUS_PER_TASK")
    share = dict.fromkeys(names, str(num_cores))
    # srun refuses to start if this one contradicts SLURM_CPUS_PER_TASK.
    share["SLURM_TRES_PER_TASK"] = re.sub(r"(?<=cpu[=:])\d+", str(num_cores), variable("SLURM_TRES_PER_TASK"))
    if memory_bytes:
        share["SLURM_MEM_PER_NODE"] = str(memory_bytes // 2**20)
    set_variables({name: value for name, value in share.items() if variable(name)})
    set_variables({"SLURM_CPUS_PER_TASK": str(num_cores)})
