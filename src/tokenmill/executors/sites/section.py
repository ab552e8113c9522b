"""A section of a site file: the settings that differ for one kind of job, such as GPU jobs.

``Site`` merges a job's sections into its own top-level values. The time limits that depend on a job's number
of nodes are defined here too.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.billing import check_weights
from tokenmill.executors.sites.container import Container, other_form
from tokenmill.executors.sites.flags import check_flags

NUMBERS = (
    "cores_per_node",
    "gpus_per_node",
    "memory_bytes_per_node",
    "max_jobs",
    "max_time_seconds",
    "scratch_bytes_per_node",
)
"""Keys of a site and of its sections that cannot be negative."""


@dataclass(frozen=True, kw_only=True)
class TimeTier:
    """The longest time limit allowed for jobs with at least a given number of nodes."""

    min_nodes: int
    """The smallest number of nodes to which this limit applies."""
    seconds: int
    """The longest time limit of such a job, in seconds."""

    def __post_init__(self) -> None:
        check_range(self, "min_nodes", at_least=1)
        check_range(self, "seconds", at_least=60)


def check_max_time(seconds: int | None) -> None:
    """Raise ``ConfigError`` if ``max_time_seconds`` is below a minute, as when hours were meant."""
    if seconds and seconds < 60:
        raise ConfigError(
            "SLURM does not support time limits below one minute",
            where="max_time_seconds",
            expected="0, or at least 60",
            got=str(seconds),
            fix=f"for {seconds} hours, write max_time_seconds: {3600 * seconds}",
        )


@dataclass(frozen=True, kw_only=True)
class SiteSection:
    """Site settings for one kind of job. A key that is left out is inherited from the site."""

    partition: str | None = added(None)
    """Partition of these jobs."""
    account: str | None = added(None)
    """Account to charge."""
    qos: str | None = added(None)
    """Quality of service."""
    constraint: str | None = added(None)
    """Node features that these jobs need."""
    flags: Mapping[str, str | bool] | None = added(None)
    """Flags of ``sbatch``, merged into the inherited flags. An empty value removes a flag."""
    setup: tuple[str, ...] | None = added(None)
    """Shell lines that replace the inherited ``setup``."""
    python: str | None = added(None)
    """The Python executable outside a container, for nodes that need a different one."""
    container: Container | Literal["inherit"] | None = added("inherit")  # noqa: RUF009 - it returns a field
    """The container of these workers. With null, they run on the host."""
    cluster: str | None = added(None)
    """SLURM's name of the cluster that runs these jobs."""
    srun_args: tuple[str, ...] | None = added(None)
    """Arguments of ``srun`` for multi-rank jobs, which replace the inherited arguments."""
    gpu_type: str | None = added(None)
    """Type of the GPUs that these jobs ask for."""
    cores_per_node: int | None = added(None)
    """Cores per node that jobs can use. With 0, SLURM is queried."""
    gpus_per_node: int | None = added(None)
    """GPUs per node. With 0, SLURM is queried."""
    hardware: str | None = added(None)
    """The GPUs that these jobs get, for estimates and budgets."""
    memory_bytes_per_node: int | None = added(None)
    """Memory per node that jobs can use, in bytes. With 0, SLURM is queried."""
    scratch_bytes_per_node: int | None = added(None)
    """Space for temporary files in a node's ``TMPDIR``, in bytes. 0 means unknown."""
    scratch_in_memory: bool | None = added(None)
    """Whether a node's ``TMPDIR`` is in RAM."""
    whole_nodes: bool | None = added(None)
    """Whether these jobs get whole nodes, whatever they ask for."""
    max_jobs: int | None = added(None)
    """Number of jobs that a user may run at once. With 0, SLURM is queried."""
    packing: Literal["auto", "always", "never"] | None = added(None)
    """Whether to pack many workers of an array job into one SLURM job."""
    billing_weights: Mapping[str, float | str] | None = added(None)
    """Billing weights, which replace the inherited weights."""
    max_time_seconds: int | None = added(None)
    """The longest time limit that these jobs may have, in seconds. With 0, SLURM is queried."""
    max_time_by_nodes: tuple[TimeTier, ...] | None = added(None)
    """Time limits that depend on a job's number of nodes, which replace the inherited limits."""

    def __post_init__(self) -> None:
        check_weights(self.billing_weights or {})
        check_range(self, *NUMBERS, at_least=0)
        check_max_time(self.max_time_seconds)
        check_flags(self.flags or {}, "flags")
        if fault := other_form(self.python or "", self.flags or {}, self.srun_args or ()):
            raise fault

    def given(self) -> dict[str, Any]:
        """Return the values that are not inherited, by key."""
        values = [(field, getattr(self, field.name)) for field in fields(self)]
        return {field.name: value for field, value in values if value != field.default}
