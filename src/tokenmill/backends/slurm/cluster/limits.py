"""Query the limits of a SLURM cluster, and fit a job's resources to them.

The SLURM executor keeps one ``ClusterFacts`` per cluster, which caches the answers of ``scontrol``, ``sinfo``
and ``sacctmgr``. A limit that they do not report is treated as unlimited. See slurm.conf(5), sacctmgr(1), and
SLURM's page "Resource Limits".

A job has one or more *parts*, which are groups of ranks with the same resources. A *site* is the user's
settings for a cluster. It is called *flat* once it has been resolved for one kind of job, such as GPU jobs.
"""

import functools
import getpass
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from tokenmill.backends.slurm.cluster.user_limits import (
    QOS_COLUMNS,
    UserLimits,
    find_associations,
    find_default_qos,
    parse_records,
    resolve_limits,
    seconds_of,
)
from tokenmill.backends.slurm.commands.client import read_config, run_client
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.commands.headers import read_place
from tokenmill.backends.slurm.scripts.request import fixes_memory, flags_of, part_flags
from tokenmill.backends.slurm.scripts.script import part_sites, parts_of
from tokenmill.errors import SubmissionError
from tokenmill.executors.sites.flags import MEMORY
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.evidence.failures import memory_cap, time_cap
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import GangPart, Resources

MEGABYTE = 1 << 20
Fields = dict[str, str]
"""One row of a SLURM program's output, as values by field name."""


@dataclass(frozen=True, kw_only=True)
class PartitionLimits:
    """Maximum resources of one task in a partition."""

    seconds: float = math.inf
    memory_bytes: float = math.inf
    memory_per_cpu_bytes: float = math.inf

    @property
    def has_memory(self) -> bool:
        """Whether nodes have their memory configured. With the default RealMemory of 1, requests fail."""
        return self.memory_bytes > MEGABYTE


def count_gpus(gres: str, gpu_type: str = "") -> int:
    """Count the GPUs in a GRES string, optionally only those of ``gpu_type``.

    >>> count_gpus("gpu:a100:4(S:0-1),gpu:v100:2,shard:8"), count_gpus("gpu:a100:4,gpu:v100:2", "v100")
    (6, 2)
    """
    typed_counts = re.findall(r"\bgpu:(?:([^:,(]+):)?(\d+)", gres)
    return sum(int(count) for kind, count in typed_counts if gpu_type in ("", kind))


def _parse_limit(text: str) -> float:
    """Parse a numeric limit. 0 and words such as UNLIMITED give infinity."""
    if not text.isdigit():
        return math.inf
    return int(text) or math.inf


def _rows(names: str, lines: Iterable[str]) -> list[Fields]:
    """Parse ``|``-separated lines into dicts with the comma-separated column ``names`` as keys."""
    keys = names.split(",")
    return [
        dict(zip(keys, line.split("|"), strict=True)) for line in lines if line.count("|") == len(keys) - 1
    ]


