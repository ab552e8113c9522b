"""Declared cost of an entry per byte of input, from which the planner chooses what a recipe leaves open.

    @workload(lambda config: Workload(seconds_per_gb=300, outputs={"signatures": 0.2}))
    def run_signatures(config: SignaturesConfig, task: Task) -> None: ...

The size of shards follows from the bytes and the work alone, never from the site, so that all executors write
the same files. Bytes are stored bytes, compressed as the files are. The figures need be right only within a
factor of two or three: ``tokenmill plan --pilot`` measures the real ones.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from tokenmill.config.values import added, added_mapping, check_range

__all__ = ["Workload", "workload", "workload_of"]

_MIN_SHARD_SECONDS = 4.0
"""With shorter shards, most of the time would go into starting tasks."""
_MAX_SHARD_SECONDS = 900.0
"""A preemption loses the running shard, so this bounds the work that is repeated."""

STAGES_FOLDER = "progress/stages"
"""The folder of a divided job through which its shards share their work."""

_Function = TypeVar("_Function", bound=Callable[..., None])


@dataclass(frozen=True, kw_only=True)
class InputCost:
    """Cost of a further input, of which each shard reads its part."""

    seconds_per_gb: float = 0.0
    """CPU seconds per 10^9 bytes."""
    memory_per_byte: float = 0.0
    """Memory per byte of a shard's part."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Port of the workload -> further bytes written per byte read."""

    def __post_init__(self) -> None:
        check_range(self, "seconds_per_gb", "memory_per_byte", at_least=0)


@dataclass(frozen=True, kw_only=True)
class Workload:
    """Typical time, memory and output of an entry."""

    over: str = ""
    """Input whose bytes the figures refer to; if empty, the one that is cut, or else the first."""
    seconds_per_gb: float = 0.0
    """CPU seconds per 10^9 bytes; 0: unknown, and shards have ``max_shard_bytes``."""
    max_shard_bytes: int = 2_000_000_000
    """Maximum bytes of a shard; in mode count, its share of the input."""
    max_shards: int = 200_000
    """Maximum shards of a job; it overrules ``max_shard_bytes``."""
    max_read_bytes: int = 0
    """Maximum bytes that a shard reads, for an entry that only takes a sample; 0: it reads all."""
    memory_bytes: int = 500_000_000
    """Memory that a task needs regardless of the size of its shard."""
    memory_per_byte: float = 0.0
    """Further memory per byte of its shard."""
    outputs: Mapping[str, float] = field(default_factory=dict)
    """Port -> bytes written per byte read; 0: the size does not grow with the input; 1 if not listed."""
    drops_duplicates: bool = False
    """Whether the share that is kept falls as the input grows, so that a sample overstates it."""
    scratch_per_byte: float = added(0.0)
    """Bytes of temporary files in ``TMPDIR`` per byte of a shard."""
    other_inputs: Mapping[str, InputCost] = added_mapping()
    """Input -> its cost, for a job in mode count or whole whose work grows with more inputs than ``over``."""

    def __post_init__(self) -> None:
        check_range(self, "max_shard_bytes", "max_shards", at_least=1)
        check_range(self, "seconds_per_gb", "max_read_bytes", "memory_bytes", "memory_per_byte", at_least=0)
        check_range(self, "scratch_per_byte", at_least=0)
        recorded: Mapping[str, Any] = self.other_inputs  # records hold plain values
        costs = {
            name: InputCost(**each) if isinstance(each, Mapping) else each for name, each in recorded.items()
        }
        object.__setattr__(self, "other_inputs", costs)

    def including(self, ratios: Mapping[str, float]) -> "Workload":
        """Return the workload whose figures include ``other_inputs``, given their bytes per byte of ``over``.

        >>> search = Workload(seconds_per_gb=10, other_inputs={"index": InputCost(seconds_per_gb=2)})
        >>> search.including({"index": 9}).seconds(1e9)
        28.0
        """
        costs = [(ratios.get(name, 0.0), cost) for name, cost in self.other_inputs.items()]
        memory = self.memory_per_byte + sum(ratio * cost.memory_per_byte for ratio, cost in costs)
        shrinking = self.memory_per_byte / memory if self.memory_per_byte else 1.0
        return replace(
            self,
            seconds_per_gb=self.seconds_per_gb + sum(ratio * cost.seconds_per_gb for ratio, cost in costs),
            max_shard_bytes=math.ceil(shrinking * self.max_shard_bytes),  # so a shard needs no more memory
            memory_per_byte=memory,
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
            seconds = math.sqrt(self.seconds_per_gb * total_bytes / 1e9) / 2
            seconds = min(_MAX_SHARD_SECONDS, max(_MIN_SHARD_SECONDS, seconds))
            size = min(size, seconds / self.seconds_per_gb * 1e9)
        return math.ceil(max(1, size, total_bytes / self.max_shards))


@dataclass(frozen=True, kw_only=True)
class Division:
    """The shards that a job in mode whole gets for a large input, if its entry can share the work among them.

    It is recorded with the job's kind and outside its identity, since the rows of the outputs stay the same.
    """

    min_bytes: int
    """A smaller input has one shard."""
    shard_bytes: int
    """A shard's share of the input."""
    max_shards: int
    """Maximum shards; it overrules ``shard_bytes``."""
    seconds_per_gb: float
    """Seconds of all shards per 10^9 bytes, with their waits for each other."""
    memory_per_byte: float
    """Memory per byte of a shard's share."""
    disk_per_byte: float
    """Bytes of scratch files in the job's folder per byte of the input, also with one shard."""

    def count_shards(self, total_bytes: float) -> int:
        """Return the number of shards for an input."""
        if total_bytes < self.min_bytes:
            return 1
        return min(self.max_shards, math.ceil(total_bytes / self.shard_bytes))

    def apply(self, whole: Workload) -> Workload:
        """Return the workload of several shards, given that of one."""
        return replace(
            whole,
            seconds_per_gb=max(whole.seconds_per_gb, self.seconds_per_gb),
            memory_per_byte=max(whole.memory_per_byte, self.memory_per_byte),
        )


def divisible(division: Division) -> Callable[[_Function], _Function]:
    """Return a decorator that declares an entry's division."""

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
