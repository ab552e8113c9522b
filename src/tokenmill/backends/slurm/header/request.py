"""Work out the nodes, cores, GPUs, memory and time that the options of a batch script ask for."""

import math
import re
from dataclasses import dataclass

from tokenmill.backends.slurm.cluster.limits import MEGABYTE
from tokenmill.backends.slurm.cluster.user_limits import seconds_of
from tokenmill.backends.slurm.header.reading import BatchHeader
from tokenmill.base.quantities import parse_size
from tokenmill.errors import ConfigError

_COUNT = (r"\d+", "a whole number")
_SIZE = (r"(?i)\d+([KMGT]B?)?", "a whole number with K, M, G or T, such as 64G")
_GPUS = (r"([\w.-]+:)?\d+(,([\w.-]+:)?\d+)*", "a number, or a type and a number such as a100:4")
_TIME = (
    r"(?i)(\d+-)?\d+(:\d+){0,2}|infinite|unlimited|-1",
    "minutes, HOURS:MINUTES:SECONDS or DAYS-HOURS, such as 12:00:00",
)
_FORMATS = {
    "nodes": (r"\d+[kK]?([-,:]\d+[kK]?)*", "a number, or a range such as 2-4"),
    "ntasks": _COUNT,
    "ntasks-per-node": _COUNT,
    "ntasks-per-gpu": _COUNT,
    "cpus-per-task": _COUNT,
    "cpus-per-gpu": _COUNT,
    "mincpus": _COUNT,
    "gpus": _GPUS,
    "gpus-per-node": _GPUS,
    "gpus-per-task": _GPUS,
    "gres": (r"[\w./:,=-]+", "gpu:NUMBER or gpu:TYPE:NUMBER"),
    "tres-per-task": (r"[\w./:,=@-]+", "a list such as cpu=8,gres/gpu=1"),
    "mem": _SIZE,
    "mem-per-cpu": _SIZE,
    "mem-per-gpu": _SIZE,
    "time": _TIME,
    "exclusive": (r"(?i)|user|mcs|topo|exclusive|oversubscribe", "no value, user, mcs or topo"),
}
"""For each option that decides the allocation, the pattern of its values and a description of them."""
SIZE_OPTIONS = frozenset(_FORMATS)
GUESSED_NODES_WARNING = (
    "the plan puts all GPUs on one node, but SLURM may spread them: "
    "add #SBATCH --nodes=N, or write gpus_per_node in your site"
)


@dataclass(frozen=True, kw_only=True)
class NodeRequest:
    """The allocation that a batch script asks for. Amounts are per node."""

    num_nodes: int
    has_guessed_nodes: bool
    """Whether several GPUs are taken to be on one node only because the size of a node is unknown."""
    cores: int
    names_cores: bool
    """Whether an option sets the cores. Otherwise each task gets one, or what the cluster adds."""
    gpus: int
    is_exclusive: bool
    memory_bytes: int | None
    """None if the script leaves the memory to ``bytes_per_core`` or the cluster. 0 means all of a node's."""
    bytes_per_core: int
    seconds: float
    """The time limit, or infinity if the script sets none."""


def read_request(header: BatchHeader, num_nodes: int = 0, *, max_node_gpus: int = 0) -> NodeRequest:
    """Return the allocation that a header asks for.

    ``num_nodes`` is the number of nodes that SLURM has chosen. Without it, the fewest are assumed.
    ``max_node_gpus`` is the number of GPUs that a node has, or 0 if it is unknown.

    Raises:
        ConfigError: sbatch would refuse a value.
    """
    _check_values(header)
    num_tasks = _read_count(header, "ntasks")
    tasks_per_node = _read_count(header, "ntasks-per-node")
    gpus_per_task = _count_gpus_per_task(header)
    if gpus_per_task and not num_tasks:  # sbatch derives the tasks from --gpus
        num_tasks = _sum_gpus(header.read("gpus")) // gpus_per_task
    num_nodes = num_nodes or _count_nodes(header, num_tasks, tasks_per_node)
    is_node_count_unknown = not (num_nodes or max_node_gpus)
    num_nodes = num_nodes or _count_nodes_for_gpus(header, num_tasks, max_node_gpus)
    if num_tasks:  # --ntasks-per-node is then only a maximum
        tasks_per_node = math.ceil(num_tasks / num_nodes)
    gpus = _count_gpus_per_node(header, num_nodes, tasks_per_node or 1)
    tasks_per_node = tasks_per_node or gpus * _read_count(header, "ntasks-per-gpu") or 1
    cores_per_task = _count_cores_per_task(header)
    cores = max(
        tasks_per_node * (cores_per_task or 1),
        gpus * _read_count(header, "cpus-per-gpu"),
        _read_count(header, "mincpus"),
    )
    memory_bytes = None
    if "mem" in header.options:
        memory_bytes = _read_bytes(header, "mem")
    elif "mem-per-gpu" in header.options and gpus:
        memory_bytes = gpus * _read_bytes(header, "mem-per-gpu")
    # With --exclusive=user or --exclusive=mcs, a job still gets only the cores that it asks for.
    is_exclusive = "exclusive" in header.options and header.read("exclusive").lower() not in ("user", "mcs")
    return NodeRequest(
        num_nodes=num_nodes,
        has_guessed_nodes=is_node_count_unknown and gpus > max(1, gpus_per_task),
        cores=cores,
        names_cores=bool(cores_per_task or header.options.keys() & {"cpus-per-gpu", "mincpus"}),
        gpus=gpus,
        is_exclusive=is_exclusive,
        memory_bytes=memory_bytes,
        bytes_per_core=_read_bytes(header, "mem-per-cpu"),
        seconds=seconds_of(header.read("time")),
    )


