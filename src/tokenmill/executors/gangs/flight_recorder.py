"""NCCL's flight recorder: the last collectives of every rank, written when a gang hangs.

    JOB/flight_recorder/ATTEMPT/rank_N      read by: torchfrtrace --prefix rank_ JOB/flight_recorder/ATTEMPT

torch writes the files at NCCL's timeout. The hang watchdog ends a rank long before, and asks for them through
a named pipe that a thread of torch polls. A call from Python would hold the GIL while it queries a GPU that
may never answer.
"""

import atexit
import contextlib
import json
import os
import sys
from pathlib import Path

from tokenmill import storage
from tokenmill.base.environment import set_defaults, user_variable, variable
from tokenmill.base.jit.folders import node_folder
from tokenmill.run_folder.jobs.job import Task

_NUM_COLLECTIVES = 2000  # the number of recent collectives that the recorder keeps
_PIPE_VARIABLE = "TORCH_NCCL_DEBUG_INFO_PIPE_FILE"
_FILE_VARIABLE = "TORCH_FR_DUMP_TEMP_FILE"
_SIZE_VARIABLE = "TORCH_FR_BUFFER_SIZE"
# Former names of the variables. torch still reads them, but prefers the new names.
_FORMER_FILE_VARIABLE = "TORCH_NCCL_DEBUG_INFO_TEMP_FILE"
_FORMER_SIZE_VARIABLE = "TORCH_NCCL_TRACE_BUFFER_SIZE"


def start_flight_recorder(task: Task) -> None:
    """Enable the flight recorder through the environment variables that the user has not set.

    Call this before NCCL's process group is created.
    """
    values = {"TORCH_NCCL_DUMP_ON_TIMEOUT": "1"}
    values[_PIPE_VARIABLE] = str(node_folder() / f"flight-{os.getpid()}-")
    if not variable(_FORMER_SIZE_VARIABLE):
        values[_SIZE_VARIABLE] = str(_NUM_COLLECTIVES)
    if storage.is_local(task.job_url) and not (
        user_variable(_FILE_VARIABLE) or variable(_FORMER_FILE_VARIABLE)
    ):
        folder = storage.local_path(task.job_url).absolute() / "flight_recorder" / task.attempt
        storage.make_folders(str(folder))
        # Without this setting, a process would keep the folder of its first job. With it, torch does not
        # append the rank to the file name.
        values["TORCH_FR_DUMP_DYNAMIC_FILE_NAME"] = "1"
        values[_FILE_VARIABLE] = str(folder / f"rank_{task.rank}")
    set_defaults(values)
    if not user_variable(_PIPE_VARIABLE):
        atexit.register(_pipe_of(task).unlink, missing_ok=True)


def request_flight_record(task: Task) -> None:
    """Ask torch to dump this rank's flight record, without waiting. The dump takes about a second."""
    if not variable(_PIPE_VARIABLE):
        return
    with contextlib.suppress(OSError):  # nothing reads the pipe: this rank does not use NCCL
        descriptor = os.open(_pipe_of(task), os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(descriptor, b"1\n")
        finally:
            os.close(descriptor)
        prefix = user_variable(_FILE_VARIABLE) or variable(_FORMER_FILE_VARIABLE)
        destination = f"{prefix}{task.rank}" if prefix else variable(_FILE_VARIABLE) or "torch's cache"
        task.log.info("NCCL's flight recorder writes to %s", destination)


def may_await_collective() -> bool:
    """Return whether this rank may be waiting in a collective.

    Returns False only if the flight recorder shows that all collectives that the rank has started are
    complete.
    """
    dump = getattr(sys.modules.get("torch._C._distributed_c10d"), "_dump_nccl_trace_json", None)
    if dump is None:
        return True
    try:
        # Without the collectives torch only copies counters, and does not query the GPU.
        groups = json.loads(dump(includeCollectives=False))["pg_status"].values()
        has_pending = [
            group["last_enqueued_collective"] != group["last_completed_collective"] for group in groups
        ]
    except (AttributeError, KeyError, RuntimeError, TypeError, ValueError):  # the format is private to torch
        return True
    is_recorder_off = not has_pending  # it then lists no process group
    return is_recorder_off or any(has_pending)


def _pipe_of(task: Task) -> Path:
    return Path(f"{variable(_PIPE_VARIABLE)}{task.rank}.pipe")
