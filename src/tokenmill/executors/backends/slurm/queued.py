"""Changes to jobs that are queued already: they learn of the nodes that were excluded meanwhile."""

import contextlib
import logging
from collections.abc import Sequence

from tokenmill.errors import SubmissionError
from tokenmill.executors.backends.slurm.client import run_client
from tokenmill.executors.backends.slurm.hostlist import expand_hostlist
from tokenmill.executors.nodes.exclusions import affordable

__all__ = ["nodes_of_partitions", "update_exclusions"]

_log = logging.getLogger("tokenmill.slurm")


def nodes_of_partitions(partitions: str | None) -> set[str]:
    """Return the nodes of some partitions, or with None of all; nothing if SLURM does not answer."""
    with contextlib.suppress(SubmissionError):
        answer = run_client(["sinfo", "--all", "--noheader", "--format=%R|%N"])
        rows = [line.strip().partition("|") for line in answer.splitlines()]
        lists = [nodes for name, _, nodes in rows if partitions is None or name in partitions.split(",")]
        return {node for nodes in lists for node in expand_hostlist(nodes)}
    return set()


def update_exclusions(names: Sequence[str], excluded: Sequence[str], cleared: Sequence[str] = ()) -> bool:
    """Make pending jobs avoid the excluded nodes; return False if that has to be tried again.

    Args:
        names: the names of the jobs at the scheduler.
        excluded: nodes to avoid, oldest first, besides those that a job avoids for other reasons.
        cleared: nodes that the jobs may use again.
    """
    if not names:
        return True
    query = ["squeue", "--all", "--noheader", "--states=PENDING", f"--name={','.join(names)}"]
    partitions: dict[str, set[str]] = {}
    try:
        for line in run_client([*query, "--format=%i|%D|%P|%x"]).splitlines():
            job_id, num_nodes, partition, listed = line.strip().split("|")
            if partition not in partitions:
                partitions[partition] = nodes_of_partitions(partition)
            before = set(expand_hostlist(listed)) - {"(null)"}
            others = before - {*excluded, *cleared}
            nodes = partitions[partition] - others
            wanted = others | set(affordable(excluded, nodes=nodes, num_needed=int(num_nodes.split("-")[0])))
            if wanted != before:
                array_id = job_id.partition("_")[0]  # an array's id stands for all its pending tasks
                run_client(
                    ["scontrol", "update", f"JobId={array_id}", f"ExcNodeList={','.join(sorted(wanted))}"]
                )
    except SubmissionError as error:
        _log.info("queued jobs do not know of the excluded nodes yet: %s: %s", error.what, error.got)
        return False
    return True
