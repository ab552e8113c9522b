"""Divide the GPUs of one machine among tasks, through ``CUDA_VISIBLE_DEVICES``.

Back ends use this module where no scheduler assigns the GPUs, such as on a workstation.

    job             a task sees
    array, gpus: N  N GPUs of its own
    gang, gpus: N   all GPUs of its job, as on SLURM: NCCL needs that, and ``local_rank`` picks one
    without gpus    all GPUs; each task of an array gets a different first GPU, and reserves none.
                    A gang with more ranks than GPUs runs on the CPU (``parallel.gpu_check``).

>>> share(("4", "5", "6", "7"), gpus=2, index=1), share(("4", "5", "6"), gpus=0, index=1)
(('6', '7'), ('5', '6', '4'))
"""

import functools
import importlib.util
import itertools
import logging
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variables
from tokenmill.errors import SubmissionError
from tokenmill.executors.launch import Launch
from tokenmill.executors.refusals import LOCAL_GPUS_TAG, RunCheck, RunRequest
from tokenmill.executors.task_process import VISIBLE_GPUS
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Job

CORES_PER_GPU = 4
"""CPU cores per GPU. With fewer, Python, autograd's thread and NCCL's polling threads compete for cores."""
GpuIds = tuple[str, ...]
"""Entries of ``CUDA_VISIBLE_DEVICES``: indices or UUIDs."""
# Scripts that print the number of NVIDIA or AMD GPUs. ``_count_gpus`` runs them in a subprocess.
_COUNT_NVIDIA_SCRIPT = """
import ctypes
cuda, count = ctypes.CDLL("libcuda.so.1"), ctypes.c_int()
print(0 if cuda.cuInit(0) or cuda.cuDeviceGetCount(ctypes.byref(count)) else count.value)
"""
_COUNT_AMD_SCRIPT = """
import ctypes, sys
hip, count = ctypes.CDLL(sys.argv[1]), ctypes.c_int()
print(0 if hip.hipGetDeviceCount(ctypes.byref(count)) else count.value)
"""
_COUNT_TIMEOUT_SECONDS = 120.0
_log = logging.getLogger("tokenmill.driver")


def visible_gpus() -> GpuIds:
    """Return the GPUs that this process may use: those in ``CUDA_VISIBLE_DEVICES``, or all if unset."""
    listed = variables().get(VISIBLE_GPUS)
    if listed is None:
        return tuple(map(str, range(_count_gpus())))
    entries = (entry.strip() for entry in listed.split(","))
    # CUDA ignores everything from the first invalid entry on, such as -1 or SLURM's NoDevFiles
    valid = itertools.takewhile(
        lambda entry: entry.isdecimal() or entry.startswith(("GPU-", "MIG-")), entries
    )
    return tuple(dict.fromkeys(valid))


def were_gpus_given() -> bool:
    """Return whether SLURM has allocated GPUs to this process, or the process sees any GPU.

    The result is True even if torch cannot use those GPUs.
    """
    allocation_variables = ("SLURM_STEP_GPUS", "SLURM_JOB_GPUS")
    has_allocated_gpus = any(map(variables().get, allocation_variables))
    return has_allocated_gpus or bool(visible_gpus())


def _find_hip() -> str:
    """Return the path of AMD's HIP runtime library if torch is a ROCm build, else "".

    No other build of torch can use AMD GPUs.
    """
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return ""
    folder = Path(spec.origin).with_name("lib")
    if not (folder / "libtorch_hip.so").exists():
        return ""
    # Wheels bundle the runtime. Other builds link to the system's copy, whose symbols are found through
    # libc10_hip.so.
    return str(min(folder.glob("libamdhip64.so*"), default=folder / "libc10_hip.so"))


