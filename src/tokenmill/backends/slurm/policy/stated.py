"""Check the cluster names and node sizes in a site file against what SLURM reports.

These checks run before a run's jobs are submitted. Each problem points to the place in the site file that has
to be corrected.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, count_gpus
from tokenmill.backends.slurm.commands.client import read_config, run_client
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.policy.checks import LimitProblem
from tokenmill.config.values import Place
from tokenmill.errors import SubmissionError
from tokenmill.executors.sites.site import Site


@dataclass(frozen=True)
class SiteOrigin:
    """The sections of a site file that supply a job's settings, used to locate a wrong value."""

    site: Site
    file: Place
    sections: tuple[str, ...]
    """Section keys such as ``cpu_jobs`` and ``sections.small``. Later sections override earlier ones."""

    def locate(self, key: str) -> Place | None:
        """Return where in the file the effective value of ``key`` is set, or None if it is unset."""
        # Search from the most specific section to the top level of the file, whose name is "".
        for name in (*reversed(self.sections), ""):
            path = name.split(".", 1) if name else []
            is_named_section = len(path) > 1  # such as sections.small
            values = self.site.sections[path[1]] if is_named_section else getattr(self.site, name, self.site)
            if key in (values.flags or {}):
                return self.file.at(*path, "flags", key)
            value = getattr(values, key)
            # In a section, None means unset. At the top level, any empty value does.
            if value or (name and value is not None):
                return self.file.at(*path, key)
        return None


def find_unknown_clusters(names: Iterable[str], file: Place) -> list[LimitProblem]:
    """Return a problem for each cluster name that SLURM's database does not know.

    A cluster that is merely down is no problem, since the driver waits for it.
    """
    problems = []
    for name in filter(None, dict.fromkeys(names)):
        try:
            with on_cluster(name):
                read_config()
        except SubmissionError as error:
            if "known by database" in error.got:
                fix = f"correct `cluster: {name}` in {file}; {_describe_clusters()}"
                problems.append(
                    LimitProblem(text=f"SLURM does not know the cluster {name}", fix=fix, is_final=True)
                )
    return problems


def _describe_clusters() -> str:
    try:
        answer = run_client(["sacctmgr", "--noheader", "--parsable2", "show", "clusters", "format=cluster"])
    except SubmissionError:
        answer = ""
    if names := answer.split():
        return f"the known clusters are: {', '.join(names)}"
    return "`sacctmgr show clusters` lists the known ones"


def _describe_size_fix(origin: SiteOrigin, key: str, size: int) -> str:
    """Suggest how to correct the node size ``key`` in the site file, given SLURM's value ``size``."""
    place = origin.locate(key)
    fix = f"correct {place}; write {size:_}, or 0 to ask SLURM"
    if place == origin.file.at(key):
        fix += f". If other partitions have larger nodes, write {key}: {size:_} under {origin.sections[-1]}"
    return fix


def find_overstated_sizes(
    site: Site, cluster: ClusterFacts, origin: SiteOrigin, *, has_gpus: bool
) -> list[LimitProblem]:
    """Return a problem for each node size in the site that exceeds every node of its partition.

    ``site`` must already be resolved for one kind of job.
    """
    partition = str(site.flags.get("partition", site.partition))
    names = set(partition.split(","))
    nodes = [row for row in cluster.node_types if row["partition"] in names]
    if names != {row["partition"] for row in nodes}:  # a plugin chooses the partition, or it is hidden
        return []
    megabytes = max(int(row["memory"].rstrip("+")) for row in nodes)
    largest_sizes = {"cores_per_node": max(int(row["cpus"].rstrip("+")) for row in nodes)}
    if megabytes > 1:  # nodes without configured memory report 1
        largest_sizes["memory_bytes_per_node"] = megabytes * MEGABYTE
    if has_gpus:
        largest_sizes["gpus_per_node"] = max(count_gpus(row["gres"]) for row in nodes)
    return [
        LimitProblem(
            text=f"{key} is {getattr(site, key):_}, but nodes of partition {partition} have at most {size:_}",
            fix=_describe_size_fix(origin, key, size),
            is_final=True,
        )
        for key, size in largest_sizes.items()
        if 0 < size < getattr(site, key)
    ]