class ClusterFacts:
    """Cached queries of a cluster's configuration."""

    def __init__(self) -> None:
        self._unanswered: dict[str, SubmissionError] = {}

    def _ask(self, fact: str, *command: str) -> list[str]:
        """Run the query for the cached property ``fact``, and return its lines (none if it fails).

        If SLURM does not answer, the error is kept for ``require_answers``.
        """
        try:
            return run_client(command).splitlines()
        except SubmissionError as error:  # e.g. no answer, no accounting, no such program, or private data
            if error.tag == "no_answer":
                self._unanswered[fact] = error
            return []

    def require_answers(self) -> None:
        """Clear the cached queries that SLURM did not answer, so that they are repeated.

        The executor calls this before a submission.

        Raises:
            SubmissionError: the partitions or nodes are unknown, so each task might be given a whole node.
        """
        errors = self._unanswered
        self._unanswered = {}
        for fact in errors:
            vars(self).pop(fact, None)
        for fact, error in errors.items():
            if fact in ("partitions", "nodes", "node_types"):
                _ = self.config  # raises without "may_pass" if the cluster has never answered
                raise SubmissionError(error.what, got=error.got, tag="may_pass")
            warn_once(f"submitting a job although some cluster limits could not be read: {error.what}")

    @functools.cached_property
    def config(self) -> Fields:
        """The settings from ``scontrol show config``. Raises SubmissionError if SLURM does not answer."""
        return read_config()

    @functools.cached_property
    def partitions(self) -> dict[str, Fields]:
        """The settings of each partition by its name, including hidden partitions."""
        lines = self._ask("partitions", "scontrol", "--all", "--oneliner", "show", "partition")
        rows = [dict(re.findall(r"(\w+)=(\S*)", line)) for line in lines]
        return {row["PartitionName"]: row for row in rows if "PartitionName" in row}

    @functools.cached_property
    def nodes(self) -> list[Fields]:
        """One row per node type, with its partition, cpus, memory in MiB, and gres."""
        lines = self._ask("nodes", "sinfo", "--all", "--exact", "--noheader", "--format=%R|%c|%m|%G")
        return _rows("partition,cpus,memory,gres", lines)

    @functools.cached_property
    def node_types(self) -> list[Fields]:
        """One row per node type as in ``nodes``, plus the type's node count and features."""
        lines = self._ask(
            "node_types", "sinfo", "--all", "--exact", "--noheader", "--format=%R|%c|%m|%G|%D|%f"
        )
        return _rows("partition,cpus,memory,gres,count,features", lines)

    @functools.cached_property
    def node_settings(self) -> list[Fields]:
        """The distinct node settings for hardware threads and for resources reserved for the system."""
        lines = self._ask("node_settings", "scontrol", "--all", "--oneliner", "show", "node")
        setting = re.compile(r"\b(CPUTot|CPUEfctv|ThreadsPerCore|MemSpecLimit|Partitions)=(\S+)")
        return [dict(pairs) for pairs in {tuple(setting.findall(line)) for line in lines}]

    @functools.cached_property
    def associations(self) -> list[Fields]:
        """The current user's associations (account and partition), with their limits."""
        where = [f"user={getpass.getuser()}"]
        if name := self.config.get("ClusterName"):  # one database may serve several clusters
            where.append(f"cluster={name}")
        return self._sacctmgr(
            "associations", "account,partition,qos,defaultqos,maxsubmit,maxwall", "assoc", *where
        )

    @functools.cached_property
    def qualities(self) -> dict[str, Fields]:
        """The limits of each QOS (quality of service) by its name."""
        return {row["name"]: row for row in self._sacctmgr("qualities", ",".join(QOS_COLUMNS), "qos")}

    @functools.cached_property
    def usage(self) -> list[Fields]:
        """The limits and usage of each QOS, each account and this user's associations, from slurmctld."""
        where = [f"users={getpass.getuser()}", "flags=assoc,qos"]
        return parse_records(self._ask("usage", "scontrol", "--oneliner", "show", "assoc_mgr", *where))

    def _sacctmgr(self, fact: str, names: str, *what: str) -> list[Fields]:
        """Run ``sacctmgr show`` for the comma-separated column ``names``, and return the rows.

        Returns no rows if the cluster does not enforce accounting.
        """
        if self.config.get("AccountingStorageEnforce", "none") == "none":
            return []
        return _rows(
            names, self._ask(fact, "sacctmgr", "--noheader", "--parsable2", "show", *what, f"format={names}")
        )

    @property
    def default_partition(self) -> str:
        """The name of the default partition, or an empty string if there is none."""
        return next((name for name, fields in self.partitions.items() if fields.get("Default") == "YES"), "")

    @property
    def has_submit_plugin(self) -> bool:
        """Whether a plugin may change a job at its submission, such as to choose its partition."""
        settings = ("JobSubmitPlugins", "CliFilterPlugins")
        return any(self.config.get(name, "") not in ("", "(null)") for name in settings)

    def array_size(self) -> tuple[int, str] | None:
        """Return the maximum number of tasks in an array, and the name of the setting that limits it.

        The number is 0 if arrays are disabled. Returns None if the cluster does not report its limit.
        """
        if not self.config.get("MaxArraySize", "").isdigit():
            return None
        max_tasks = re.findall(r"max_array_tasks=(\d+)", self.config.get("SchedulerParameters", ""))
        candidates = [(int(self.config["MaxArraySize"]), "MaxArraySize")]
        candidates += [(int(count), "max_array_tasks") for count in max_tasks]
        return min(candidates)

    def user_limits(self, partition: str = "", account: str = "", qos: str = "") -> UserLimits:
        """Return the limits on this user's jobs. An empty argument means SLURM's default.

        For a comma-separated list of partitions, the partition that allows the most running jobs is used.
        """
        names = (partition or self.default_partition).split(",")
        limits = [self._user_limits(name, account, qos) for name in names if name in self.partitions]
        return max(limits, key=lambda candidate: candidate.max_jobs, default=UserLimits())

    def _user_limits(self, name: str, account: str, qos: str) -> UserLimits:
        """Return the limits on this user's jobs in the single partition ``name``."""
        partition = {**self.partitions[name], "PartitionName": name}
        if not re.search("limits|safe|all", self.config.get("AccountingStorageEnforce", "")):
            return resolve_limits(partition, {}, {}, {})
        associations = find_associations(self.associations, self.usage, name, account)
        qos = qos or self.default_qos(name, account)
        return resolve_limits(
            partition, self._qos(partition.get("QoS", "")), self._qos(qos.lower()), associations
        )

    def default_qos(self, partition: str, account: str) -> str:
        """Return the QOS that a job gets without ``--qos``, or "" if SLURM shows no association."""
        associations = find_associations(self.associations, self.usage, partition, account)
        return find_default_qos(next(iter(associations.values()), {}))

    def _qos(self, name: str) -> Fields:
        """Return a QOS's limits and current usage as one record, or an empty dict if it is unknown."""
        if name not in self.qualities:
            return {}
        return self.qualities[name] | next((record for record in self.usage if record.get("QOS") == name), {})

    def policy(self, partition: str, account: str, qos: str) -> tuple[float, float]:
        """Return the maximum time limit in seconds, and the maximum number of submitted jobs."""
        limits = self.user_limits(partition, account, qos)
        return limits.max_seconds, limits.max_submit or math.inf

    def limits(self, partitions: str, account: str = "", qos: str = "") -> PartitionLimits:
        """Return one task's limits in a comma-separated list of partitions, or in the default partition.

        With several partitions, time and memory are the highest of their limits, and memory per CPU is the
        lowest.
        """
        names = [
            name for name in (partitions or self.default_partition).split(",") if name in self.partitions
        ]
        limits = [self._limits(name, account, qos) for name in names] or [PartitionLimits()]
        return PartitionLimits(
            seconds=max(limit.seconds for limit in limits),
            memory_bytes=max(limit.memory_bytes for limit in limits),
            memory_per_cpu_bytes=min(limit.memory_per_cpu_bytes for limit in limits),
        )

    def _limits(self, name: str, account: str, qos: str) -> PartitionLimits:
        """Return one task's limits in the single partition ``name``."""
        partition = self.partitions[name]
        keys = ("MaxMemPerCPU", "MaxMemPerNode")
        # A memory limit of the partition replaces both of the cluster-wide ones.
        source = partition if any(partition.get(key, "").isdigit() for key in keys) else self.config
        per_cpu_mib, per_node_mib = (_parse_limit(source.get(key, "")) for key in keys)
        nodes = [node for node in self.nodes if node["partition"] == name]
        usable_mib = (
            min(_parse_limit(node["memory"]), per_cpu_mib * _parse_limit(node["cpus"])) for node in nodes
        )
        return PartitionLimits(
            seconds=self.user_limits(name, account, qos).max_seconds,
            memory_bytes=MEGABYTE * min(per_node_mib, max(usable_mib, default=math.inf)),
            memory_per_cpu_bytes=MEGABYTE * per_cpu_mib,
        )


