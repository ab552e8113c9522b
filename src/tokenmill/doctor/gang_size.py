"""Choose the number of ranks and the resources of the gang that ``tokenmill doctor`` runs.

The gang has one rank for every GPU of each node, or a few CPU ranks where there are no GPUs. The numbers come
from the command's options, the site and the cluster's own configuration, in that order of precedence.
"""

from dataclasses import dataclass, replace

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, Fields, count_gpus
from tokenmill.backends.slurm.scripts.request import flags_of
from tokenmill.errors import ConfigError
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.executors.sites.site import Site

# Cores and host memory of a rank with a GPU, unless the nodes have less.
_GPU_CPUS = 4
_GPU_MEMORY_BYTES = 16_000_000_000
_LOCAL_RANKS = 2
"""Default number of CPU ranks when the doctor checks this machine."""


@dataclass(frozen=True, kw_only=True)
class GangSize:
    """The number of nodes and ranks of the doctor's gang, and the resources of each rank."""

    num_nodes: int
    ranks_per_node: int
    has_gpus: bool
    """Whether every rank has a GPU."""
    cpus: int = _GPU_CPUS
    """Cores of a rank with a GPU."""
    memory_bytes: int = _GPU_MEMORY_BYTES
    """Host memory of a rank with a GPU."""

    def __str__(self) -> str:
        unit = "GPU" if self.has_gpus else "CPU rank"
        nodes = "nodes" if self.num_nodes > 1 else "node"
        plural = "s" if self.ranks_per_node > 1 else ""
        return f"{self.num_nodes} {nodes} with {self.ranks_per_node} {unit}{plural}"

    def resources(self) -> dict[str, int]:
        """Return the overrides for the ``resources`` of the doctor's recipe."""
        gpu_resources = (
            {"gpus": 1, "cpus": self.cpus, "memory_bytes": self.memory_bytes} if self.has_gpus else {}
        )
        return {"tasks": self.num_nodes * self.ranks_per_node, **gpu_resources}

    def spread(self, site: Site) -> Site:
        """Return a copy of the site with sbatch flags that put the same number of ranks on each node."""
        flags = {"nodes": str(self.num_nodes), "ntasks-per-node": str(self.ranks_per_node)}
        return replace(site, flags={**site.flags, **flags})


def _gpu_nodes(site: Site, cluster: ClusterFacts) -> list[Fields]:
    """Return the nodes of the site's GPU partitions that have GPUs of the site's type."""
    site = site.for_kind(has_gpus=True)
    site_partition = flags_of(site, has_gpus=True).get("partition") or site.partition
    partitions = (str(site_partition) or cluster.default_partition).split(",")
    return [
        node
        for node in cluster.nodes
        if node["partition"] in partitions and count_gpus(node["gres"], site.gpu_type)
    ]


def _gpus_per_node(site: Site, nodes: list[Fields], option_gpus: int | None) -> int:
    """Return the number of GPUs to check on each node.

    The first of these that is set wins: ``option_gpus`` (the value of ``--gpus-per-node``), the site's sbatch
    flags, the site's ``gpus_per_node``, and the GPU count of the smallest node.
    """
    flags = flags_of(site, has_gpus=True)
    flag_gpus = count_gpus(str(flags.get("gres", ""))) or count_gpus(f"gpu:{flags.get('gpus-per-node', '')}")
    if flag_gpus and option_gpus and option_gpus > flag_gpus:
        raise ConfigError(
            "--gpus-per-node is higher than the number of GPUs that the site's flags request",
            where="--gpus-per-node",
            expected=f"at most {flag_gpus}",
            got=str(option_gpus),
            fix=f"omit --gpus-per-node, or change the flags of site {site.name}",
        )
    smallest_node_gpus = min((count_gpus(node["gres"], site.gpu_type) for node in nodes), default=0)
    if option_gpus is not None:
        return option_gpus
    return flag_gpus or site.gpus_per_node or smallest_node_gpus


def gang_size(
    site: Site | None, cluster: ClusterFacts, *, num_nodes: int, gpus: int | None, ranks: int | None
) -> GangSize:
    """Return the size of the gang that checks ``num_nodes`` nodes of a site, or this machine.

    Args:
        site: the cluster's site, or None to check this machine.
        cluster: the cluster's SLURM configuration.
        num_nodes: number of nodes to check.
        gpus: GPUs per node. None means all GPUs, unless ``ranks`` is given.
        ranks: CPU ranks per node. None means the site's ``ntasks-per-node`` or else one, and two on this
            machine.

    Raises:
        ConfigError: the options contradict each other, or ask for more than this machine has.
    """
    if gpus and ranks:
        raise ConfigError(
            "--ranks-per-node cannot be combined with --gpus-per-node, because every GPU gets one rank",
            where="--ranks-per-node",
            fix="remove --ranks-per-node, which is only for checks on CPUs",
        )
    if site is None:
        return _local_size(num_nodes, gpus, ranks)
    nodes = _gpu_nodes(site, cluster)
    gpus = 0 if ranks else _gpus_per_node(site, nodes, gpus)
    if not gpus:
        site_ranks = str(flags_of(site, has_gpus=False).get("ntasks-per-node", ""))
        ranks = ranks or (int(site_ranks) if site_ranks.isdecimal() else 1)
        return GangSize(num_nodes=num_nodes, ranks_per_node=ranks, has_gpus=False)

    # A rank may ask for at most one GPU's share of the smallest node. The site's node size overrides SLURM's.
    cpu_shares = [int(node["cpus"]) // gpus for node in nodes if node["cpus"].isdecimal()]
    memory_shares = [int(node["memory"]) * MEGABYTE // gpus for node in nodes if node["memory"].isdecimal()]
    if site.cores_per_node:
        cpu_shares = [site.cores_per_node // gpus]
    if site.memory_bytes_per_node:
        memory_shares = [site.memory_bytes_per_node // gpus]
    # Nodes without configured memory report 1 MiB. Ask for 90%, since some memory is often reserved.
    memory_limits = [share * 9 // 10 for share in memory_shares if share > MEGABYTE]
    return GangSize(
        num_nodes=num_nodes,
        ranks_per_node=gpus,
        has_gpus=True,
        cpus=max(1, min([_GPU_CPUS, *cpu_shares])),
        memory_bytes=min([_GPU_MEMORY_BYTES, *memory_limits]),
    )


def _local_size(num_nodes: int, gpus: int | None, ranks: int | None) -> GangSize:
    """Return the size of a gang that checks this machine."""
    if num_nodes > 1:
        raise ConfigError(
            "checking several nodes needs a cluster, but no site is set",
            where="--nodes",
            fix="pass --site NAME; `tokenmill site NAME --probe` writes a site file",
        )
    uses_only_cpus = ranks or gpus == 0
    num_visible = 0 if uses_only_cpus else len(visible_gpus())
    if gpus and gpus > num_visible:
        advice = "omit --gpus-per-node" if num_visible else "check nvidia-smi and CUDA_VISIBLE_DEVICES"
        raise ConfigError(
            "this machine has too few GPUs",
            where="--gpus-per-node",
            expected=f"at most {num_visible}",
            got=str(gpus),
            fix=f"{advice}, or check a cluster with --site NAME",
        )
    if num_visible:
        return GangSize(num_nodes=1, ranks_per_node=gpus or num_visible, has_gpus=True)
    return GangSize(num_nodes=1, ranks_per_node=gpus or ranks or _LOCAL_RANKS, has_gpus=False)
