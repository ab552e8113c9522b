"""What a job would take, told before anything starts: by its entry, in tables for people and plain values.

    @outlook(lambda config, request: Outlook(...))
    def run(config: TrainerConfig, task: Task) -> None: ...

An entry that does not say has no outlook.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar


@dataclass(frozen=True, kw_only=True)
class Hardware:
    """What ranks run on; a number that is zero is not known."""

    name: str
    """Name of the description."""
    device_name: str = ""
    """How the device's driver calls it."""
    peak_flops: Mapping[str, float] = field(default_factory=dict)
    """Dtype -> operations per second of a device, as its maker says."""
    efficiency: float = 1.0
    """Share of the peak that large matrix products reach."""
    attention_efficiency: float = 1.0
    """Share of the peak that attention's products reach."""
    memory_bytes: float = 0.0
    """Memory of a device; zero: what the job asks for."""
    reserved_bytes: float = 0.0
    """What the driver, libraries and gaps between blocks of memory take of it."""
    memory_bandwidth: float = 0.0
    """Bytes per second between a device and its memory."""
    devices_per_node: int = 1
    """Devices that the fast links join."""
    node_bandwidth: float = 0.0
    """Bytes per second that a device sends to others of its node."""
    network_bandwidth: float = 0.0
    """Bytes per second that a device sends to other nodes."""
    latency_seconds: float = 0.0
    """What a message takes beside its bytes."""
    launch_seconds: float = 0.0
    """What starting a kernel takes: no layer is faster than its launches."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """What an entry is asked about."""

    num_tasks: int
    """Ranks of a gang, or tasks."""
    gpus: float = 0.0
    """GPUs per task."""
    memory_bytes: float = 0.0
    """Memory per task in bytes."""
    hardware: Hardware
    """What they run on."""
    inputs: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Input -> URLs of its files, of inputs that are there."""
    vocab_size: int = 0
    """Token ids that a tokenizer of the recipe will have; 0: not known."""


@dataclass(frozen=True, kw_only=True)
class Table:
    """Rows of words under columns."""

    title: str
    """What it shows."""
    columns: tuple[str, ...]
    """Names of the columns."""
    rows: tuple[tuple[str, ...], ...]
    """Cells."""


@dataclass(frozen=True, kw_only=True)
class Outlook:
    """What a job would take."""

    tables: tuple[Table, ...]
    """For people."""
    values: Mapping[str, Any]
    """The same as plain values."""
    problem: str = ""
    """Why it would not run, and what to change; empty: nothing is known against it."""
    is_certain: bool = False
    """The problem is no estimate: the job would be refused."""


Tell = Callable[[Any, Request], Outlook]
Function = TypeVar("Function", bound=Callable[..., None])


def outlook(tell: Tell) -> Callable[[Function], Function]:
    """Let an entry say what a job of it would take.

    Args:
        tell: a function of the entry's config and of where it would run.
    """

    def mark(function: Function) -> Function:
        function.__dict__["outlook"] = tell
        return function

    return mark


def outlook_of(function: Callable[..., None]) -> Tell | None:
    """How an entry tells what it would take; None if it does not."""
    tell: Tell | None = getattr(function, "outlook", None)
    return tell
