"""Find the MPI launcher, and build the commands that start the ranks.

The launcher must match the MPI library that mpi4py loads (MPICH or Open MPI). On a single machine the MPI
executor uses mpiexec. In a SLURM allocation it uses srun, with the library's process management interface
(PMI).
"""

import importlib.util
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tokenmill.base.child_python import python_command, same_path_command
from tokenmill.base.environment import variable
from tokenmill.base.installer import extra_hint
from tokenmill.errors import MissingExtraError, SubmissionError
from tokenmill.executors.launch import Launch
from tokenmill.executors.machine_gpus import CORES_PER_GPU
from tokenmill.executors.task_process import allocated_tasks
from tokenmill.run_folder.jobs.job import Job

PMI = {"MPICH": "pmi2", "Open MPI": "pmix"}
"""MPI library -> process management interface that srun must provide."""
START_SECONDS = 120.0
"""Time for the ranks to connect and start working. After that, the launch has failed."""
REFUSED = "refused.json"
"""File in a launch's folder with the error of a failed MPI world check."""
STARTED = "started.json"
"""File in a launch's folder that rank 0 writes once the MPI world has passed its check."""
_PROGRAM_SECONDS = 60.0


@dataclass(frozen=True, kw_only=True)
class MpiLauncher:
    """The program that starts MPI ranks."""

    program: str
    """The path of mpiexec, or ``srun``."""
    library: str
    """The MPI library that mpi4py loads: a key of ``PMI``."""
    pmi: str = ""
    """Value of ``srun --mpi``; empty for mpiexec."""


def start_command(starter: MpiLauncher, job: Job, num_ranks: int, words: Sequence[str]) -> list[str]:
    """Return the mpiexec or srun command that runs the command ``words`` on every rank."""
    if starter.pmi:
        cores = _choose_cores(job, num_ranks)
        # With --overlap, a job does not have to wait for the SLURM steps of another job.
        flags = [f"--mpi={starter.pmi}", f"--ntasks={num_ranks}", f"--cpus-per-task={cores}"]
        flags += ["--overlap", "--kill-on-bad-exit=1", "--export=ALL", "--input=0"]
    else:
        flags = ["-n", str(num_ranks)]
        if starter.library == "Open MPI":  # it would refuse more ranks than cores, and pin each to one core
            flags = ["--oversubscribe", "--bind-to", "none", *flags]
    return [starter.program, *flags, *words]


def _choose_cores(job: Job, num_ranks: int) -> int:
    """Return the number of cores to which srun binds each rank.

    srun refuses a step that asks for more cores than the allocation has.
    """
    if "cpus" not in job.sized or num_ranks > allocated_tasks():
        return job.resources.cpus
    # The recipe leaves the number of cores open, so fit it to the allocation.
    return min(CORES_PER_GPU * job.resources.gpus, int(variable("SLURM_CPUS_PER_TASK") or 1))


def rank_command(launch: Launch, starter: MpiLauncher) -> list[str]:
    """Return the command that each rank runs."""
    words = same_path_command("tokenmill.backends.mpi.rank", flags=["-u"])
    words += ["--job-folder", launch.folder.url]
    words += ["--launch", launch.token, "--ranks", str(launch.num_tasks)]
    # Standard input closes when the driver exits, but Open MPI's mpiexec does not forward that reliably.
    return words if starter.library == "Open MPI" else [*words, "--end-with-stdin"]


def library_of(version: str) -> str:
    """Name of an MPI library, from its version string.

    Raises:
        SubmissionError: the library is not supported.
    """
    for name in PMI:
        if version.startswith(name):
            return name
    raise SubmissionError(
        "tokenmill does not support this MPI library",
        where="mpi4py",
        expected=" or ".join(PMI),
        got=version.strip().partition("\n")[0] or "nothing",
        fix=f"{extra_hint('mpi')} installs MPICH",
    )


def pmi_of(library: str, offered: str) -> str:
    """Return the ``srun --mpi`` value for an MPI library, given the output of ``srun --mpi=list``.

    Raises:
        SubmissionError: srun lacks the plugin that the library needs.
    """
    words = offered.replace(",", " ").split()
    if PMI[library] in words:
        return PMI[library]
    fixes = [f"install an MPI library for {pmi}: {name}" for name, pmi in PMI.items() if pmi in words]
    raise SubmissionError(
        f"srun cannot start ranks of {library}",
        where="srun --mpi=list",
        expected=PMI[library],
        got=" ".join(words) or "nothing",
        fix="; ".join(fixes) or "ask your administrator for SLURM's MPI plugin, or use --executor slurm",
    )


def _output_of(command: Sequence[str], purpose: str) -> str:
    try:
        process = subprocess.run(
            command, capture_output=True, text=True, timeout=_PROGRAM_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise SubmissionError(
            f"{command[0]} could not be run, or timed out", where=purpose, got=str(error)
        ) from error
    if process.returncode:
        raise SubmissionError(
            f"cannot {purpose}",
            got=" ".join(process.stderr.split()[-40:]) or f"exit code {process.returncode}",
            fix=f"{extra_hint('mpi')}, or load an MPI library that mpi4py finds",
        )
    return process.stdout + process.stderr  # srun lists on stderr


def find_launcher(*, allocated: bool) -> MpiLauncher:
    """Find the MPI launcher: srun inside a SLURM allocation (``allocated``), else mpiexec.

    Raises:
        MissingExtraError: mpi4py is not installed.
        SubmissionError: there is no supported MPI library, or no launcher for it.
    """
    if importlib.util.find_spec("mpi4py") is None:
        raise MissingExtraError.of("mpi4py", "mpi", "--executor mpi")
    # in a subprocess: the driver is not a rank, and loading MPI has side effects
    code = "import mpi4py; mpi4py.rc.initialize = False; from mpi4py import MPI"
    version_command = python_command("-c", f"{code}; print(MPI.Get_library_version())")
    library = library_of(_output_of(version_command, "load an MPI library"))
    if allocated:
        offered = _output_of(["srun", "--mpi=list"], "list the MPI plugins of srun")
        return MpiLauncher(program="srun", library=library, pmi=pmi_of(library, offered))
    # Look next to Python first: pip puts mpiexec there, with the library that mpi4py prefers.
    program = shutil.which("mpiexec", path=str(Path(sys.executable).parent)) or shutil.which("mpiexec")
    if program is None:
        raise SubmissionError(
            "mpiexec is not on PATH",
            expected=f"mpiexec of {library}",
            fix=f"{extra_hint('mpi')}, or load the cluster's MPI",
        )
    return MpiLauncher(program=program, library=library)


def start_fix(library: str) -> str:
    """Return the advice to show when MPI ranks do not connect to each other.

    ``library`` is a key of ``PMI`` or a version string.
    """
    return (
        f"start ranks with the mpiexec of {library}, the library that mpi4py loads, "
        f"or with srun --mpi={PMI.get(library, 'pmi2 or pmix')}"
    )
