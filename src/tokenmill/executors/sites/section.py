"""A section of a site: the values that differ for one kind of job."""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.billing import check_weights
from tokenmill.executors.sites.container import Container, other_form
from tokenmill.executors.sites.flags import check_flags

__all__: list[str] = []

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
    """The longest time limit of jobs from some number of nodes on."""

    min_nodes: int
    """Nodes of the smallest job to which it applies."""
    seconds: int
    """The longest time limit of such a job, in seconds."""

    def __post_init__(self) -> None:
        check_range(self, "min_nodes", at_least=1)
        check_range(self, "seconds", at_least=60)


def check_max_time(seconds: int | None) -> None:
    """Raise ``ConfigError`` for a ``max_time_seconds`` below SLURM's unit, as when hours were meant."""
    if seconds and seconds < 60:
        raise ConfigError(
            "SLURM has no time limit below a minute",
            where="max_time_seconds",
            expected="0, or at least 60",
            got=str(seconds),
            fix=f"for {seconds} hours, write max_time_seconds: {3600 * seconds}",
        )


@dataclass(frozen=True, kw_only=True)
class SiteSection:
    """Placement of one kind of job. A key that is left out is inherited."""

    partition: str | None = added(None)
    """Partition of these jobs."""
    account: str | None = added(None)
    """Account to charge."""
    qos: str | None = added(None)
    """Quality of service."""
    constraint: str | None = added(None)
    """Node features that these jobs need."""
    flags: Mapping[str, str | bool] | None = added(None)
    """Flags of ``sbatch``, which are merged into the inherited ones; an empty value removes a flag."""
    setup: tuple[str, ...] | None = added(None)
    """Shell lines that replace the inherited ones."""
    python: str | None = added(None)
    """Python outside a container, for nodes that need another one."""
    container: Container | Literal["inherit"] | None = added("inherit")  # noqa: RUF009 - it returns a field
    """The container of these workers; null: they run on the host."""
    cluster: str | None = added(None)
    """SLURM's name of the cluster that runs these jobs."""
    srun_args: tuple[str, ...] | None = added(None)
    """Arguments of ``srun`` for gangs, which replace the inherited ones."""
    gpu_type: str | None = added(None)
    """Type of the GPUs that these jobs ask for."""
    cores_per_node: int | None = added(None)
    """Cores of a node that jobs can use; 0: ask SLURM."""
    gpus_per_node: int | None = added(None)
    """GPUs of a node; 0: ask SLURM."""
    memory_bytes_per_node: int | None = added(None)
    """Memory of a node that jobs can use, in bytes; 0: ask SLURM."""
    scratch_bytes_per_node: int | None = added(None)
    """Room for temporary files in ``TMPDIR`` of a node, in bytes; 0: unknown."""
    scratch_in_memory: bool | None = added(None)
    """Whether ``TMPDIR`` of a node is in its memory."""
    whole_nodes: bool | None = added(None)
    """Whether these jobs get whole nodes, whatever they ask for."""
    max_jobs: int | None = added(None)
    """Jobs of a user that may run at once; 0: ask SLURM."""
    packing: Literal["auto", "always", "never"] | None = added(None)
    """Whether a SLURM job of an array runs many workers."""
    billing_weights: Mapping[str, float | str] | None = added(None)
    """Billing weights, which replace the inherited ones."""
    max_time_seconds: int | None = added(None)
    """The longest time limit that these jobs may have, in seconds; 0: ask SLURM."""
    max_time_by_nodes: tuple[TimeTier, ...] | None = added(None)
    """Other ceilings for jobs of many nodes, which replace the inherited ones."""

    def __post_init__(self) -> None:
        check_weights(self.billing_weights or {})
        check_range(self, *NUMBERS, at_least=0)
        check_max_time(self.max_time_seconds)
        check_flags(self.flags or {}, "flags")
        if fault := other_form(self.python or "", self.flags or {}, self.srun_args or ()):
            raise fault

    def given(self) -> dict[str, Any]:
        """Return the values that are not inherited, by key."""
        values = [(item, getattr(self, item.name)) for item in fields(self)]
        return {item.name: value for item, value in values if value != item.default}