def read_node_choice(header: BatchHeader) -> dict[str, str]:
    """Return the partition, constraint and GPU type that a header sets, by the names of a site's keys."""
    choice = {
        "partition": header.read("partition"),
        "constraint": header.read("constraint"),
        "gpu_type": _read_gpu_type(header),
    }
    return {name: value for name, value in choice.items() if value}


def _read_gpu_type(header: BatchHeader) -> str:
    """Return the type of the GPUs that a header asks for, or "" if it names none or several."""
    types = set(re.findall(r"\bgpu:(?!\d+(?:,|$))([\w.-]+)", header.read("gres")))  # gpu:4 has only a count
    for name in ("gpus", "gpus-per-node", "gpus-per-task"):
        types.update(re.findall(r"([\w.-]+):\d+", header.read(name)))
    return types.pop() if len(types) == 1 else ""


def _check_values(header: BatchHeader) -> None:
    for name, (pattern, description) in _FORMATS.items():
        option = header.options.get(name)
        if option and not re.fullmatch(pattern, option.value):
            raise ConfigError(
                f"sbatch refuses this value of --{name}",
                where=option.where,
                expected=description,
                got=option.value or "nothing",
            )


def _read_count(header: BatchHeader, name: str) -> int:
    return int(header.read(name) or 0)


def _read_bytes(header: BatchHeader, name: str) -> int:
    return parse_size(header.read(name) or "0", f"--{name}", unit_bytes=MEGABYTE)


def _count_nodes(header: BatchHeader, num_tasks: int, tasks_per_node: int) -> int:
    """Return the fewest nodes that the options allow, or 0 if that depends on the size of a node."""
    minimum = re.match(r"(\d+)([kK]?)", header.read("nodes"))
    if minimum:
        num_nodes = int(minimum[1]) * (1024 if minimum[2] else 1)
        return max(1, min(num_nodes, num_tasks or num_nodes))  # sbatch asks for no more nodes than tasks
    if num_tasks and tasks_per_node:
        return math.ceil(num_tasks / tasks_per_node)
    gpus_per_node = _sum_gpus(header.read("gpus-per-node")) or _count_gres_gpus(header.read("gres"))
    if gpus_per_node:
        return max(1, math.ceil(_sum_gpus(header.read("gpus")) / gpus_per_node))
    return 1 if tasks_per_node and not header.read("gpus") else 0


def _count_nodes_for_gpus(header: BatchHeader, num_tasks: int, max_node_gpus: int) -> int:
    """Return the fewest nodes that hold the job's GPUs, or 1 if the size of a node is unknown."""
    if not max_node_gpus:
        return 1
    gpus_per_task = _count_gpus_per_task(header)
    if gpus_per_task:  # a task cannot span nodes
        tasks_per_node = max(1, max_node_gpus // gpus_per_task)
        return max(1, math.ceil(num_tasks / tasks_per_node))
    return max(1, math.ceil(_sum_gpus(header.read("gpus")) / max_node_gpus))


def _count_cores_per_task(header: BatchHeader) -> int:
    in_list = re.search(r"(?:^|,)cpu[=:](\d+)", header.read("tres-per-task"))
    return _read_count(header, "cpus-per-task") or (int(in_list[1]) if in_list else 0)


def _count_gpus_per_task(header: BatchHeader) -> int:
    return _sum_gpus(header.read("gpus-per-task")) or _count_gres_gpus(header.read("tres-per-task"))


def _count_gpus_per_node(header: BatchHeader, num_nodes: int, tasks_per_node: int) -> int:
    return (
        _sum_gpus(header.read("gpus-per-node"))
        or _count_gres_gpus(header.read("gres"))
        or _count_gpus_per_task(header) * tasks_per_node
        or math.ceil(_sum_gpus(header.read("gpus")) / num_nodes)
    )


def _sum_gpus(value: str) -> int:
    """Add up a list of GPU counts.

    >>> _sum_gpus("a100:2,v100:1"), _sum_gpus("")
    (3, 0)
    """
    return sum(int(item.rpartition(":")[2]) for item in value.split(",") if item)


def _count_gres_gpus(value: str) -> int:
    """Count the GPUs in a value of ``--gres`` or ``--tres-per-task``, in which a missing count means one.

    >>> _count_gres_gpus("gpu:a100:2,scratch:100G"), _count_gres_gpus("gpu"), _count_gres_gpus("gpu:h100")
    (2, 1, 1)
    """
    num_gpus = 0
    for item in value.split(","):
        parts = re.split("[:=]", re.sub(r"^gres[/:]", "", item))
        if parts[0] == "gpu":
            num_gpus += int(parts[-1]) if parts[-1].isdigit() else 1
    return num_gpus
