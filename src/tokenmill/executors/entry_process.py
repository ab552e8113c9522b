"""Let a job's entry function fork, exit and count cores as if it had a process to itself.

A worker calls the entry function once per shard in the same process, and may share its machine with other
workers. ``executors.attempt`` wraps each call in ``calling_entry``. The back ends use the other functions to
set up a worker's standard input and environment variables.
"""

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

_THREAD_VARIABLES = ("OMP_NUM_THREADS", "RAYON_NUM_THREADS", "LOKY_MAX_CPU_COUNT")
"""Variables that cap the thread pools of libraries, which would otherwise use every core of the node.

BLAS, torch and Arrow read ``OMP_NUM_THREADS``, and joblib reads ``LOKY_MAX_CPU_COUNT``. numba's variable is
left out: it is a maximum, above which ``set_num_threads`` raises an error.
"""
_RESET_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2)
"""Signals whose default handlers are restored in a forked child.

SIGUSR1 keeps its harmless handler, since SLURM sends that signal to all processes of a step.
"""
_active_entry_pids: list[int] = []
"""The process id for each call of an entry function that is in progress."""
_saved_masks = threading.local()
"""Per thread, the signal mask to restore after a fork."""


@contextlib.contextmanager
def calling_entry(task: Task) -> Iterator[None]:
    """Protect the worker from the forks, exits and alarms of the entry function that runs in the block.

    Forked children get the default signal handlers, and exit when they leave the block. ``sys.exit`` usually
    becomes a ``JobError`` (see ``_refuse_exit``). An alarm that the block has set is cancelled at the end.
    """
    _register_fork_hooks()
    pid = os.getpid()
    had_alarm = signal.getitimer(signal.ITIMER_REAL)[0] > 0  # an alarm was pending before the entry ran
    _active_entry_pids.append(pid)
    try:
        yield
    except BaseException as error:
        if os.getpid() != pid:  # this is a child that the entry has forked
            _end_fork(error)
        if isinstance(error, SystemExit):
            _refuse_exit(error, task)
        raise
    finally:
        _active_entry_pids.remove(pid)
        if not had_alarm:
            signal.alarm(0)
    if os.getpid() != pid:  # a forked child has returned from the entry
        _end_fork(SystemExit())


@functools.cache
def _register_fork_hooks() -> None:
    """Register the hooks that manage signals around ``os.fork``. The cache makes this happen once."""
    os.register_at_fork(before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_signals)


def _block_signals() -> None:
    """Block signals during a fork, because Python drops those that arrive before the child is set up."""
    _saved_masks.before = (
        signal.pthread_sigmask(signal.SIG_BLOCK, _RESET_SIGNALS) if _active_entry_pids else None
    )


def _restore_mask() -> None:
    if _saved_masks.before is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _saved_masks.before)


def _reset_signals() -> None:
    """In a child forked by an entry function, replace tokenmill's signal handlers with the defaults."""
    if _active_entry_pids:
        for signal_number in _RESET_SIGNALS:
            handler_module = str(getattr(_find_handler(signal_number), "__module__", ""))
            if handler_module.startswith("tokenmill."):
                default = signal.default_int_handler if signal_number == signal.SIGINT else signal.SIG_DFL
                signal.signal(signal_number, default)
    _restore_mask()


def _find_handler(number: int) -> object:
    """Return the function that handles a signal, unwrapping a ``functools.partial``."""
    handler = signal.getsignal(number)
    return handler.func if isinstance(handler, functools.partial) else handler


def _end_fork(error: BaseException) -> NoReturn:
    """Exit a forked child that has left the entry function, with the exit code that Python would use.

    The child would otherwise continue as a second worker.
    """
    # Like Python, print a traceback or a non-integer argument of ``sys.exit``, and then exit with code 1.
    reason = error.code if isinstance(error, SystemExit) else "".join(traceback.format_exception(error))
    with contextlib.suppress(OSError, ValueError):
        if not isinstance(reason, int | None):
            print(reason, file=sys.stderr)
        sys.stdout.flush()
        sys.stderr.flush()
    exit_code = (reason or 0) if isinstance(reason, int | None) else 1
    os._exit(exit_code)


