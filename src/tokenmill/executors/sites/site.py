"""Configuration of a cluster: the values of ``slurm/<site>.yaml``."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from tokenmill.config.values import Place, added, added_mapping, build, check_range, nearest, plain
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.billing import check_weights
from tokenmill.executors.sites.container import Container, other_form
from tokenmill.executors.sites.expansion import escape_paths, expand_paths, sort_variables
from tokenmill.executors.sites.flags import (
    CLUSTER_FLAGS,
    check_flags,
    override_flags,
    with_dashes,
    without_gpus,
)
from tokenmill.executors.sites.section import NUMBERS, SiteSection, TimeTier, check_max_time
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.jobs.tracking import TrackingConfig

__all__ = ["Mail", "Site"]

DEFAULT_MAX_TASKS = 1000
PARTITION_FACTS = (
    "cores_per_node",
    "gpus_per_node",
    "memory_bytes_per_node",
    "scratch_bytes_per_node",
    "whole_nodes",
    "max_time_seconds",
    "max_time_by_nodes",
)
"""Keys that describe the nodes and time limits of one partition."""


@dataclass(frozen=True, kw_only=True)
class Mail:
    """Outgoing mail options."""

    program: str = "sendmail"
    """Program that reads a message with its headers, as ``sendmail -t`` does."""
    smtp_host: str = ""
    """SMTP server to use instead of the program."""
    smtp_port: int = 25
    """Its port."""
    sender: str = ""
    """Address that mail comes from; the user at this host if empty."""


@dataclass(frozen=True, kw_only=True)
class Site:
    """A SLURM cluster as one group of users sees it."""

    name: str
    """Name of the site."""
    partition: str = ""
    """Partition of CPU jobs; the cluster's default if empty."""
    gpu_partition: str = ""
    """Partition of jobs that ask for GPUs; ``partition`` if empty."""
    gpu_type: str = ""
    """Type of the GPUs that jobs ask for, such as a100; any if empty."""
    account: str = ""
    """Account to charge."""
    qos: str = ""
    """Quality of service."""
    constraint: str = ""
    """Node features that jobs need."""
    network_interface: str = ""
    """Interface over which the ranks of a gang connect, such as ib0; empty: one that the others reach."""
    environment: tuple[str, ...] = ()
    """Variables passed from the submitting shell to jobs, beside those of caches, Hub and network."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """Variables set in jobs after ``setup``, with ``$NAME`` and ``~`` expanded; ``$$`` is a dollar sign.
    Their values are visible in scripts: no secrets."""
    secrets: Mapping[str, str] = field(default_factory=dict)
    """Variable of the workers -> file of mode 0600, on every node, that holds its value."""
    notify: tuple[str, ...] = ()
    """Recipients of notifications: mailto:ADDRESS, or file:PATH or env:NAME that holds a webhook's URL."""
    mail: Mail = Mail()
    """Outgoing mail options."""
    setup: tuple[str, ...] = ()
    """Shell lines run before the worker (modules); on the host, if there is a container."""
    python: str = ""
    """Python of workers outside a container, and of drivers that are jobs; the submitting one if empty."""
    container: Container | None = None
    """The container of all workers; none: they run on the host."""
    max_array_size: int = 0
    """Largest array of the cluster; 0: ask ``scontrol show config``."""
    max_tasks: int = DEFAULT_MAX_TASKS
    """Maximum array tasks in one launch of a job; if it is given, also the maximum of packed workers."""
    srun_args: tuple[str, ...] = ()
    """Further arguments of ``srun`` for gangs."""
    flags: Mapping[str, str | bool] = field(default_factory=dict)
    """Flags of ``sbatch``, without dashes, which replace ours; true: one without a value; empty: none."""
    signal_seconds: int = 90
    """Notice before the time limit, in seconds."""
    poll_seconds: float = 10.0
    """Seconds between polls of the queue."""
    controller_seconds: int = 86_400
    """Time limit of a driver that is itself a job, in seconds; it submits its successor before that."""
    settle_seconds: float = 3.0
    """A launch has ended after so many seconds out of the queue, in which its last records arrive."""
    core_hour_cost: float = 0.0
    """Price of a core-hour, in any currency."""
    gpu_hour_cost: float = 0.0
    """Price of a GPU-hour, in the same currency."""
    tracking: Mapping[str, Any] = field(default_factory=dict)
    """Defaults for the section ``tracking`` of every recipe."""
    cluster: str = added("")
    """SLURM's name of the cluster that runs the jobs; empty: that of the login node."""
    cores_per_node: int = added(0)
    """Cores of a node that jobs can use; 0: ask SLURM."""
    gpus_per_node: int = added(0)
    """GPUs of a node; 0: ask SLURM."""
    memory_bytes_per_node: int = added(0)
    """Memory of a node that jobs can use, in bytes; 0: ask SLURM."""
    scratch_bytes_per_node: int = added(0)
    """Room for temporary files in ``TMPDIR`` of a node, in bytes; 0: unknown."""
    scratch_in_memory: bool = added(False)
    """Whether ``TMPDIR`` of a node is in its memory, so that tasks ask for their scratch space as memory."""
    whole_nodes: bool | None = added(None)
    """Whether jobs get whole nodes, whatever they ask for; null: ask SLURM."""
    max_jobs: int = added(0)
    """Jobs of a user that may run at once; 0: ask SLURM."""
    max_queued_jobs: int = added(0)
    """Jobs of a user that may be running or pending on a cluster, array tasks included; 0: ask SLURM."""
    max_time_seconds: int = added(0)
    """The longest time limit that a job may have, in seconds; 0: ask SLURM."""
    max_time_by_nodes: tuple[TimeTier, ...] = added(())
    """Ceilings that replace ``max_time_seconds`` from some number of nodes on."""
    packing: Literal["auto", "always", "never"] = added("auto")
    """Whether a SLURM job of an array runs many workers; auto: where nodes are whole or jobs are limited."""
    max_packed_workers: int = added(0)
    """Maximum packed workers in one launch of a job; 0: ``max_tasks`` if that is given."""
    billing_weights: Mapping[str, float | str] = added_mapping()
    """Weights as in SLURM's TRESBillingWeights, or of a whole ``node``; empty: ask SLURM."""
    nodes_can_submit: bool = added(True)
    """Whether ``sbatch`` works on compute nodes, as controllers and gates need."""
    share_allocations: Literal["auto", "always", "never"] = added("auto")
    """Whether small jobs that follow each other, and jobs that need each other, share an allocation."""
    shorten_jobs: bool = added(True)
    """Whether jobs that can save accept a shorter time limit (``--time-min``), as before a maintenance."""
    long_wait_seconds: float = added(21_600.0)
    """Seconds in the queue after which a job's wait is an alert."""
    cpu_jobs: SiteSection = added(SiteSection())  # noqa: RUF009 - it returns a field
    """Values that differ for jobs without GPUs, controllers included."""
    gpu_jobs: SiteSection = added(SiteSection())  # noqa: RUF009 - it returns a field
    """Values that differ for jobs with GPUs."""
    controllers: SiteSection = added(SiteSection())  # noqa: RUF009 - it returns a field
    """Values that differ from those of CPU jobs for controllers and gates."""
    sections: Mapping[str, SiteSection] = added_mapping()
    """Further sections by name; ``resources.section`` applies one on top of ``cpu_jobs`` or ``gpu_jobs``."""

    def __post_init__(self) -> None:
        build(TrackingConfig, self.tracking, "tracking")
        if self.container:
            fault = other_form(self.python, self.flags, self.srun_args)
        else:  # the flags of pyxis alone do work for some recipes, so the executor only warns of them
            fault = other_form(self.python, {}, ())
        if fault:
            raise fault
        self._adopt_cluster_flag()
        check_flags(self.flags, f"site {self.name}, flags")
        sort_variables(self.variables)
        check_weights(self.billing_weights)
        check_range(self, *NUMBERS, "long_wait_seconds", "max_packed_workers", "max_queued_jobs", at_least=0)
        check_max_time(self.max_time_seconds)
        self._check_sections()

    def _adopt_cluster_flag(self) -> None:
        """Move a flag that names one cluster to the key ``cluster``, which earlier releases did not have."""
        for flag in CLUSTER_FLAGS:
            name = self.flags.get(flag)
            if not name or not isinstance(name, str) or self.cluster not in ("", name):
                continue
            object.__setattr__(self, "cluster", name)
            object.__setattr__(self, "flags", {key: each for key, each in self.flags.items() if key != flag})
            warn_once(f"site {self.name}: the flag {flag} is read as the key `cluster: {name}`")

    def _check_sections(self) -> None:
        for name in self.clusters:
            if "," in name or name == "all":
                what = "SLURM would choose among several clusters, and jobs cannot wait across them"
                raise ConfigError(what, where="cluster", got=name, fix="name one cluster in each section")
        if "" in self.clusters and len(self.clusters) > 1:
            raise ConfigError(
                "some jobs name their cluster and others do not, which a controller on a node would misread",
                where="cluster",
                fix="write `cluster: NAME` at the top as well; `sacctmgr show clusters` lists the names",
            )
        for key, value in self.controllers.given().items():
            if value and key in ("container", "srun_args", "gpu_type", "packing"):
                what = "a controller is one process on the host, without GPUs"
                raise ConfigError(what, where=f"controllers.{key}", fix="move it to cpu_jobs or gpu_jobs")

    @property
    def is_default(self) -> bool:
        """Whether this stands for SLURM without a site file, so that a fix must name options."""
        return False

    def for_job(self, resources: Resources) -> "Site":
        """Return the flat site of a job, whose top-level values are those of the job's sections.

        A gang that has GPUs in any part is a GPU job. Flattening again for the same job changes nothing.

        Raises:
            ConfigError: the job names a section that the site does not have.
        """
        site = self.for_kind(has_gpus=resources.mean_gpus > 0, section=resources.section)
        return replace(site, signal_seconds=resources.notice.seconds) if resources.notice.seconds else site

    def for_kind(self, *, has_gpus: bool, section: str = "") -> "Site":
        """As ``for_job``, for any tasks with or without GPUs, such as one part of a gang."""
        site = self._flatten(has_gpus=has_gpus)
        if not section:
            return site
        if section not in self.sections:
            raise ConfigError(
                f"site {self.name} has no such section",
                where="resources.section",
                expected=", ".join(self.sections) or "no section, since the site has none under `sections`",
                got=section,
                fix=nearest(section, self.sections)
                or f"add to the site's file: sections: {{{section}: {{partition: PARTITION}}}}",
            )
        return replace(site._move(self.sections[section]), sections={section: SiteSection()})

    def for_controller(self) -> "Site":
        """Return the flat site of controllers and gates, which run on the host."""
        # The constraint at the top is that of the work, often a kind of GPU; only a section's applies.
        site = replace(self, constraint="")._flatten(has_gpus=False)._move(self.controllers)
        return replace(site, container=None, controllers=SiteSection(constraint=site.constraint or None))

    def job_sites(self) -> list["Site"]:
        """Return the flat sites that jobs can have."""
        names = ["", *self.sections]
        return [self.for_kind(has_gpus=kind, section=name) for name in names for kind in (False, True)]

    def find_max_seconds(self, num_nodes: float = 1) -> float:
        """Return the ceiling that a flat site states for a job of so many nodes; infinite without one."""
        seconds = self.max_time_seconds
        for tier in sorted(self.max_time_by_nodes, key=lambda tier: tier.min_nodes):
            if tier.min_nodes <= num_nodes:
                seconds = tier.seconds
        return 60 * (seconds // 60) or math.inf  # requests are rounded up to minutes

    @property
    def worker_limit(self) -> int | None:
        """Maximum packed workers in one launch of a job; None if the site gives none."""
        if self.max_packed_workers:
            return self.max_packed_workers
        return None if self.max_tasks == DEFAULT_MAX_TASKS else self.max_tasks

    @property
    def mentions_gpus(self) -> bool:
        """Whether it says where GPU jobs go, or which GPUs they get."""
        return bool(self.gpu_partition or self.gpu_type or self.gpus_per_node or self.gpu_jobs.given())

    @property
    def clusters(self) -> list[str]:
        """The clusters of all its jobs and controllers; an empty name is that of the login node."""
        sections = [self.cpu_jobs, self.gpu_jobs, self.controllers, *self.sections.values()]
        return sorted({self.cluster, *(each.cluster for each in sections if each.cluster is not None)})

    def _flatten(self, *, has_gpus: bool) -> "Site":
        empty = SiteSection()
        if self.cpu_jobs == self.gpu_jobs == self.controllers == empty and not (
            self.gpu_partition or self.sections
        ):
            return self
        site = replace(self, gpu_partition="", cpu_jobs=empty, gpu_jobs=empty, controllers=empty, sections={})
        gpu_partition = self.gpu_partition or self.partition
        if has_gpus:
            return replace(site, partition=gpu_partition)._apply(self.gpu_jobs)
        if (self.gpu_jobs.partition or gpu_partition) != (self.cpu_jobs.partition or self.partition):
            # What the top level says about GPUs does not hold in a partition for CPUs.
            site = replace(site, flags=without_gpus(with_dashes(self.flags)), gpus_per_node=0)
        return site._apply(self.cpu_jobs)

    def _move(self, section: SiteSection) -> "Site":
        """Apply a section; in another partition or cluster, it inherits nothing about nodes and time."""
        moved = self._apply(section)
        places = {(each.cluster, each.flags.get("partition", each.partition)) for each in (self, moved)}
        if len(places) == 1:
            return moved
        return replace(self, **{name: getattr(Site, name) for name in PARTITION_FACTS})._apply(section)

    def _apply(self, section: SiteSection) -> "Site":
        values = section.given()
        if not values:
            return self
        # An inherited flag such as `account` would otherwise override the section's key.
        inherited = {name: value for name, value in with_dashes(self.flags).items() if name not in values}
        values["flags"] = override_flags(inherited, with_dashes(section.flags or {}))
        return replace(self, **values)


class DefaultSite(Site):
    """SLURM without a site file. This is not a field of ``Site``, since no file may set it."""

    @property
    def is_default(self) -> bool:
        """As ``Site.is_default``."""
        return True


def build_site(values: Mapping[str, Any], place: Place) -> Site:
    """Return the site of a file's values, with its paths expanded.

    Raises:
        ConfigError: a key or a value is wrong, or a path refers to a variable that is not set.
    """
    # Paths may refer to the site's own variables, so those are checked first.
    variables = build(Site, {"name": "", "variables": values.get("variables", {})}, place).variables
    expanded, needed = expand_paths(values, variables, place)
    site = build(Site, expanded, place)
    return replace(site, environment=tuple(dict.fromkeys((*site.environment, *needed))))


def site_file_values(site: Site) -> dict[str, Any]:
    """Return the values for a site's file, in which any ``max_tasks`` limits packed workers too."""
    values = escape_paths(plain(site))
    if site.worker_limit is None:
        del values["max_tasks"]
    elif site.worker_limit == site.max_tasks:
        values.pop("max_packed_workers", None)  # it adds nothing, and older frozen code does not know it
    return values
