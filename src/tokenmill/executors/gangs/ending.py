"""Shut down a failed rank: record its error first, and then exit without waiting for its peers.

    error ─▶ record_error ─▶ the entry's cleanup, with a deadline ─▶ the attempt's end ─▶ leave_nccl

Under NCCL the peers of a failed rank notice nothing, and wait in their next collective. Destroying or
aborting the process group may wait for those peers, and so may the group's destructor when Python exits. So
the worker exits without any of these steps, and its executor ends the peers. Training loops use
``recording_errors`` so that the error is saved even if their cleanup hangs.
"""

import atexit
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar

from tokenmill.base.environment import variable
from tokenmill.base.internals import has_internal
from tokenmill.run_folder.evidence.last_failure import describe_last_failure
from tokenmill.run_folder.jobs.job import TaskStopped

MAX_CLEANUP_SECONDS = 45.0
"""Time allowed from an error to the exit, enough to finish writing a checkpoint and close the trackers."""
_MAX_TEARDOWN_SECONDS = 20.0
_MAX_EXIT_SECONDS = 5.0
_recorder: ContextVar[Callable[[BaseException], None] | None] = ContextVar("recorder", default=None)
_log = logging.getLogger("tokenmill.worker")


@contextlib.contextmanager
def errors_recorded_by(recorder: Callable[[BaseException], None]) -> Iterator[None]:
    """Make ``record_error`` pass its errors to ``recorder`` while the block runs."""
    token = _recorder.set(recorder)
    try:
        yield
    finally:
        _recorder.reset(token)


@contextlib.contextmanager
def translating_errors(translate: Callable[[BaseException], BaseException]) -> Iterator[None]:
    """Replace an error in the block with ``translate(error)``, both when raised and when recorded.

    ``record_error`` must get the translated error too, because the cleanup that follows may never end.
    """
    recorder = _recorder.get()

    def record_translated(error: BaseException) -> None:
        if recorder:
            recorder(translate(error))

    with errors_recorded_by(record_translated):
        try:
            yield
        except Exception as error:
            translated = translate(error)
            if translated is error:
                raise
            raise translated from error


def record_error(error: BaseException | None) -> None:
    """Write a fatal error to the current attempt's log and record. Do nothing outside an attempt."""
    recorder = _recorder.get()
    if recorder and isinstance(error, Exception | SystemExit) and not isinstance(error, TaskStopped):
        recorder(error)


@contextlib.contextmanager
def recording_errors() -> Iterator[None]:
    """Record any error of the block at once, and re-raise it.

    Use it inside any context whose cleanup waits for another rank or for the GPU.
    """
    try:
        yield
    except BaseException as error:
        record_error(error)
        raise


def holds_nccl() -> bool:
    """Return whether this process has an NCCL process group, including one made by custom code."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not (distributed.is_available() and distributed.is_initialized()):
        return False
    return "nccl" in distributed.get_backend()


@contextlib.contextmanager
def exit_after(seconds: float, code: int, what: str) -> Iterator[None]:
    """Exit the process with ``code`` if the block takes too long. ``what`` names the block in the log."""

    def end() -> None:
        _log.warning("%s did not finish within %g s, so this rank exits", what, seconds)
        os._exit(code)

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def report_exit(job: str, job_url: str) -> None:
    """Log why this rank exits. Under torchrun the driver exits too, and can neither report nor retry."""
    _log.error("job %s: %s", job, describe_last_failure(job_url) or "an attempt has failed; see its logs")
    if variable("TORCHELASTIC_MAX_RESTARTS") == "0":
        _log.error("repeat the command to continue; with --max-restarts 3, torchrun retries by itself")


def leave_nccl(code: int, *, is_orderly: bool) -> None:
    """Dispose of the NCCL process group that an attempt has left, exiting with ``code`` if necessary.

    ``is_orderly`` means that the peers are leaving too, as after a stop request. The group is then destroyed
    normally, and the process may live on.
    """
    if is_orderly:
        with exit_after(_MAX_TEARDOWN_SECONDS, code, "NCCL's teardown"):
            try:
                sys.modules["torch.distributed"].destroy_process_group()
                return
            except RuntimeError as error:
                _log.warning("NCCL's teardown has failed: %s", error)
    try:
        with exit_after(_MAX_EXIT_SECONDS, code, "an exit handler"):
            sys.stdout.flush()
            sys.stderr.flush()
            if has_internal("atexit._run_exitfuncs"):
                atexit._run_exitfuncs()
            else:
                _log.warning("exit handlers are skipped, so child processes and temporary files may remain")
    finally:
        os._exit(code)
