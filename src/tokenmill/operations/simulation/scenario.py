"""The *scenario* of a simulation: its assumptions about the cluster, the faults and the jobs' work.

Scenarios are read from YAML files such as those in ``configs/simulation``, and ``--sim-set`` overrides their
keys. A *slot* is a place for one task on the simulated cluster. A *launch* is one submission of a job's
tasks, and a *gang* is a job whose tasks run together as ranks.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.billing import check_weights


@dataclass(frozen=True, kw_only=True)
class Durations:
    """Distribution of the duration of an attempt on a normal node."""

    mean_seconds: float = 60.0
    """Mean seconds per shard, of a log-normal distribution."""
    sigma: float = 0.3
    """Standard deviation of the logarithm of the duration. With 0, all shards take equally long."""
    seconds_per_byte: float = 0.0
    """Additional seconds per stored byte of a shard."""
    measured_seconds: tuple[float, ...] = ()
    """Seconds that shards took in an earlier run. If given, durations are sampled from these instead."""
    measured_bytes: tuple[int, ...] = ()
    """Stored bytes of the shards in ``measured_seconds``. If given, durations scale with a shard's bytes."""

    def __post_init__(self) -> None:
        check_range(self, "mean_seconds", "sigma", "seconds_per_byte", at_least=0)
        if self.measured_bytes and len(self.measured_bytes) != len(self.measured_seconds):
            raise ConfigError(
                "measured_bytes must have one value for each value of measured_seconds",
                expected=f"{len(self.measured_seconds)} values",
                got=f"{len(self.measured_bytes)} values of measured_bytes",
            )


@dataclass(frozen=True, kw_only=True)
class JobWorkload:
    """The assumed work of one job in a simulation."""

    num_shards: int = 0
    """Number of shards. With 0, it follows from the recipe's inputs, or from the parent jobs."""
    tasks: int = 0
    """Number of tasks per launch. With 0, the recipe's number is used."""
    durations: Durations = Durations()
    """Distribution of the seconds that an attempt at a shard takes."""
    error_share: float = 0.0
    """Share of attempts in which the entry raises an error."""
    overhead_seconds: float = 0.05
    """Bookkeeping seconds per shard, for its lease, attempt record, log and commit."""
    checkpoint_seconds: float = 0.0
    """Seconds between the checkpoints from which a gang's next attempt resumes. 0 means no checkpoints."""

    def __post_init__(self) -> None:
        check_range(self, "num_shards", "tasks", "overhead_seconds", at_least=0)
        check_range(self, "error_share", at_least=0, at_most=1)


@dataclass(frozen=True, kw_only=True)
class Machines:
    """The cluster and its scheduler."""

    slots: int = 1000
    """Number of tasks that can run at a time, after the site's limits and the jobs of other users."""
    slots_per_node: int = 16
    """Number of tasks per node. With whole nodes or packed workers, this is the node's number of cores."""
    max_tasks: int = 20_000
    """Maximum array tasks in one launch of a job."""
    max_array_size: int = 1000
    """Maximum number of tasks in one SLURM job array."""
    starts_per_second: float = 40.0
    """Tasks that the scheduler starts per second."""
    queue_wait_seconds: float = 0.0
    """Mean seconds from the submission of an array until its first task may start."""
    queue_wait_sigma: float = 1.0
    """Standard deviation of the logarithm of the queue wait."""
    start_seconds: float = 3.0
    """Seconds from a task's start to its first shard, for starting Python, imports and reading the plan."""
    call_seconds: float = 0.001
    """Seconds per call to the shared file system, charged where a task makes many calls in a row."""
    poll_seconds: float = 10.0
    """Seconds between polls of the controller."""
    settle_seconds: float = 3.0
    """Seconds for which a launch must be out of the queue before the controller treats it as ended."""
    sees_processes: bool = False
    """Whether all nodes are one machine, so that tasks see at once when another task's process is gone."""
    whole_nodes: bool = False
    """Whether every SLURM job is given, and billed for, whole nodes."""
    memory_bytes_per_node: int = 0
    """Memory of a node in bytes, which limits how many workers are packed on it. 0 means no limit."""
    gpus_per_node: int = 0
    """GPUs of a node."""
    max_jobs: int = 0
    """Maximum number of SLURM jobs that run at a time. 0 means no limit."""
    packing: Literal["auto", "always", "never"] = "auto"
    """Whether a SLURM job runs many workers, as in a site's file."""
    billing_weights: Mapping[str, float | str] = field(default_factory=dict)
    """Billing weights of the resources, as in a site's file. They are summed. If empty, cores are billed."""

    def __post_init__(self) -> None:
        check_range(self, "slots", "slots_per_node", "max_tasks", "max_array_size", at_least=1)
        check_range(self, "queue_wait_seconds", "queue_wait_sigma", at_least=0)
        check_range(self, "start_seconds", "call_seconds", "settle_seconds", at_least=0)
        check_range(self, "starts_per_second", "poll_seconds", at_least=0.001)
        check_range(self, "memory_bytes_per_node", "gpus_per_node", "max_jobs", at_least=0)
        check_weights(self.billing_weights)
        if self.whole_nodes and self.slots % self.slots_per_node:
            raise ConfigError(
                "with whole_nodes, the number of slots must fill whole nodes",
                where="slots",
                expected=f"a multiple of slots_per_node, {self.slots_per_node}",
                got=str(self.slots),
                fix=f"--sim-set machines.slots={self.slots + -self.slots % self.slots_per_node}",
            )