def _limits(part: GangPart, site: Site, cluster: ClusterFacts) -> PartitionLimits:
    """Return the limits on one task of a job's part, with the site's own time limit applied."""
    cluster_limits = cluster.limits(*read_place(part_flags({}, part, site)))
    return replace(cluster_limits, seconds=min(cluster_limits.seconds, site.find_max_seconds()))


def _list_partitions(part: GangPart, site: Site, cluster: ClusterFacts) -> list[str]:
    """Return the names of the partitions in which a job's part may run."""
    return (read_place(part_flags({}, part, site))[0] or cluster.default_partition).split(",")


def gives_whole_nodes(part: GangPart, site: Site, cluster: ClusterFacts, *, always: bool = False) -> bool:
    """Return whether SLURM allocates whole nodes to a group of ranks in any of its partitions.

    With ``always``, this must hold in all of its partitions. The site's ``whole_nodes`` decides if it is set.
    ``site`` must already be resolved for one kind of job, such as GPU jobs.
    """
    if site.whole_nodes is not None:
        return site.whole_nodes
    # With --exclusive=user or --exclusive=mcs, a job still gets only the cores that it asks for.
    if part_flags({}, part, site).get("exclusive") in (True, "topo"):
        return True
    if not cluster.partitions:  # a dry run away from the cluster
        return False
    if cluster.config.get("SelectType") == "select/linear":
        return True
    exclusive = [
        is_exclusive(cluster.partitions.get(name, {})) for name in _list_partitions(part, site, cluster)
    ]
    return all(exclusive) if always else any(exclusive)


