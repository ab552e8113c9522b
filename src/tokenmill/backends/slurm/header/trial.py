"""Ask SLURM whether it would accept a job, with ``sbatch --test-only``, which queues nothing.

The answer is not quite that of a real submission. A trial also fails if the nodes that the job needs are
down, and it passes a time above the partition's limit, with which the job would wait forever.
"""

import re
from typing import NamedTuple

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, count_gpus
from tokenmill.backends.slurm.commands.client import NO_ANSWER, run_program
from tokenmill.backends.slurm.header.reading import BatchHeader
from tokenmill.backends.slurm.header.request import NodeRequest, read_request
from tokenmill.base.environment import variables
from tokenmill.errors import SubmissionError
from tokenmill.executors.sites.hostlist import expand_hostlist
from tokenmill.executors.waiting.reasons import find_wait_cause
from tokenmill.run_folder.reporting.units import counted

_START = re.compile(r"using (\d+) processors on nodes (\S+) in partition (\S+)")
_NO_NODES = re.compile(
    r"node configuration is not available|partition configuration not available|nodes are busy"
    r"|node not available|More processors requested than permitted",
    re.IGNORECASE,
)
"""Refusals that mean either that no node is large enough, or that the suitable nodes are down."""
_INVALID = re.compile(
    r"invalid (partition|account|qos|feature|generic resource|gres|--time|time limit)|time limit is invalid"
    r"|No partition specified|unrecognized option|mutually exclusive",
    re.IGNORECASE,
)
"""Refusals that waiting cannot cure. Others with the word, such as "Invalid credential", may pass."""


class TrialAnswer(NamedTuple):
    """SLURM's refusal of a job, or the allocation that it would give the job now."""

    refusal: str = ""
    partition: str = ""
    nodes: tuple[str, ...] = ()
    num_cores: int = 0
    """The cores on all nodes together."""


def try_script(header: BatchHeader) -> TrialAnswer:
    """Try a user's script with the environment that the user's own sbatch would have."""
    try:
        done = run_program(["sbatch", "--test-only", *header.arguments, header.path], variables())
    except SubmissionError as error:
        return TrialAnswer() if is_unsupported(error.got) else TrialAnswer(refusal=error.got or error.what)
    start = _START.search(done.stderr + done.stdout)
    if start is None:
        return TrialAnswer()
    return TrialAnswer(partition=start[3], nodes=tuple(expand_hostlist(start[2])), num_cores=int(start[1]))


def is_unsupported(refusal: str) -> bool:
    """Return whether sbatch is a cluster's wrapper that offers no trials."""
    return "option '--test-only'" in refusal


def is_temporary(refusal: str) -> bool:
    """Return whether a refusal comes from the cluster's current state, such as a drained partition."""
    cause = find_wait_cause(refusal)
    is_silent = NO_ANSWER.search(refusal) or "did not answer" in refusal
    return bool(is_silent or (cause and cause.passes))


def is_final(refusal: str, header: BatchHeader, cluster: ClusterFacts) -> bool:
    """Return whether a refusal is known to be one that waiting does not cure. Any other may pass."""
    if is_temporary(refusal):
        return False
    if lacks_nodes(refusal):  # SLURM queues a job for which some node is large enough
        has_listed_nodes = bool(list_node_types(header, cluster))
        request = read_cluster_request(header, cluster)
        return has_listed_nodes and not count_fitting_nodes(request, header, cluster)
    return bool(_INVALID.search(refusal))


def read_cluster_request(header: BatchHeader, cluster: ClusterFacts) -> NodeRequest:
    """Return a job's request, with its GPUs on the largest nodes if it leaves the number of nodes open."""
    gpu_counts = [count_gpus(node["gres"]) for node in list_node_types(header, cluster)]
    return read_request(header, max_node_gpus=max(gpu_counts, default=0))


def lacks_nodes(refusal: str) -> bool:
    """Return whether SLURM has found no nodes for a job, which may be because they are down."""
    return bool(_NO_NODES.search(refusal))


def count_fitting_nodes(request: NodeRequest, header: BatchHeader, cluster: ClusterFacts) -> int:
    """Count the nodes of a job's partitions that are large enough for it, including nodes that are down."""
    gpu_options = " ".join(map(header.read, ("gres", "gpus", "gpus-per-node", "gpus-per-task")))
    gpu_types = set(re.findall(r"([\w.-]*[A-Za-z][\w.-]*):\d+", gpu_options)) - {"gpu"}
    gpu_type = gpu_types.pop() if len(gpu_types) == 1 else ""
    memory_bytes = request.memory_bytes or request.cores * request.bytes_per_core
    num_nodes = 0
    for node in list_node_types(header, cluster):
        has_cores = int(node["cpus"].rstrip("+")) >= request.cores
        has_memory = int(node["memory"].rstrip("+")) * MEGABYTE >= memory_bytes
        if has_cores and has_memory and count_gpus(node["gres"], gpu_type) >= request.gpus:
            num_nodes += int(node["count"])
    return num_nodes


def list_partitions(header: BatchHeader, cluster: ClusterFacts) -> list[str]:
    """Return the partitions in which a job may run. A plugin may choose any if the job names none."""
    if header.read("partition"):
        return header.read("partition").split(",")
    if cluster.has_submit_plugin or header.read("reservation"):
        return list(cluster.partitions)
    return [cluster.default_partition]


def list_node_types(header: BatchHeader, cluster: ClusterFacts) -> list[dict[str, str]]:
    """Return sinfo's rows for the nodes of a job's partitions."""
    partitions = list_partitions(header, cluster)
    return [node for node in cluster.node_types if node["partition"] in partitions]


def describe_offer(header: BatchHeader, cluster: ClusterFacts) -> str:
    """Describe the nodes of a job's partitions, or the cluster's partitions if the job's are unknown."""
    descriptions = [
        f"{counted(int(node['count']), 'node')} with {node['cpus']} cores, {node['memory']}M and "
        f"{counted(count_gpus(node['gres']), 'GPU')} in partition {node['partition']}"
        for node in list_node_types(header, cluster)
    ]
    if not descriptions:
        return f"one of the partitions {', '.join(cluster.partitions)}"
    return f"a request that fits {'; or '.join(descriptions)}"
