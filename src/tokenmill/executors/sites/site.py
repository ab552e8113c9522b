"""A site: the configuration of one cluster, as read from ``slurm/<site>.yaml``.

Commands load a ``Site`` for ``--site NAME``, and the SLURM back end builds its batch scripts from it. A site
has top-level settings, and sections that override them for some jobs: ``cpu_jobs``, ``gpu_jobs``,
``controllers`` and named ``sections``. ``Site.for_job`` merges the sections that apply to a job into the top
level, and the result is called a flat site. A controller is a run's driver that runs as a cluster job, and a
gate is a short controller that only submits the remaining work.
"""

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
    """Port of the SMTP server."""
    sender: str = ""
    """The sender's address. If empty, it is the user at this host."""


@dataclass(frozen=True, kw_only=True)
class Site:
    """The settings of a SLURM cluster for one group of users."""

    name: str
    """Name of the site."""
    partition: str = ""
    """Partition of CPU jobs. If empty, the cluster's default partition is used."""
    gpu_partition: str = ""
    """Partition of jobs that ask for GPUs. If empty, ``partition`` is used."""
    gpu_type: str = ""
    """Type of the GPUs that jobs ask for, such as a100. If empty, any type is accepted."""
    account: str = ""
    """Account to charge."""
    qos: str = ""
    """Quality of service."""
    constraint: str = ""
    """Node features that jobs need."""
    network_interface: str = ""
    """Network interface over which ranks connect, such as ib0. If empty, a reachable one is chosen."""
    environment: tuple[str, ...] = ()
    """Variables to pass from the submitting shell to jobs, besides the cache, Hub and network settings."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """Variables to set in jobs after ``setup``, with ``$NAME`` and ``~`` expanded.

    ``$$`` is a dollar sign. The values are visible in batch scripts, so do not put secrets here.
    """
    secrets: Mapping[str, str] = field(default_factory=dict)
    """For each secret environment variable, the file with its value. It needs mode 0600, on every node."""
    notify: tuple[str, ...] = ()
    """Recipients of notifications: mailto:ADDRESS, or file:PATH or env:NAME that holds a webhook's URL."""
    mail: Mail = Mail()
    """Outgoing mail options."""
    setup: tuple[str, ...] = ()
    """Shell lines to run before the worker, such as ``module load``. They run outside any container."""
    python: str = ""
    """Python for workers outside a container, and for drivers that run as jobs.

    If empty, the Python of the submitting command is used.
    """
    container: Container | None = None
    """The container of all workers. Without one, workers run on the host."""
    max_array_size: int = 0
    """Largest job array that the cluster allows. With 0, ``scontrol show config`` is queried."""
    max_tasks: int = DEFAULT_MAX_TASKS
    """Maximum number of array tasks in one launch of a job. If set, it also limits packed workers."""
    srun_args: tuple[str, ...] = ()
    """Extra arguments of ``srun`` for multi-rank jobs."""
    flags: Mapping[str, str | bool] = field(default_factory=dict)
    """Flags of ``sbatch``, without the leading dashes, which override tokenmill's own flags.

    Use true for a flag without a value, and an empty value to remove a flag.
    """
    signal_seconds: int = 90
    """Seconds before the time limit at which SLURM sends jobs a warning signal."""
    poll_seconds: float = 10.0
    """Seconds between polls of the queue."""
    controller_seconds: int = 86_400
    """Time limit of a driver that runs as a job, in seconds. It submits its successor before the limit."""
    settle_seconds: float = 3.0
    """Seconds to wait after tasks have left the queue, so that their last records can arrive."""
    core_hour_cost: float = 0.0
    """Price of a core-hour, in any currency."""
    gpu_hour_cost: float = 0.0
    """Price of a GPU-hour, in the same currency."""
    tracking: Mapping[str, Any] = field(default_factory=dict)
    """Defaults for the section ``tracking`` of every recipe."""
    cluster: str = added("")
    """SLURM's name of the cluster that runs the jobs. If empty, the login node's cluster is used."""
    cores_per_node: int = added(0)
    """Cores per node that jobs can use. With 0, SLURM is queried."""
    gpus_per_node: int = added(0)
    """GPUs per node. With 0, SLURM is queried."""
    memory_bytes_per_node: int = added(0)
    """Memory per node that jobs can use, in bytes. With 0, SLURM is queried."""
    hardware: str = added("")
    """The GPUs, for estimates and budgets: a name in configs/hardware, or a file relative to the site file.

    If empty, plans use the GPU that ``gpu_type`` or ``constraint`` names, or assume an H100 and warn.
    """
    scratch_bytes_per_node: int = added(0)
    """Space for temporary files in a node's ``TMPDIR``, in bytes. 0 means unknown."""
    scratch_in_memory: bool = added(False)
    """Whether a node's ``TMPDIR`` is in RAM, so that tasks request their scratch space as memory."""
    whole_nodes: bool | None = added(None)
    """Whether jobs get whole nodes, whatever they ask for. With null, SLURM is queried."""
    max_jobs: int = added(0)
    """Number of jobs that a user may run at once. With 0, SLURM is queried."""
    max_queued_jobs: int = added(0)
    """Maximum running or pending jobs of a user on a cluster, including array tasks. 0 queries SLURM."""
    max_time_seconds: int = added(0)
    """The longest time limit that a job may have, in seconds. With 0, SLURM is queried."""
    max_time_by_nodes: tuple[TimeTier, ...] = added(())
    """Time limits that replace ``max_time_seconds`` for jobs with at least a given number of nodes."""
    packing: Literal["auto", "always", "never"] = added("auto")
    """Whether to pack many workers of an array job into one SLURM job.

    With auto, workers are packed where jobs get whole nodes or the number of jobs is limited.
    """
    max_packed_workers: int = added(0)
    """Maximum number of packed workers in one launch of a job. With 0, ``max_tasks`` applies if set."""
    billing_weights: Mapping[str, float | str] = added_mapping()
    """Weights as in SLURM's TRESBillingWeights, or for a whole ``node``. If empty, SLURM is queried."""
    nodes_can_submit: bool = added(True)
    """Whether ``sbatch`` works on compute nodes, which drivers that run as jobs need."""
    share_allocations: Literal["auto", "always", "never"] = added("auto")
    """Whether small jobs that follow each other, and jobs that need each other, share an allocation."""
    shorten_jobs: bool = added(True)
    """Whether jobs that save progress accept a shorter time limit (``--time-min``), as before maintenance."""
    long_wait_seconds: float = added(21_600.0)
    """Seconds that a job may wait in the queue before an alert is sent."""
    cpu_jobs: SiteSection = added(SiteSection())  # noqa: RUF009 - it returns a field
    """Values that differ for jobs without GPUs, controllers included."""
    gpu_jobs: SiteSection = added(SiteSection())  # noqa: RUF009 - it returns a field
    """Values that differ for jobs with GPUs."""
    controllers: SiteSection = added(SiteSection())  # noqa: RUF009 - it returns a field
    """Values that differ from the CPU jobs' values for drivers that run as jobs (controllers and gates)."""
    sections: Mapping[str, SiteSection] = added_mapping()
    """Further sections by name; ``resources.section`` applies one on top of ``cpu_jobs`` or ``gpu_jobs``."""

    def __post_init__(self) -> None:
        build(TrackingConfig, self.tracking, "tracking")
        if self.container:
            fault = other_form(self.python, self.flags, self.srun_args)
        else:  # pyxis flags without a `container` section work for some recipes, so the executor only warns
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
        """Move a flag that names one cluster to the key ``cluster``."""
        for flag in CLUSTER_FLAGS:
            name = self.flags.get(flag)
            if not name or not isinstance(name, str) or self.cluster not in ("", name):
                continue
            object.__setattr__(self, "cluster", name)
            other_flags = {key: value for key, value in self.flags.items() if key != flag}
            object.__setattr__(self, "flags", other_flags)
            warn_once(f"site {self.name}: the flag {flag} is read as the key `cluster: {name}`")

    def _check_sections(self) -> None:
        if self.cpu_jobs.hardware:
            what = "this key describes GPUs, so it does not apply to jobs without them"
            raise ConfigError(what, where="cpu_jobs.hardware", fix="move it to gpu_jobs")
        for name in self.clusters:
            if "," in name or name == "all":
                what = "SLURM would choose among several clusters, but dependencies cannot span clusters"
                raise ConfigError(what, where="cluster", got=name, fix="name one cluster in each section")
        if "" in self.clusters and len(self.clusters) > 1:
            raise ConfigError(
                "only some sections of the site name a cluster, so a controller could use the wrong one",
                where="cluster",
                fix="write `cluster: NAME` at the top as well; `sacctmgr show clusters` lists the names",
            )
        for key, value in self.controllers.given().items():
            if value and key in ("container", "srun_args", "gpu_type", "hardware", "packing"):
                what = "this key does not apply to controllers, which are single host processes without GPUs"
                raise ConfigError(what, where=f"controllers.{key}", fix="move it to cpu_jobs or gpu_jobs")

    @property
    def is_default(self) -> bool:
        """Whether this is the default site, used without a site file, so that fixes must name options."""
        return False

    def for_job(self, resources: Resources) -> "Site":
        """Return the site with a job's sections merged into its top-level values (the job's flat site).

        A gang that has GPUs in any part is a GPU job. Flattening again for the same job changes nothing.

        Raises:
            ConfigError: the job names a section that the site does not have.
        """
        site = self.for_kind(has_gpus=resources.mean_gpus > 0, section=resources.section)
        return replace(site, signal_seconds=resources.notice.seconds) if resources.notice.seconds else site

    def for_kind(self, *, has_gpus: bool, section: str = "") -> "Site":
        """Return the site with the sections merged in that apply to tasks with or without GPUs.

        ``section`` names a further section to apply. The parts of a multi-rank job may differ in their kind.
        """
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
        # The section stays as an empty one, so that the result can be flattened again for the same job.
        return replace(site._move(self.sections[section]), sections={section: SiteSection()})

    def for_controller(self) -> "Site":
        """Return the site with the sections merged in that apply to drivers which run as jobs.

        Such drivers never use a container.
        """
        # Drop the top-level constraint, which is meant for the workers and often names a kind of GPU. Only a
        # section's constraint applies.
        site = replace(self, constraint="")._flatten(has_gpus=False)._move(self.controllers)
        return replace(site, container=None, controllers=SiteSection(constraint=site.constraint or None))

    def job_sites(self) -> list["Site"]:
        """Return the merged settings of every kind of job: with and without GPUs, in each named section."""
        names = ["", *self.sections]
        return [self.for_kind(has_gpus=kind, section=name) for name in names for kind in (False, True)]

    def find_max_seconds(self, num_nodes: float = 1) -> float:
        """Return the longest time limit for a job of ``num_nodes`` nodes, or infinity if none is set.

        Call this on the result of ``for_job``, since sections are not considered.
        """
        seconds = self.max_time_seconds
        for tier in sorted(self.max_time_by_nodes, key=lambda tier: tier.min_nodes):
            if tier.min_nodes <= num_nodes:
                seconds = tier.seconds
        # Round down to whole minutes, since requests are rounded up to minutes.
        return 60 * (seconds // 60) or math.inf

    @property
    def worker_limit(self) -> int | None:
        """Maximum packed workers in one launch of a job; None if the site gives none."""
        if self.max_packed_workers:
            return self.max_packed_workers
        return None if self.max_tasks == DEFAULT_MAX_TASKS else self.max_tasks

    @property
    def mentions_gpus(self) -> bool:
        """Whether the site says where GPU jobs go, or which GPUs they get."""
        return bool(self.gpu_partition or self.gpu_type or self.gpus_per_node or self.gpu_jobs.given())

    @property
    def clusters(self) -> list[str]:
        """The clusters of all jobs and controllers. An empty name means the login node's cluster."""
        sections = [self.cpu_jobs, self.gpu_jobs, self.controllers, *self.sections.values()]
        named = (section.cluster for section in sections if section.cluster is not None)
        return sorted({self.cluster, *named})

    def _flatten(self, *, has_gpus: bool) -> "Site":
        """Return the site with ``gpu_jobs`` or ``cpu_jobs`` applied, and all sections removed."""
        empty = SiteSection()
        has_no_sections = self.cpu_jobs == self.gpu_jobs == self.controllers == empty and not self.sections
        if has_no_sections and not self.gpu_partition:
            return self
        site = replace(self, gpu_partition="", cpu_jobs=empty, gpu_jobs=empty, controllers=empty, sections={})
        gpu_partition = self.gpu_partition or self.partition
        if has_gpus:
            return replace(site, partition=gpu_partition)._apply(self.gpu_jobs)
        has_own_partition = (self.cpu_jobs.partition or self.partition) != (
            self.gpu_jobs.partition or gpu_partition
        )
        if has_own_partition:
            # What the top level says about GPUs does not hold in a partition for CPUs.
            site = replace(site, flags=without_gpus(with_dashes(self.flags)), gpus_per_node=0)
        return site._apply(self.cpu_jobs)

    def _move(self, section: SiteSection) -> "Site":
        """Apply a section. If it changes the partition or cluster, reset the ``PARTITION_FACTS`` first."""
        applied = self._apply(section)
        if _locate_partition(applied) == _locate_partition(self):
            return applied
        defaults = {name: getattr(Site, name) for name in PARTITION_FACTS}
        return replace(self, **defaults)._apply(section)

    def _apply(self, section: SiteSection) -> "Site":
        """Return the site with the values that a section sets, and with their flags merged."""
        values = section.given()
        if not values:
            return self
        # An inherited flag such as `account` would otherwise override the section's key.
        inherited = {name: value for name, value in with_dashes(self.flags).items() if name not in values}
        values["flags"] = override_flags(inherited, with_dashes(section.flags or {}))
        return replace(self, **values)


def _locate_partition(site: Site) -> tuple[str, str | bool]:
    """Return a site's cluster and partition. A flag takes precedence over the key ``partition``."""
    return site.cluster, site.flags.get("partition", site.partition)


class DefaultSite(Site):
    """The site that is used without a site file.

    It is a subclass rather than a field of ``Site``, since no file may set it.
    """

    @property
    def is_default(self) -> bool:
        """Always True, since no site file was given."""
        return True


def build_site(values: Mapping[str, Any], place: Place) -> Site:
    """Build a ``Site`` from the values of a site file, with its paths expanded.

    Raises:
        ConfigError: a key or a value is wrong, or a path refers to a variable that is not set.
    """
    # Paths may refer to the site's own variables, so those are checked first.
    variables = build(Site, {"name": "", "variables": values.get("variables", {})}, place).variables
    expanded, needed = expand_paths(values, variables, place)
    site = build(Site, expanded, place)
    return replace(site, environment=tuple(dict.fromkeys((*site.environment, *needed))))


def site_file_values(site: Site) -> dict[str, Any]:
    """Return the values to write to a site file, so that reading the file gives the same limits.

    In a file, any ``max_tasks`` also limits packed workers, so the default value is left out.
    """
    values = escape_paths(plain(site))
    if site.worker_limit is None:
        del values["max_tasks"]
    elif site.worker_limit == site.max_tasks:
        values.pop("max_packed_workers", None)  # it adds nothing, and older frozen code does not know it
    return values
