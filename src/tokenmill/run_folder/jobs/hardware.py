"""The description of a machine's GPUs and network, used to plan a run and passed on to its tasks.

A description travels like this::

    configs/hardware/NAME.yaml ──► Recipe.hardware ──► run.json ──► Task.hardware

The GPUs that a site describes are passed on in the same way, in ``Recipe.site_hardware``.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.paths import is_run, split_job_url
from tokenmill.run_folder.files.run_file import read_run_file

DEFAULT_GPU = "h100"
"""The description that plans and budgets assume if the GPUs are unknown."""
_MIN_MEMORY_BYTES = 10_000
"""The smallest plausible ``memory_bytes``. A smaller number was probably meant as gigabytes."""


@dataclass(frozen=True, kw_only=True)
class Hardware:
    """The speed and memory of a kind of device, and of the links between devices. Zero means unknown."""

    name: str
    """Name of the description."""
    device_name: str = ""
    """Device name as its driver reports it. If empty, the description applies to any device."""
    peak_flops: Mapping[str, float] = field(default_factory=dict)
    """Peak FLOP/s of one device for each dtype, from the vendor's specification."""
    efficiency: float = 1.0
    """Share of the peak FLOP/s that large matmuls reach."""
    attention_efficiency: float = 1.0
    """Share of the peak FLOP/s that the matmuls in attention reach."""
    memory_bytes: float = 0.0
    """Memory of one device in bytes. If zero, the job's memory request is used."""
    reserved_bytes: float = 0.0
    """Device memory in bytes that the driver and libraries take.

    For a GPU, zero means 4 GB, or an eighth of the memory if that is less.
    """
    memory_bandwidth: float = 0.0
    """Bytes per second between a device and its memory."""
    devices_per_node: int = 1
    """Devices connected by the fast intra-node links."""
    node_bandwidth: float = 0.0
    """Bytes per second that a device can send to other devices in its node."""
    network_bandwidth: float = 0.0
    """Bytes per second that a device sends to other nodes."""
    latency_seconds: float = 0.0
    """Fixed latency of one message between devices, in seconds."""
    launch_seconds: float = 0.0
    """Seconds per kernel launch, which sets a lower bound on a layer's time."""

    def check(self) -> None:
        """Raise ``ConfigError`` for an implausible value, such as a percentage or a size in gigabytes."""
        check_range(self, "peak_flops", "memory_bytes", "reserved_bytes", at_least=0, finite=True)
        check_range(self, "memory_bandwidth", "node_bandwidth", "network_bandwidth", at_least=0)
        check_range(self, "latency_seconds", "launch_seconds", at_least=0, finite=True)
        check_range(self, "devices_per_node", at_least=1)
        # A measured share can exceed 1 if the chip runs above its specified clock speed.
        check_range(self, "efficiency", "attention_efficiency", at_least=0, at_most=2)
        if 0 < self.memory_bytes <= max(self.reserved_bytes, _MIN_MEMORY_BYTES):
            raise ConfigError(
                "the device has no usable memory",
                where="memory_bytes",
                expected=f"bytes, more than {max(self.reserved_bytes, _MIN_MEMORY_BYTES):,.0f}",
                got=f"{self.memory_bytes:g}",
                fix="write 48 GB as 48e9, and keep reserved_bytes below it",
            )


@dataclass(frozen=True, kw_only=True)
class SiteHardware:
    """The GPUs that a job gets on a site."""

    hardware: Hardware
    is_assumed: bool = False
    """Whether the job asks for GPUs that the site does not describe, so that its usual GPUs are assumed."""


def read_hardware(job_url: str, job: str = "") -> Hardware | None:
    """Return the hardware that a job's run was planned for, or None if the run has recorded none.

    If the user has named none, this is the hardware that the site has for the job of the name ``job``.
    """
    run_url = split_job_url(job_url).run_url
    if not run_url:
        return None
    named = read_run_hardware(run_url)
    if named:
        return named
    on_site = read_site_hardware(run_url).get(job)
    return on_site.hardware if on_site else None


def read_site_hardware(run_url: str) -> dict[str, SiteHardware]:
    """Return the GPUs that a run's site has for each job, as the run has recorded them."""
    recorded = read_run_file(run_url).get("site_hardware", {}) if is_run(run_url) else {}
    return {
        job: SiteHardware(hardware=Hardware(**values["hardware"]), is_assumed=values["is_assumed"])
        for job, values in recorded.items()
    }


def read_run_hardware(run_url: str) -> Hardware | None:
    """Return the GPUs that a run was planned for; None if it has recorded none."""
    if not is_run(run_url):
        return None
    recorded = read_run_file(run_url).get("hardware")
    return Hardware(**recorded) if recorded else None