def _refuse_exit(error: SystemExit, task: Task) -> None:
    """Raise a ``JobError`` for an entry function's ``sys.exit``, unless the process really must exit.

    The process must exit in three cases: a signal handler called ``sys.exit``, the entry was processing
    documents (the next attempt then searches for the bad one), or a gang's rank exits with a nonzero code.
    Exit code 0 does not count as success, since it may have cut an output short.
    """
    caller = traceback.extract_tb(error.__traceback__)[-1]
    file_name = os.path.basename(caller.filename)
    message = f"sys.exit({error.code!r}) was called in {file_name} line {caller.lineno}"

    is_from_signal_handler = _was_raised_in_signal_handler(error)
    is_failed_rank = task.job.layout == "gang" and isinstance(error.code, int) and error.code != 0
    was_processing_documents = RECORD_KEY in task.findings
    if not (is_from_signal_handler or is_failed_rank or was_processing_documents):
        fix = "" if error.code else "return from the function instead, or catch SystemExit in it"
        raise JobError(message, fix=fix) from error
    task.log.error("%s", message, exc_info=error)


def _was_raised_in_signal_handler(error: BaseException) -> bool:
    """Return whether an exception's traceback passes through one of the installed signal handlers."""
    handler_codes = {getattr(_find_handler(number), "__code__", None) for number in signal.valid_signals()}
    return any(frame.f_code in handler_codes for frame, _ in traceback.walk_tb(error.__traceback__))


def empty_stdin() -> None:
    """Give this process and its children an empty standard input, as SLURM gives a batch job."""
    descriptor = os.open(os.devnull, os.O_RDONLY)
    if descriptor != 0:  # it is 0 already if standard input was closed
        os.dup2(descriptor, 0)
        os.close(descriptor)
    os.set_inheritable(0, True)


def divide_cores(job: Job, num_tasks: int) -> int:
    """Return the cores per task when ``num_tasks`` tasks of custom code share this machine.

    Returns 0, meaning no limit, for a gang, a single task or built-in code.
    """
    if job.layout == "gang" or num_tasks == 1 or not job.kind.is_custom_code:
        return 0
    return max(1, job.resources.cpus, count_cores() // num_tasks)


def limit_threads(num_cores: int) -> dict[str, str]:
    """Return environment variables that limit libraries to ``num_cores`` threads. 0 means no limit."""
    return dict.fromkeys(_THREAD_VARIABLES, str(num_cores)) if num_cores else {}


def show_share(num_cores: int, memory_bytes: int = 0) -> None:
    """Rewrite SLURM's environment variables to describe one worker's share of the allocation."""
    if not (num_cores and variable("SLURM_JOB_ID")):
        return
    cpu_variables = ("SLURM_CPUS_ON_NODE", "SLURM_JOB_CPUS_PER_NODE", "SRUN_CPUS_PER_TASK")
    share = dict.fromkeys(cpu_variables, str(num_cores))
    # srun refuses to start if the CPU count in SLURM_TRES_PER_TASK contradicts SLURM_CPUS_PER_TASK.
    share["SLURM_TRES_PER_TASK"] = re.sub(r"(?<=cpu[=:])\d+", str(num_cores), variable("SLURM_TRES_PER_TASK"))
    if memory_bytes:
        share["SLURM_MEM_PER_NODE"] = str(memory_bytes // 2**20)  # in MiB
    # Overwrite those variables only if they are set. SLURM_CPUS_PER_TASK is set in any case.
    set_variables({name: value for name, value in share.items() if variable(name)})
    set_variables({"SLURM_CPUS_PER_TASK": str(num_cores)})
