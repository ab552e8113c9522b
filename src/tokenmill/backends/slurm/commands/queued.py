"""Update jobs that are already queued, so that they avoid nodes that were excluded since.

A run excludes nodes on which its tasks have failed. The SLURM executor and a gang job's supervisor call this
module to apply those exclusions, while leaving each job enough nodes to start.
"""

import logging
import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.nodes.exclusions import affordable
from tokenmill.executors.sites.hostlist import expand_hostlist

_UNAVAILABLE = re.compile(r"down|drain|fail|inval|\*")
"""States in sinfo(1); an asterisk marks a node that does not respond."""
_log = logging.getLogger("tokenmill.slurm")


@dataclass(frozen=True)
class PartitionNodes:
    """The nodes of one or more partitions. Both sets are empty if SLURM did not answer."""

    names: frozenset[str] = frozenset()
    unavailable: frozenset[str] = frozenset()
    """The nodes that are down, drained, failing or not responding."""

    def affordable(
        self, excluded: Sequence[str], num_needed: int, taken: Set[str] = frozenset()
    ) -> list[str]:
        """Return the nodes in ``excluded`` that a job can avoid and still get ``num_needed`` nodes.

        The nodes in ``taken`` are treated as unavailable to the job.
        """
        unavailable = self.unavailable | taken
        return affordable(excluded, nodes=self.names, num_needed=num_needed, unavailable=unavailable)


def nodes_of_partitions(partitions: str | None) -> PartitionNodes:
    """Return the nodes of a comma-separated list of partitions, or of all partitions for None."""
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
    """Return a set with this driver's node if it runs as a SLURM job, else an empty set.

    A gang job cannot count on that node, since it may need the core that the driver holds.
    """
    return {variable("SLURMD_NODENAME")} - {""}


def update_exclusions(
    jobs: Mapping[str, int],
    excluded: Sequence[str],
    cleared: Sequence[str] = (),
    taken: Set[str] = frozenset(),
) -> bool:
    """Make pending jobs avoid the excluded nodes, and return False if a retry is needed.

    Args:
        jobs: the number of nodes that each job needs, by SLURM job name. squeue cannot supply it: after
            a requeue, it reports only the nodes that the job had left.
        excluded: nodes to avoid, oldest first. Nodes that a job excludes for other reasons stay excluded.
        cleared: nodes that the jobs may use again.
        taken: nodes that the jobs cannot count on.
    """
    if not jobs:
        return True
    query = ["squeue", "--all", "--noheader", "--states=PENDING", f"--name={','.join(jobs)}"]
    partitions: dict[str, PartitionNodes] = {}
    try:
        for line in run_client([*query, "--format=%i|%j|%P|%x"]).splitlines():
            job_id, name, partition, excluded_hostlist = line.strip().split("|")
            if partition not in partitions:
                partitions[partition] = nodes_of_partitions(partition)
            old_exclusions = set(expand_hostlist(excluded_hostlist)) - {"(null)"}
            # Nodes that the job excludes for other reasons, such as a flag of the site.
            unrelated = old_exclusions - {*excluded, *cleared}
            avoidable = partitions[partition].affordable(excluded, jobs[name], unrelated | taken)
            new_exclusions = unrelated | set(avoidable)
            if new_exclusions != old_exclusions:
                array_id = job_id.partition("_")[0]  # an array's id covers all its pending tasks
                node_list = ",".join(sorted(new_exclusions))
                run_client(["scontrol", "update", f"JobId={array_id}", f"ExcNodeList={node_list}"])
    except SubmissionError as error:
        _log.info("cannot update the excluded nodes of queued jobs yet: %s: %s", error.what, error.got)
        return False
    return True
