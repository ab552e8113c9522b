"""Compares the clusters and node sizes that a site states with those that SLURM shows."""

from collections.abc import Iterable
from dataclasses import dataclass

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, count_gpus
from tokenmill.backends.slurm.commands.client import read_config, run_client
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.policy.checks import LimitProblem
from tokenmill.config.values import Place
from tokenmill.errors import SubmissionError
from tokenmill.executors.sites.site import Site

__all__: list[str] = []


@dataclass(frozen=True)
class SiteOrigin:
    """The parts of a site's file from which a job has its values."""

    site: Site
    file: Place
    sections: tuple[str, ...]
    """Keys such as ``cpu_jobs`` and ``sections.small``; later ones win."""

    def locate(self, key: str) -> Place | None:
        """Return the place of the value that applies; None if the site has none."""
        for name in (*reversed(self.sections), ""):
            path = name.split(".", 1) if name else []
            values = self.site.sections[path[1]] if path[1:] else getattr(self.site, name, self.site)
            if key in (values.flags or {}):
                return self.file.at(*path, "flags", key)
            value = getattr(values, key)
            if value or (name and value is not None):
                return self.file.at(*path, key)
        return None


def find_unknown_clusters(names: Iterable[str], file: Place) -> list[LimitProblem]:
    """Return a problem for each cluster that SLURM's database denies; one that is only down is waited for."""
    problems = []
    for name in filter(None, dict.fromkeys(names)):
        try:
            with on_cluster(name):
                read_config()
        except SubmissionError as error:
            if "known by database" in error.got:
                fix = f"correct `cluster: {name}` in {file}; {_describe_clusters()}"
                problems.append(LimitProblem(text=f"SLURM knows no cluster {name}", fix=fix, is_final=True))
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
    place = origin.locate(key)
    fix = f"correct {place}; write {size:_}, or 0 to ask SLURM"
    if place == origin.file.at(key):
        fix += f". If other partitions have larger nodes, write {key}: {size:_} under {origin.sections[-1]}"
    return fix


def find_overstated_sizes(
    site: Site, cluster: ClusterFacts, origin: SiteOrigin, *, has_gpus: bool
) -> list[LimitProblem]:
    """Return a problem for each size in a flat site that no node of its partition has."""
    partition = str(site.flags.get("partition", site.partition))
    names = set(partition.split(","))
    nodes = [each for each in cluster.node_types if each["partition"] in names]
    if names != {each["partition"] for each in nodes}:  # a plugin chooses the partition, or it is hidden
        return []
    megabytes = max(int(each["memory"].rstrip("+")) for each in nodes)
    shown = {"cores_per_node": max(int(each["cpus"].rstrip("+")) for each in nodes)}
    if megabytes > 1:  # nodes without configured memory report 1
        shown["memory_bytes_per_node"] = megabytes * MEGABYTE
    if has_gpus:
        shown["gpus_per_node"] = max(count_gpus(each["gres"]) for each in nodes)
    return [
        LimitProblem(
            text=f"{key} is {getattr(site, key):_}, but nodes of partition {partition} have at most {size:_}",
            fix=_describe_size_fix(origin, key, size),
            is_final=True,
        )
        for key, size in shown.items()
        if 0 < size < getattr(site, key)
    ]
