"""Find the range of nodes, such as ``--nodes=4-8``, with which a user's batch script was submitted.

``--fill-allocation`` gives that range to a training, which so keeps its job folder in allocations of any
size. Once a job runs, ``squeue`` and ``scontrol`` show only the nodes that it got. So the range comes from
the script's ``#SBATCH`` lines, and from the command line of ``sbatch``, which SLURM's accounting records.
"""

import contextlib
import re

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.header.reading import read_header
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, SubmissionError

_NODES_OPTION = re.compile(r"\s(?:--nodes[= ]|-N ?)(\S+)")
_QUERY_SECONDS = 10.0


def find_node_range(
    batch_script: str, sbatch_args: str, *, is_submitted: bool = True
) -> tuple[int, int] | None:
    """Return the ends of the range, or None if the job asks for one number of nodes or that is unknown.

    Args:
        batch_script: path of the script, or "" if it is unknown.
        sbatch_args: in a dry run, the arguments that sbatch would get before the script.
        is_submitted: False in a dry run that plans for the script, and not for the job that it runs in.
    """
    nodes = _query_typed_nodes() if is_submitted else ""
    if not nodes and batch_script:
        # A dry run reports a faulty script elsewhere, and a running job may no longer find its script.
        with contextlib.suppress(ConfigError):
            nodes = read_header(batch_script, sbatch_args).read("nodes")
    ends = re.fullmatch(r"(\d+)-(\d+)", nodes)
    return (int(ends[1]), int(ends[2])) if ends else None


def _query_typed_nodes() -> str:
    """Return the value of ``--nodes`` in the command that submitted this job, or "" if there is none."""
    job_id = variable("SLURM_JOB_ID")
    if not job_id:
        return ""
    command = ["sacct", "--noheader", "--parsable2", "--allocations", "--duplicates", f"--jobs={job_id}"]
    try:
        lines = run_client([*command, "--format=SubmitLine"], timeout_seconds=_QUERY_SECONDS).splitlines()
    except SubmissionError:  # the cluster has no accounting, or a SLURM before 21.08
        return ""
    # Each start of a requeued job has a line. The last option wins, as it does for sbatch and for tokenmill.
    values = _NODES_OPTION.findall("\n".join(filter(None, lines)).rpartition("\n")[2])
    return str(values[-1]) if values else ""