def is_exclusive(partition: Fields) -> bool:
    """Return whether a partition gives every job whole nodes."""
    # SLURM 22.05 reports this as OverSubscribe, and SLURM 26.05 as Exclusive.
    return partition.get("OverSubscribe") == "EXCLUSIVE" or partition.get("Exclusive") in ("NODE", "TOPO")


def _pair_parts_with_sites(resources: Resources, site: Site) -> list[tuple[GangPart, Site]]:
    """Return each group of ranks of a job together with the site settings that apply to that group."""
    parts = parts_of(resources)
    return list(zip(parts, part_sites(parts, site, resources.section), strict=True))


def _site_has_memory_flag(part: GangPart, site: Site) -> bool:
    return bool(MEMORY & flags_of(site, has_gpus=part.gpus > 0).keys())


def _find_max_bytes(part: GangPart, site: Site, cluster: ClusterFacts) -> float:
    """Return the memory in bytes up to which a task's request may grow, or 0 if the site fixes it."""
    if fixes_memory(site, has_gpus=part.gpus > 0):
        return 0.0
    limits = _limits(part, site, cluster)
    return min(limits.memory_bytes if limits.has_memory else math.inf, site.memory_bytes_per_node or math.inf)


def _count_cores_for_memory(part: GangPart, site: Site, cluster: ClusterFacts) -> int:
    """Return the number of cores that a task must request to get its memory, or 0 if any will do."""
    if not _site_has_memory_flag(part, site):
        return math.ceil(part.memory_bytes / _limits(part, site, cluster).memory_per_cpu_bytes)
    node = _find_divided_node(part, site, cluster)
    if node is None:
        return 0
    cores, memory_bytes = node
    return min(cores, math.ceil(cores * part.memory_bytes / memory_bytes))


def find_fixed_share(part: GangPart, site: Site, cluster: ClusterFacts) -> int:
    """Return a task's memory in bytes if it follows from the site's ``cpus-per-task`` flag, else 0."""
    cpus = str(flags_of(site, has_gpus=part.gpus > 0).get("cpus-per-task", ""))
    node = _find_divided_node(part, site, cluster) if cpus.isdigit() else None
    if node is None:
        return 0
    cores, memory_bytes = node
    return memory_bytes * int(cpus) // cores