@functools.cache
def _count_gpus() -> int:
    """Count this machine's GPUs by asking the GPU driver in a subprocess.

    A process that has initialised CUDA ignores later changes to ``CUDA_VISIBLE_DEVICES``.
    """
    hip_library = _find_hip()
    script_arguments = [_COUNT_AMD_SCRIPT, hip_library] if hip_library else [_COUNT_NVIDIA_SCRIPT]
    command = python_command("-I", "-S", "-c", *script_arguments)
    try:
        process = subprocess.run(
            command, capture_output=True, text=True, timeout=_COUNT_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return 0
    return int(process.stdout) if process.stdout.strip().isdecimal() else 0


def share(ids: GpuIds, *, gpus: int, index: int) -> GpuIds:
    """Return the GPUs for the array task with this index on its machine.

    Returns an empty tuple if too few GPUs are left. With ``gpus=0``, returns all GPUs, rotated by ``index``.
    """
    if not gpus:
        first = index % max(1, len(ids))
        return ids[first:] + ids[:first]
    task_ids = ids[index * gpus : (index + 1) * gpus]
    return task_ids if len(task_ids) == gpus else ()


def gpus_of(job: Job, num_tasks: int) -> int:
    """Return the total number of GPUs that ``num_tasks`` tasks of a job request."""
    return round(num_tasks * job.resources.mean_gpus)


def read_device(job: Job) -> str:
    """Return the ``device`` option of a built-in job, or "" for custom code or if it is not set."""
    if not job.kind.is_built_in:
        return ""
    engine = job.config.get("engine") or {}
    return str(job.config.get("device") or engine.get("device", ""))


def warn_of_shortage(job: Job, num_tasks: int, ids: GpuIds) -> None:
    """Warn if ``num_tasks`` tasks of a job request more GPUs than this machine has."""
    wanted = gpus_of(job, num_tasks)
    if wanted and not ids:
        _log.warning(
            "job %s asks for GPUs, but none is visible on this machine: it runs on the CPU. Use a cluster "
            "with --site NAME, or accept this with --set jobs.%s.resources.gpus=0",
            job.name,
            job.name,
        )
    elif wanted > len(ids):
        _log.warning(
            "job %s asks for %d GPUs on this machine, which has %d: NCCL refuses ranks that share a GPU",
            job.name,
            wanted,
            len(ids),
        )


@dataclass(frozen=True)
class _Reservation:
    """GPUs that a launch holds for as long as its process is alive."""

    ids: GpuIds
    launch: Launch
    is_alive: Callable[[], bool]


class GpuPool:
    """Tracks which of the visible GPUs are reserved by the tasks of one driver."""

    def __init__(self) -> None:
        self._reservations: list[_Reservation] = []
        self._warned: set[str] = set()  # names of the jobs for which a warning was logged

    @functools.cached_property
    def ids(self) -> GpuIds:
        """All GPUs of the pool."""
        return visible_gpus()

    def _find_free(self) -> GpuIds:
        """Drop the reservations of ended launches, and return the GPUs that are not reserved."""
        self._reservations = [reservation for reservation in self._reservations if reservation.is_alive()]
        held = {gpu for reservation in self._reservations for gpu in reservation.ids}
        return tuple(gpu for gpu in self.ids if gpu not in held)

    def room(self, job: Job, num_tasks: int) -> int:
        """Return how many of the job's ``num_tasks`` tasks can start on the GPUs that are free now.

        On a machine without GPUs, all tasks may start, after a warning.

        Raises:
            SubmissionError: the machine will never have enough GPUs.
        """
        self._refuse_job(job, num_tasks)
        if not job.resources.mean_gpus:  # it reserves none
            return num_tasks

        # On a machine without GPUs, the job runs on the CPU.
        if not self.ids:
            if job.name not in self._warned:
                self._warned.add(job.name)
                warn_of_shortage(job, num_tasks, ())
            return num_tasks

        return self._count_fitting_tasks(job, num_tasks)

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return a refusal for each job that this machine's GPUs can never run."""
        check = RunCheck()
        for job in request.jobs:
            with check.collecting(job.name):
                self._refuse_job(job, max(1, job.resources.tasks))
        return check

    def _refuse_job(self, job: Job, num_tasks: int) -> None:
        """Raise ``SubmissionError`` if the machine has GPUs, but can never give a job those that it needs."""
        if not job.resources.mean_gpus:
            # Each rank of a gang on "cuda" needs its own GPU, even if the job requests none.
            is_cuda_gang = job.layout == "gang" and read_device(job).startswith("cuda")
            if is_cuda_gang and 0 < len(self.ids) < num_tasks:
                raise _too_few(job, num_tasks, self.ids)
        elif self.ids:
            _refuse_hip_variable(job)
            min_gpus = _count_min_gpus(job, num_tasks)
            if min_gpus > len(self.ids):
                raise _too_few(job, min_gpus, self.ids)

    def _count_fitting_tasks(self, job: Job, num_tasks: int) -> int:
        """Return how many tasks of a job that requests GPUs can start now, or 0 if the job has to wait."""
        min_gpus = _count_min_gpus(job, num_tasks)
        num_free = len(self._find_free())
        if num_free >= gpus_of(job, num_tasks):
            return num_tasks
        # A launch cannot grow later, so it waits for the GPUs of complete jobs, whose tasks will soon exit.
        if any(has_manifest(reservation.launch.folder.url) for reservation in self._reservations):
            return 0
        if num_free < min_gpus and job.name not in self._warned:
            self._warned.add(job.name)
            holders = sorted({reservation.launch.folder.job.name for reservation in self._reservations})
            _log.warning("job %s is waiting for the GPUs held by %s", job.name, ", ".join(holders))
        return 0 if job.layout == "gang" else num_free // min_gpus

    def choose(self, launch: Launch) -> GpuIds:
        """Return free GPUs for all tasks of a launch, or an empty tuple if it requests none."""
        wanted = gpus_of(launch.folder.job, launch.num_tasks)
        return self._find_free()[:wanted] if wanted else ()

    def of_tasks(self, launch: Launch) -> list[GpuIds]:
        """Return the GPUs that each task of a launch should see.

        An empty tuple means that the task's environment is left unchanged.
        """
        job = launch.folder.job
        chosen = self.choose(launch)
        if job.layout == "gang" or launch.num_tasks == 1:
            return [chosen] * launch.num_tasks
        ids = chosen if job.resources.gpus else self.ids
        return [share(ids, gpus=job.resources.gpus, index=index) for index in range(launch.num_tasks)]

    def reserve(self, ids: GpuIds, launch: Launch, is_alive: Callable[[], bool]) -> None:
        """Reserve GPUs for a launch while ``is_alive`` returns True, if its job requests GPUs."""
        if launch.folder.job.resources.mean_gpus:
            self._reservations.append(_Reservation(ids, launch, is_alive))


def _count_min_gpus(job: Job, num_tasks: int) -> int:
    """Return the GPUs with which a job can start: those of a whole gang, or of one task of an array."""
    return gpus_of(job, num_tasks if job.layout == "gang" else 1)


def _refuse_hip_variable(job: Job) -> None:
    """Raise ``SubmissionError`` if ``HIP_VISIBLE_DEVICES`` is set and torch is a ROCm build.

    ROCm then ignores ``CUDA_VISIBLE_DEVICES``, so all tasks would use the same GPU.
    """
    listed = variables().get("HIP_VISIBLE_DEVICES")
    if listed and _find_hip():
        raise SubmissionError(
            "ROCm's HIP_VISIBLE_DEVICES would override the GPUs that each task is given",
            where=f"job {job.name}",
            expected=f"the GPUs in {VISIBLE_GPUS}",
            got=f"HIP_VISIBLE_DEVICES={listed}",
            fix=f"export {VISIBLE_GPUS}={listed}; unset HIP_VISIBLE_DEVICES",
            tag=LOCAL_GPUS_TAG,
        )


def _too_few(job: Job, wanted: int, ids: GpuIds) -> SubmissionError:
    """Return the error for a job that needs more GPUs than this machine has, with a suggested fix."""
    setting = f"--set jobs.{job.name}.resources"
    if job.resources.parts:
        smaller_request = f"fewer GPUs in {setting}.parts"
    elif job.layout == "gang" and job.resources.gpus <= len(ids):
        smaller_request = f"{setting}.tasks={len(ids) // max(1, job.resources.gpus)}"
    else:
        smaller_request = f"{setting}.gpus={len(ids)}"
    return SubmissionError(
        "this machine has too few GPUs",
        where=f"job {job.name}",
        expected=f"{wanted} GPUs for {'the gang' if job.layout == 'gang' else 'one task'}",
        got=f"{len(ids)}: {','.join(ids)}",
        fix=f"{smaller_request}, or --site NAME",
        tag=LOCAL_GPUS_TAG,
    )
