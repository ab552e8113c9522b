"""Stop the tasks on this machine, and give a training job time to save a checkpoint first.

The driver and the local, MPI and torchrun executors use this module to handle Ctrl-C and
``tokenmill cancel``. The first signal is a request to stop: a training job gets up to ``SAVE_SECONDS`` to
finish its step and save. A second signal stops it at once.

A launch is one start of a job's tasks, and its token is the ID of that launch. A gang is a job whose ranks
all run together, such as a training job.
"""

import contextlib
import functools
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from types import FrameType

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.base.system import is_main_thread
from tokenmill.errors import TokenmillError
from tokenmill.executors.launch import Launch
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.ledger import JobFolder

SAVE_SECONDS = 600.0
"""Time that a training job gets to finish its step and save. A slower job is treated as hung."""
REPEAT_SECONDS = 0.5
"""Signals within this time count as one, because wrappers such as ``timeout`` deliver a signal twice."""
_POLL_SECONDS = 0.05
_SECOND_CTRL_C = "a second Ctrl-C ends it at once, and loses the steps since its last checkpoint"
_keeps_progress = ContextVar("keeps_progress", default=True)
"""False while the driver runs in a folder that is deleted after a stop."""
_log = logging.getLogger(__name__)


def _needs_time_to_save(folder: JobFolder, token: str) -> bool:
    """Return whether a launch may have unsaved progress, and so needs time to stop.

    This is true for an unfinished gang job that has reported a training step or runs a user's script.
    """
    if folder.job.layout != "gang":
        return False
    try:
        if folder.job.kind.role == "script":
            return not folder.done()
        # A launch that has reported a training step has a status file whose name starts with its token.
        names = storage.list_names(folder.at("status"))
        return any(name.startswith(token) for name in names) and not folder.done()
    except (OSError, TokenmillError):  # a job whose folder is unreadable cannot save a checkpoint either
        return False


def _describe_wait(folder: JobFolder, advice: str = _SECOND_CTRL_C) -> str:
    return (
        f"waiting up to {SAVE_SECONDS / 60:g} min for the job {folder.job.name} to finish its step "
        f"and save a checkpoint; {advice}"
    )


def wait_for_stop(launch: Launch, is_working: Callable[[], bool], deadline: float) -> None:
    """Wait for tasks that were asked to stop, until they exit or the ``deadline`` passes.

    ``deadline`` is a time on the monotonic clock. A training job with unsaved steps gets ``SAVE_SECONDS``
    instead.

    Only a second interrupt ends the wait early. The first interrupt may arrive during the wait, because
    ``tokenmill cancel`` marks the jobs as cancelled before it signals the driver.
    """
    was_interrupted = isinstance(sys.exc_info()[1], KeyboardInterrupt)
    try:
        _wait(launch, is_working, deadline)
    except KeyboardInterrupt:
        if not was_interrupted:
            _wait(launch, is_working, deadline)
        raise


def _wait(launch: Launch, is_working: Callable[[], bool], deadline: float) -> None:
    """Poll until the tasks exit or the deadline passes, which is extended once if a job needs to save."""
    is_extended = False
    while is_working():
        if not is_extended and _keeps_progress.get() and _needs_time_to_save(launch.folder, launch.token):
            is_extended = True
            deadline = time.monotonic() + SAVE_SECONDS
            if not launch.folder.read_stopped_step():  # otherwise it has already saved and is exiting
                _log.warning("%s", _describe_wait(launch.folder))
        if time.monotonic() > deadline:
            return
        time.sleep(_POLL_SECONDS)


def record_killed(launch: Launch) -> None:
    """Record how long the killed ranks of a gang job ran.

    These ranks send no heartbeats from which their run time could be read later.
    """
    if launch.folder.job.layout != "gang":
        return
    with contextlib.suppress(OSError, TokenmillError):  # an error here must not hide the reason for the stop
        for record in launch.folder.read_attempts(launch.token):
            if record.outcome == "running" and record.killed_after_seconds is None:
                seconds = time.time() - record.started
                launch.folder.write_attempt({**record.stored, "killed_after_seconds": seconds})