def _find_divided_node(part: GangPart, site: Site, cluster: ClusterFacts) -> tuple[int, int] | None:
    """Return a node's cores and memory in bytes if tasks get memory in proportion to their cores.

    Returns None if the job requests memory explicitly, gets whole nodes, or the node's size is unknown.
    """
    if MEMORY & part_flags({}, part, site).keys() or gives_whole_nodes(part, site, cluster):
        return None
    # The site allows no memory flag, so a task's share of the memory equals its share of the cores.
    partitions = _list_partitions(part, site, cluster)
    nodes = [row for row in cluster.nodes if row["partition"] in partitions]
    node = max(nodes, key=lambda row: _parse_limit(row["memory"]), default={"cpus": "0", "memory": "0"})
    cores = site.cores_per_node or int(node["cpus"].rstrip("+"))
    memory_bytes = site.memory_bytes_per_node or MEGABYTE * int(node["memory"].rstrip("+"))
    if not cores or memory_bytes <= MEGABYTE:  # nodes without configured memory report 1 MiB
        return None
    return cores, memory_bytes


def _with_site_time(resources: Resources, site: Site) -> Resources:
    """Return the resources with the time limit from the site's ``time`` flag, if it has one."""
    seconds = seconds_of(str(site.for_job(resources).flags.get("time", "")))
    if seconds == math.inf:
        return resources
    return replace(resources, time_seconds=int(seconds), max_time_seconds=int(seconds))


def allowed_seconds(resources: Resources, site: Site, cluster: ClusterFacts) -> float:
    """Return the longest time limit allowed for all parts of a job, or infinity if there is none."""
    return min(
        _limits(part, part_site, cluster).seconds
        for part, part_site in _pair_parts_with_sites(resources, site)
    )


def bounded(resources: Resources, site: Site, cluster: ClusterFacts) -> Resources:
    """Return the resources, with their growth after failures capped at the cluster's limits.

    The initial request is not reduced, because a QOS or a reservation may allow more than the partition does.
    """
    resources = _with_site_time(resources, site)
    max_seconds = float(time_cap(resources))
    max_bytes = float(memory_cap(resources))
    for part, part_site in _pair_parts_with_sites(resources, site):
        limits = _limits(part, part_site, cluster)
        part_max_bytes = _find_max_bytes(part, part_site, cluster)
        max_seconds = min(max_seconds, limits.seconds)
        # Convert the part's cap into a cap on the job's memory_bytes, by the ratio of the two requests.
        max_bytes = min(max_bytes, part_max_bytes * (resources.memory_bytes / max(1, part.memory_bytes)))
    return replace(
        resources,
        max_time_seconds=max(resources.time_seconds, int(max_seconds)),
        max_memory_bytes=max(resources.memory_bytes, int(max_bytes)),
    )


def fitted(resources: Resources, site: Site, cluster: ClusterFacts) -> Resources:
    """Return the resources to request: enough CPUs for the memory, and the site's fixed time limit.

    Above MaxMemPerCPU, SLURM would add CPUs to the job by itself, but not to the srun step of a gang job. The
    ranks would then get only part of their memory.
    """

    def with_cpus(part: GangPart, site: Site) -> GangPart:
        return replace(part, cpus=max(part.cpus, _count_cores_for_memory(part, site, cluster)))

    parts = tuple(with_cpus(part, part_site) for part, part_site in _pair_parts_with_sites(resources, site))
    resources = _with_site_time(resources, site)
    return replace(resources, parts=parts) if resources.parts else replace(resources, cpus=parts[0].cpus)


def query_array_size(site: Site, facts: Mapping[str, ClusterFacts]) -> tuple[int, str]:
    """Return the largest array size that all of a site's clusters accept, and the limiting setting.

    Raises:
        SubmissionError: a cluster does not report its limit.
    """
    limits = []
    for route in site.clusters:
        with on_cluster(route):
            limit = facts[route].array_size()
        if limit is None:
            raise SubmissionError(
                "the cluster does not report its MaxArraySize",
                where="scontrol show config",
                fix=f"set max_array_size in site {site.name}",
            )
        size, setting = limit
        limits.append((size, f"{setting} of the cluster {route}".strip()))
    return min(limits)


def without_unknown_memory(site: Site, cluster: ClusterFacts) -> Site:
    """Return the site with its memory request disabled if the nodes have no memory configured."""
    if _limits(GangPart(ranks=1), site, cluster).has_memory:
        return site
    return replace(site, flags={"mem": "", **site.flags})
