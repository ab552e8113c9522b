"""Place tasks on the free cores, memory and GPUs of an allocation's nodes.

The allocation executor uses ``place_tasks`` to start jobs side by side, and ``submission`` uses it to size a
shared allocation. Nothing here queries a cluster.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tokenmill.backends.slurm.cluster.shape import choose_tasks_per_node
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.run_folder.jobs.job import Resources


@dataclass(frozen=True)
class NodeShare:
    """The tasks of one launch on one node, and the resources that they occupy there."""

    node: str
    num_tasks: int
    resources: Resources
    gpus: tuple[int, ...]
    """Indices of the tasks' GPUs among the GPUs that the allocation has on the node."""
    max_memory_bytes: int
    """The node's memory minus the requests of earlier launches, or 0 if unknown."""
    has_vni: bool = False
    """Whether the tasks' step uses one of the few virtual networks (VNIs) of a Slingshot node."""


def place_tasks(
    nodes: Mapping[str, NodeSize],
    taken: Iterable[NodeShare],
    resources: Resources,
    num_tasks: int,
    *,
    is_gang: bool,
) -> list[NodeShare]:
    """Place tasks in the room that the ``taken`` shares leave, and return one share per used node.

    For an array job, as many tasks as fit are placed. For a gang job, either all ranks are placed or the
    result is empty. A gang with a range of nodes gets the most ranks that fit, whatever ``num_tasks`` is.
    """
    shares_by_node: dict[str, list[NodeShare]] = {}
    for share in taken:
        shares_by_node.setdefault(share.node, []).append(share)
    free_slots = {
        name: _count_room(size, shares_by_node.get(name, []), resources) for name, size in nodes.items()
    }
    if resources.max_nodes:
        num_free_nodes = sum(slots >= resources.tasks_per_node for slots in free_slots.values())
        num_nodes = max((count for count in resources.node_counts if count <= num_free_nodes), default=0)
        num_tasks = num_nodes * resources.tasks_per_node
    counts = _place_ranks(free_slots, resources, num_tasks) if is_gang else _fill(free_slots, num_tasks)
    shares = []
    for name, count in counts.items():
        busy_gpus = {gpu for share in shares_by_node.get(name, []) for gpu in share.gpus}
        free_gpus = [gpu for gpu in range(nodes[name].gpus) if gpu not in busy_gpus]
        memory_bytes = _free_memory_bytes(nodes[name], shares_by_node.get(name, []))
        shares.append(
            NodeShare(name, count, resources, tuple(free_gpus[: count * resources.gpus]), memory_bytes)
        )
    return shares


def _free_memory_bytes(size: NodeSize, used: list[NodeShare]) -> int:
    return max(0, size.memory_bytes - sum(share.num_tasks * share.resources.memory_bytes for share in used))


def _count_room(size: NodeSize, used: list[NodeShare], resources: Resources) -> int:
    """Return the number of further tasks with these resources that fit on a node."""
    cores = size.cores - sum(share.num_tasks * max(1, share.resources.cpus) for share in used)
    counts = [cores // max(1, resources.cpus)]
    if size.memory_bytes and resources.memory_bytes:
        counts.append(_free_memory_bytes(size, used) // resources.memory_bytes)
    if resources.gpus:
        counts.append((size.gpus - sum(len(share.gpus) for share in used)) // resources.gpus)
    return min(counts)


def _fill(free_slots: Mapping[str, int], num_tasks: int) -> dict[str, int]:
    """Fill the nodes in order, and return the number of tasks on each used node."""
    counts = {}
    for name, capacity in free_slots.items():
        if capacity and num_tasks:
            counts[name] = min(capacity, num_tasks)
            num_tasks -= counts[name]
    return counts


def _place_ranks(free_slots: Mapping[str, int], resources: Resources, num_ranks: int) -> dict[str, int]:
    """Spread the ranks evenly over as few nodes as possible, and return the ranks per node name.

    The result is empty if the ranks do not fit.
    """
    # Try the largest number of free slots on a node first, since that needs the fewest nodes.
    for capacity in sorted(set(free_slots.values()) - {0}, reverse=True):
        ranks_per_node = resources.tasks_per_node or choose_tasks_per_node(
            num_ranks, capacity, resources.node_groups
        )
        names = [name for name in free_slots if free_slots[name] >= ranks_per_node]
        if len(names) * ranks_per_node >= num_ranks:
            return dict.fromkeys(names[: num_ranks // ranks_per_node], ranks_per_node)
    return {}