@dataclass(frozen=True, kw_only=True)
class Faults:
    """Injected faults."""

    kills_per_task_hour: float = 0.0
    """Rate at which tasks die unexpectedly, per task-hour."""
    preemptions_per_task_hour: float = 0.0
    """Rate at which the scheduler preempts tasks, per task-hour."""
    node_losses_per_node_hour: float = 0.0
    """Rate at which nodes fail with all their tasks, per node-hour."""
    repair_seconds: float = 1800.0
    """Seconds until a lost node is back."""
    slow_task_share: float = 0.0
    """Share of tasks on a slow node."""
    slow_factor: float = 20.0
    """Factor by which a task on a slow node takes longer."""
    slow_shards: tuple[int, ...] = ()
    """Indices of shards whose first attempt is slow, wherever it runs."""
    kill_seconds: tuple[float, ...] = ()
    """Times in seconds from the run's start at which a running task is killed, to replay known faults."""

    def __post_init__(self) -> None:
        check_range(self, "kills_per_task_hour", "preemptions_per_task_hour", at_least=0)
        check_range(self, "node_losses_per_node_hour", "repair_seconds", at_least=0)
        check_range(self, "slow_factor", at_least=1)
        check_range(self, "slow_task_share", at_least=0, at_most=1)


@dataclass(frozen=True, kw_only=True)
class Compare:
    """Variants to simulate for comparison."""

    packing: tuple[int, ...] = (1, 10, 100)
    """Numbers of shards per task to compare."""
    tasks: tuple[int, ...] = ()
    """Numbers of tasks to compare. Default: a quarter, half and twice the planned number."""
    speculation: bool = True
    """Whether to also simulate the opposite setting of speculation (second attempts at stragglers)."""


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """All assumptions of a simulation."""

    name: str = "rehearsal"
    """Display name."""
    seed: int = 0
    """Random seed. The same seed gives the same result."""
    machines: Machines = Machines()
    """The cluster and its scheduler."""
    faults: Faults = Faults()
    """Injected faults."""
    default: JobWorkload = JobWorkload()
    """The work of jobs that ``jobs`` does not name."""
    jobs: Mapping[str, JobWorkload] = field(default_factory=dict)
    """The work of jobs of the recipe, by name."""
    only_named: bool = False
    """Simulate only the jobs that ``jobs`` names, as if the others were complete."""
    from_workloads: bool = False
    """Take the mean duration of a shard from its bytes and its job's workload, where both are known."""
    speculation: bool = True
    """Whether stragglers get a second attempt."""
    most_seconds: float = 60 * 86400.0
    """Simulated seconds after which a run that does not end is given up."""
    compare: Compare = Compare()
    """Variants to simulate for comparison."""

    def work(self, job: str) -> JobWorkload:
        """Return the assumed work of the job with this name."""
        return self.jobs.get(job, self.default)
