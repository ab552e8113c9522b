"""Configuration of a cluster: the values of ``slurm/<site>.yaml``."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.executors.planning.tracking import TrackingConfig
from tokenmill.executors.sites.container import Container, other_form
from tokenmill.values import build

__all__ = ["Mail", "Site"]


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
    """Names of variables passed from the submitting shell to jobs; nothing else is passed."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """Variables set in jobs. Their values are visible in scripts: no secrets."""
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
    max_tasks: int = 1000
    """Maximum array tasks in one launch of a job."""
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

    def __post_init__(self) -> None:
        build(TrackingConfig, self.tracking, "tracking")
        # the flags of pyxis alone do work for some recipes, so the executor only warns of them
        fault = other_form(self.python, self.flags, self.srun_args)
        if fault and (fault.where == "python" or self.container):
            raise fault
        for flag in {"job-name", "array", "wrap"} & {name.replace("_", "-") for name in self.flags}:
            raise ConfigError(
                "a flag that tokenmill needs to start its jobs and find them again",
                where=f"site {self.name}, flags",
                got=flag,
                fix="leave it out; comment labels jobs, max_tasks limits their tasks",
            )