@contextlib.contextmanager
def saving_on_signals(
    folder: JobFolder, token: str, stop: Stop, numbers: Sequence[int], advice: str = _SECOND_CTRL_C
) -> Iterator[None]:
    """Turn the first signal into a stop request if this process has training steps to save.

    Later signals go to the previous handler, and so do signals that arrive when there is nothing to save. If
    the process still runs after ``SAVE_SECONDS``, the first signal is sent again.

    Args:
        folder: the job's folder.
        token: ID of the launch that this process belongs to.
        stop: receives the stop request.
        numbers: the signals to handle.
        advice: the end of the line that announces the wait. If empty, nothing is printed.
    """
    handlers: dict[int, Callable[[int, FrameType | None], object]] = {}
    if is_main_thread():
        for number in numbers:
            old_handler = signal.getsignal(number)
            if callable(old_handler):
                handlers[number] = old_handler
    # After the first signal, this holds its arrival time and the timer that sends it again.
    timers: list[tuple[float, threading.Timer]] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        if timers and time.monotonic() < timers[0][0] + REPEAT_SECONDS:
            return
        if timers or not _needs_time_to_save(folder, token):
            handlers[number](number, frame)
            return
        # This is the first signal, and there are steps to save.
        timer = threading.Timer(SAVE_SECONDS, signal.pthread_kill, (threading.get_ident(), number))
        timers.append((time.monotonic(), timer))
        timer.start()
        stop.request()
        if advice:
            os.write(2, f"stopping: {_describe_wait(folder, advice)}\n".encode())  # print is not reentrant

    for number in handlers:
        signal.signal(number, on_signal)
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for _, timer in timers:
            timer.cancel()


@contextlib.contextmanager
def interruptible(*, keeps_progress: bool = True) -> Iterator[None]:
    """Make SIGINT (Ctrl-C) and SIGTERM (``tokenmill cancel``) raise KeyboardInterrupt in the driver.

    In a SLURM job, so do SIGUSR1 and SIGUSR2, which announce its time limit, unless they have a handler.
    SIGINT stays ignored if it was ignored before. Outside the main thread, no handlers are installed.
    If ``keeps_progress`` is False, the run's folder will be deleted, so no job gets extra time to save.
    """
    signals = [signal.SIGTERM]
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signals.append(signal.SIGINT)
    if variable("SLURM_JOB_ID"):
        notices = (signal.SIGUSR1, signal.SIGUSR2)
        signals += [number for number in notices if signal.getsignal(number) == signal.SIG_DFL]
    handler = functools.partial(_on_interrupt, [])
    old_handlers = {number: signal.signal(number, handler) for number in signals if is_main_thread()}
    reset_token = _keeps_progress.set(keeps_progress)
    try:
        yield
    finally:
        _keeps_progress.reset(reset_token)
        for number, old_handler in old_handlers.items():
            # None means a handler that was set in C, which Python cannot restore.
            signal.signal(number, signal.SIG_DFL if old_handler is None else old_handler)


def _on_interrupt(times: list[float], number: int, frame: FrameType | None) -> None:
    """Print that the run is stopping, then raise KeyboardInterrupt.

    The message appears immediately because the tasks take time to stop. ``times`` holds the arrival times of
    earlier signals.
    """
    if times and time.monotonic() < times[0] + REPEAT_SECONDS:
        return
    if times:
        text = b"stopping at once\n"
    elif _keeps_progress.get():
        text = b"stopping: finished shards and checkpoints stay\n"
    else:
        text = b"stopping\n"
    times.append(time.monotonic())
    os.write(2, text)  # print is not reentrant
    signal.default_int_handler(number, frame)
