"""Set up the process of a task: its secrets, its output and its environment variables.

Workers and back ends call these functions. They are gathered here because only this module and
``base.environment`` use ``os.environ``.
"""

import atexit
import gc
import logging
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import tokenmill
from tokenmill import storage
from tokenmill.base.environment import set_defaults, variable, variables
from tokenmill.base.jit.folders import user_cache
from tokenmill.errors import GangError, VersionError
from tokenmill.executors.frozen import loader
from tokenmill.run_folder import secrets
from tokenmill.run_folder.evidence.earlier import OTHER_IMAGE_MESSAGE
from tokenmill.run_folder.files.logs import RunLog
from tokenmill.run_folder.files.paths import split_job_url
from tokenmill.run_folder.files.versions import code_digest
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.secrets.declared import run_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams
from tokenmill.storage.beneath import open_unless_link

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
_PARENT_POLL_SECONDS = 0.5
_YOUNG_OBJECTS = 10_000
"""Allocations between two garbage collections. Not higher, because cyclic garbage may hold tensors."""
_log = logging.getLogger("tokenmill.worker")


def enter_container(code: str) -> None:
    """Prepare a task that runs in a container, and check that the image has the driver's tokenmill.

    ``code`` is the digest of the driver's tokenmill source. The user's modules are made importable from the
    run's snapshot, and Numba gets a default cache folder.
    """
    if code != code_digest():
        raise VersionError(
            OTHER_IMAGE_MESSAGE,
            where=str(Path(tokenmill.__file__).parent),
            expected=f"source with digest {code}",
            got=f"tokenmill {tokenmill.__version__} with digest {code_digest()}",
            fix="build the image with the tokenmill version that submits the run; then tokenmill resume",
        )
    if snapshot := sys._xoptions.get(loader.IMAGE_OPTION):
        os.environ["PYTHONPATH"] = python_path(f"{snapshot}/modules")  # for this task's children
        loader.import_modules_from(str(snapshot))
    set_defaults({"NUMBA_CACHE_DIR": str(user_cache() / "kernels")})


def load_secrets(job_url: str) -> dict[str, str]:
    """Put the secrets of a job's run into the environment, and return them.

    Raises the same errors as ``install_secrets``.
    """
    values = secrets.load(secrets.files_of_job(job_url))
    os.environ.update(values)
    return values


def install_secrets(folder: JobFolder, *, streams: bool = True) -> None:
    """Put the run's secrets into the environment, and keep secrets out of what this process writes.

    Args:
        folder: the job's folder, whose records and logs are redacted.
        streams: redact standard output and error too; only if they belong to this task.

    Raises:
        ConfigError: the file of a secret is missing, empty, or readable by others.
    """
    values = load_secrets(folder.url)
    declared = run_redactor(folder.run_url)
    folder.redactor = redactor(values.values()) | declared
    if streams:
        sys.stdout = folder.redactor.stream(sys.stdout)
        sys.stderr = folder.redactor.stream(sys.stderr)
    else:  # under torchrun, the command has started before the run's secrets were recorded
        hide_in_streams(declared.text)


def redactor(values: Iterable[str] = ()) -> secrets.Redactor:
    """Return a redactor for these values and for environment variables whose names suggest a secret."""
    return secrets.Redactor([*values, *secrets.secret_values(os.environ)])


def log_to_stdout() -> None:
    """Send the worker's log lines to standard output, which the scheduler saves."""
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    _log.addHandler(handler)
    _log.setLevel(logging.INFO)
    _log.propagate = False  # keeps the worker's lines out of an attempt's log
    # These unused record fields cost a third of the time per log line.
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False


def name_task_in_log(task: int) -> None:
    """Prefix the worker's log lines with its task index, since a pool's workers share one output."""
    for handler in _log.handlers:
        handler.setFormatter(logging.Formatter(f"%(asctime)s task {task}: %(message)s"))


def redirect_to_log(job_url: str, url: str) -> None:
    """Append this process's standard output and error to the log ``url`` of a job, until the process ends."""
    path = RunLog(split_job_url(job_url).run_url, url).path
    storage.make_folders(str(path.parent))
    redirect_output(str(path))


def redirect_output(path: str) -> None:
    """Append this process's standard output and error to a local file."""
    descriptor = open_unless_link(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)


def collect_less_often() -> None:
    """Make garbage collection less frequent, since it takes a third of the time of importing torch."""
    gc.set_threshold(_YOUNG_OBJECTS)
    atexit.register(gc.freeze)  # skips the collection at exit


def watch_parent(parent: int, action: Callable[[], None]) -> None:
    """Start a daemon thread that calls ``action`` when the parent process has exited."""

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_PARENT_POLL_SECONDS)
        action()

    threading.Thread(target=watch, name="watch-parent", daemon=True).start()


def show_gpus(ids: Sequence[str]) -> None:
    """Restrict CUDA to these GPUs, or do nothing if ``ids`` is empty.

    Call this before CUDA is initialised.
    """
    if ids:
        os.environ[VISIBLE_GPUS] = ",".join(ids)


def python_path(*first: str) -> str:
    """Return ``PYTHONPATH`` with the entries ``first`` prepended, and without code snapshots."""
    entries = variable("PYTHONPATH").split(":") if variable("PYTHONPATH") else []
    return ":".join([*first, *(entry for entry in entries if not loader.is_snapshot(entry))])


def environment(names: Collection[str]) -> dict[str, str]:
    """Return the named environment variables, and those that SLURM's own programs need.

    A driver that is itself a job does not pass on the variables of its own allocation.
    """
    prefixes: tuple[str, ...] = ("SBATCH_", "SPANK_", "FAKE_SLURM_")
    if "SLURM_JOB_ID" not in os.environ:
        prefixes += ("SLURM_",)
    wanted = {*names, "PATH", "LD_LIBRARY_PATH", "SLURM_CONF"}
    values = variables() | ({"PYTHONPATH": python_path()} if variable("PYTHONPATH") else {})
    return {name: value for name, value in values.items() if name in wanted or name.startswith(prefixes)}


def allocated_tasks() -> int:
    """Return the number of tasks in the SLURM allocation of this process, or 0 outside an allocation."""
    if "SLURM_JOB_ID" not in os.environ:
        return 0
    # SLURM_NTASKS is set only if a task count was requested. SLURM_TASKS_PER_NODE has the form "2(x3),1",
    # which means 2 tasks on each of 3 nodes and 1 task on a fourth.
    counts = variable("SLURM_NTASKS") or variable("SLURM_TASKS_PER_NODE") or "1"
    return sum(int(tasks) * int(nodes or 1) for tasks, nodes in re.findall(r"(\d+)(?:\(x(\d+)\))?", counts))


@dataclass(frozen=True, kw_only=True)
class TorchrunRank:
    """Rank of a process started by torchrun."""

    rank: int
    world_size: int
    local_rank: int


def torchrun_rank() -> TorchrunRank:
    """Return the rank of this process, from the variables that torchrun sets.

    Raises:
        GangError: a variable is missing, so torchrun has not started this process.
    """
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK")
    if missing := [name for name in names if not os.environ.get(name, "").isdigit()]:
        raise GangError(
            "this process was not started by torchrun",
            where="--executor torchrun",
            expected=", ".join(names),
            got=f"{', '.join(missing)} not set",
            fix="torchrun --nproc-per-node N --no-python tokenmill run ..., or choose another executor",
        )
    rank, world_size, local_rank = (int(os.environ[name]) for name in names)
    return TorchrunRank(rank=rank, world_size=world_size, local_rank=local_rank)
