"""The *workload* of a job's entry function: its declared cost per byte of input.

The planner uses it to choose the shard size, time and memory that a recipe does not set. For example::

    @workload(lambda config: Workload(seconds_per_gb=300, outputs={"signatures": 0.2}))
    def run_signatures(config: SignaturesConfig, task: Task) -> None: ...

The shard size depends only on the bytes and the work, never on the site, so that all executors write the same
files. Bytes are stored bytes, compressed as the files are. The figures need only be right within a factor of
two or three: ``tokenmill plan --pilot`` measures the real ones.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from tokenmill.config.values import added, added_mapping, check_range

_MIN_SHARD_SECONDS = 4.0
"""The shortest target duration of a shard. With less, most time would go into starting tasks."""
_MAX_SHARD_SECONDS = 900.0
"""The longest target duration of a shard. It bounds the work that a preemption loses."""

STAGES_FOLDER = "progress/stages"
"""The folder through which the shards of a job share intermediate data, as with a ``Division``."""

_Function = TypeVar("_Function", bound=Callable[..., None])


@dataclass(frozen=True, kw_only=True)
class InputCost:
    """The cost of an additional input, of which each shard reads a part."""

    seconds_per_gb: float = 0.0
    """CPU seconds per 10^9 bytes."""
    memory_per_byte: float = 0.0
    """Memory per byte of a shard's part."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Additional bytes written to each of the workload's output ports, per byte read from this input."""

    def __post_init__(self) -> None:
        check_range(self, "seconds_per_gb", "memory_per_byte", at_least=0)


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The typical time, memory and output size of an entry function, per byte of input."""

    over: str = ""
    """Name of the input that the figures refer to. Default: the input that is cut, or else the first."""
    seconds_per_gb: float = 0.0
    """CPU seconds per 10^9 bytes. 0 means unknown, and shards then have ``max_shard_bytes``."""
    max_shard_bytes: int = 2_000_000_000
    """Maximum bytes of a shard. In mode count, this is a shard's share of the input."""
    max_shards: int = 200_000
    """Maximum number of shards of a job. It takes precedence over ``max_shard_bytes``."""
    max_read_bytes: int = 0
    """Maximum bytes that a shard reads, for an entry that only takes a sample. 0 means no limit."""
    memory_bytes: int = 500_000_000
    """Memory that a task needs regardless of the size of its shard."""
    memory_per_byte: float = 0.0
    """Additional bytes of memory that a task needs per byte of its shard."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Bytes written to each output port per byte read. Ports that are not listed count as 1.

    0 means that the output's size does not grow with the input.
    """
    drops_duplicates: bool = False
    """Whether the job keeps a smaller share of a larger input, so that a sample overestimates its output."""
    scratch_per_byte: float = added(0.0)
    """Bytes of temporary files in ``TMPDIR`` per byte of a shard."""
    other_inputs: Mapping[str, InputCost] = added_mapping()
    """Cost of each input besides ``over`` that adds to the work of a job in mode count or whole."""
    num_items: int = added(0)
    """Number of items that a job in mode count divides among its shards. It gets no more shards than items.

    0 means that the number is unknown.
    """

    def __post_init__(self) -> None:
        check_range(self, "max_shard_bytes", "max_shards", at_least=1)
        check_range(self, "seconds_per_gb", "max_read_bytes", "memory_bytes", "memory_per_byte", at_least=0)
        check_range(self, "scratch_per_byte", "num_items", at_least=0)
        recorded: Mapping[str, Any] = self.other_inputs  # stored records have dicts here
        costs = {
            name: InputCost(**cost) if isinstance(cost, Mapping) else cost for name, cost in recorded.items()
        }
        object.__setattr__(self, "other_inputs", costs)

    def including(self, ratios: Mapping[str, float]) -> "Workload":
        """Return a workload with the costs of ``other_inputs`` added into its own figures.

        ``ratios`` has the size of each other input relative to the input ``over``.

        >>> search = Workload(seconds_per_gb=10, other_inputs={"index": InputCost(seconds_per_gb=2)})
        >>> search.including({"index": 9}).seconds(1e9)
        28.0
        """
        costs = [(ratios.get(name, 0.0), cost) for name, cost in self.other_inputs.items()]
        memory_per_byte = self.memory_per_byte + sum(ratio * cost.memory_per_byte for ratio, cost in costs)
        # Make the shards smaller by the factor by which the memory per byte grows.
        shard_factor = self.memory_per_byte / memory_per_byte if self.memory_per_byte else 1.0
        return replace(
            self,
            seconds_per_gb=self.seconds_per_gb + sum(ratio * cost.seconds_per_gb for ratio, cost in costs),
            max_shard_bytes=math.ceil(shard_factor * self.max_shard_bytes),
            memory_per_byte=memory_per_byte,
            outputs={
                port: share + sum(ratio * cost.outputs.get(port, 0.0) for ratio, cost in costs)
                for port, share in self.outputs.items()
            },
            other_inputs={},
        )

    def read_bytes(self, num_bytes: float) -> float:
        """Return the bytes that a shard of ``num_bytes`` reads."""
        return min(num_bytes, self.max_read_bytes or num_bytes)

    def seconds(self, num_bytes: float) -> float:
        """Return the CPU seconds for a shard of ``num_bytes``."""
        return self.seconds_per_gb * self.read_bytes(num_bytes) / 1e9

    def memory(self, shard_bytes: float) -> int:
        """Return the bytes of memory that a task needs for a shard of ``shard_bytes``."""
        return self.memory_bytes + int(self.memory_per_byte * self.read_bytes(shard_bytes))

    def shard_bytes(self, total_bytes: float) -> int:
        """Return the bytes of one shard for an input of ``total_bytes``.

        Duration and number of shards both grow with the square root of the work: a small job still fills
        some cores, and a large one does not write too many files.

        >>> extraction = Workload(seconds_per_gb=1600)
        >>> [round(size / extraction.shard_bytes(size)) for size in (1e7, 1e9, 1e11, 1e14)]
        [4, 80, 800, 177778]
        """
        size = float(self.max_shard_bytes)
        if self.seconds_per_gb:
            total_seconds = self.seconds_per_gb * total_bytes / 1e9
            shard_seconds = min(_MAX_SHARD_SECONDS, max(_MIN_SHARD_SECONDS, math.sqrt(total_seconds) / 2))
            size = min(size, shard_seconds / self.seconds_per_gb * 1e9)
        return math.ceil(max(1, size, total_bytes / self.max_shards))


