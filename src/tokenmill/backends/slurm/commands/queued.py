"""Changes to jobs that are queued already: they learn of the nodes that were excluded meanwhile."""

import logging
import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.nodes.exclusions import affordable
from tokenmill.executors.sites.hostlist import expand_hostlist

__all__ = ["PartitionNodes", "controller_nodes", "nodes_of_partitions", "update_exclusions"]

_UNAVAILABLE = re.compile(r"down|drain|fail|inval|\*")
"""States in sinfo(1); an asterisk marks a node that does not respond."""
_log = logging.getLogger("tokenmill.slurm")


@dataclass(frozen=True)
class PartitionNodes:
    """The nodes of some partitions; none if SLURM has not answered."""

    names: frozenset[str] = frozenset()
    unavailable: frozenset[str] = frozenset()
    """Those that are down, drained or failing."""

    def affordable(
        self, excluded: Sequence[str], num_needed: int, taken: Set[str] = frozenset()
    ) -> list[str]:
        """Return the excluded nodes that a job can do without, if it cannot count on the ``taken`` ones."""
        unavailable = self.unavailable | taken
        return affordable(excluded, nodes=self.names, num_needed=num_needed, unavailable=unavailable)


def nodes_of_partitions(partitions: str | None) -> PartitionNodes:
    """Return the nodes of a comma-separated list of partitions, or with None of all."""
    try:
        answer = run_client(["sinfo", "--all", "--noheader", "--format=%R|%T|%N"])
    except SubmissionError:
        return PartitionNodes()
    names: set[str] = set()
    unavailable: set[str] = set()
    for line in answer.split():
        partition, state, hostlist = line.split("|")
        if partitions is None or partition in partitions.split(","):
            names.update(expand_hostlist(hostlist))
            unavailable.update(expand_hostlist(hostlist) if _UNAVAILABLE.search(state) else ())
    return PartitionNodes(frozenset(names), frozenset(unavailable))


def controller_nodes() -> set[str]:
    """Return the node of this driver if it is a job, since a gang may need the core that it holds."""
    return {variable("SLURMD_NODENAME")} - {""}


def update_exclusions(
    jobs: Mapping[str, int],
    excluded: Sequence[str],
    cleared: Sequence[str] = (),
    taken: Set[str] = frozenset(),
) -> bool:
    """Make pending jobs avoid the excluded nodes; return False if that has to be tried again.

    Args:
        jobs: name at the scheduler -> the nodes that it takes. After a requeue, squeue reports only those
            that the job had left.
        excluded: nodes to avoid, oldest first, besides those that a job avoids for other reasons.
        cleared: nodes that the jobs may use again.
        taken: nodes that the jobs cannot count on.
    """
    if not jobs:
        return True
    query = ["squeue", "--all", "--noheader", "--states=PENDING", f"--name={','.join(jobs)}"]
    partitions: dict[str, PartitionNodes] = {}
    try:
        for line in run_client([*query, "--format=%i|%j|%P|%x"]).splitlines():
            job_id, name, partition, listed = line.strip().split("|")
            if partition not in partitions:
                partitions[partition] = nodes_of_partitions(partition)
            before = set(expand_hostlist(listed)) - {"(null)"}
            others = before - {*excluded, *cleared}
            wanted = others | set(partitions[partition].affordable(excluded, jobs[name], others | taken))
            if wanted != before:
                array_id = job_id.partition("_")[0]  # an array's id covers all its pending tasks
                run_client(
                    ["scontrol", "update", f"JobId={array_id}", f"ExcNodeList={','.join(sorted(wanted))}"]
                )
    except SubmissionError as error:
        _log.info("queued jobs do not know of the excluded nodes yet: %s: %s", error.what, error.got)
        return False
    return True