@dataclass(frozen=True, kw_only=True)
class Division:
    """The rule for splitting a job in mode whole into several shards if its input is large.

    It applies to entries that can share their work among shards. It is recorded with the job's kind, outside
    its identity, since the rows of the outputs stay the same.
    """

    min_bytes: int
    """The input size in bytes below which the job has one shard."""
    shard_bytes: int
    """The bytes of input per shard."""
    max_shards: int
    """The maximum number of shards. It takes precedence over ``shard_bytes``."""
    seconds_per_gb: float
    """The total seconds of all shards per 10^9 bytes, including their waits for each other."""
    memory_per_byte: float
    """The bytes of memory per byte of a shard's share of the input."""
    disk_per_byte: float
    """Bytes of scratch files in the job's folder per byte of the input, also with one shard."""

    def count_shards(self, total_bytes: float) -> int:
        """Return the number of shards for an input."""
        if total_bytes < self.min_bytes:
            return 1
        return min(self.max_shards, math.ceil(total_bytes / self.shard_bytes))

    def apply(self, whole: Workload) -> Workload:
        """Return the workload of the split job, given its workload with a single shard."""
        return replace(
            whole,
            seconds_per_gb=max(whole.seconds_per_gb, self.seconds_per_gb),
            memory_per_byte=max(whole.memory_per_byte, self.memory_per_byte),
        )


def divisible(division: Division) -> Callable[[_Function], _Function]:
    """Return a decorator which declares that an entry can split its work by the rule ``division``."""

    def mark(function: _Function) -> _Function:
        function.__dict__["division"] = division
        return function

    return mark


def workload(describe: Callable[[Any], Workload | None]) -> Callable[[_Function], _Function]:
    """Return a decorator that declares an entry's workload as a function of its config."""

    def mark(function: _Function) -> _Function:
        function.__dict__["workload"] = describe
        return function

    return mark


def workload_of(function: Callable[..., None], config: Any) -> Workload | None:
    """Return the workload of an entry with a given config; None if it declares none."""
    describe: Callable[[Any], Workload | None] | None = getattr(function, "workload", None)
    return describe(config) if describe is not None else None
