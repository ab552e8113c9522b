"""The description of a machine's devices, which plans read and a run hands to its tasks.

configs/hardware/NAME.yaml ──► Recipe.hardware ──► run.json ──► Task.hardware
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.paths import locate_run_file, split_job_url

__all__ = ["Hardware", "read_hardware", "read_run_hardware"]

_MIN_MEMORY_BYTES = 10_000
"""A smaller number was meant as gigabytes."""


@dataclass(frozen=True, kw_only=True)
class Hardware:
    """Description of devices and their links; zero means unknown."""

    name: str
    """Name of the description."""
    device_name: str = ""
    """Name that the device's driver reports; empty: the description holds for whatever a job runs on."""
    peak_flops: Mapping[str, float] = field(default_factory=dict)
    """Dtype -> operations per second of a device, from the vendor's specification."""
    efficiency: float = 1.0
    """Share of the peak that large matrix products reach."""
    attention_efficiency: float = 1.0
    """Share of the peak that attention's products reach."""
    memory_bytes: float = 0.0
    """Memory of a device; zero: the job's memory request."""
    reserved_bytes: float = 0.0
    """Part of it that the driver and libraries take; zero, of a GPU: 4 GB, but at most an eighth."""
    memory_bandwidth: float = 0.0
    """Bytes per second between a device and its memory."""
    devices_per_node: int = 1
    """Devices connected by the fast intra-node links."""
    node_bandwidth: float = 0.0
    """Bytes per second that a device sends to others of its node."""
    network_bandwidth: float = 0.0
    """Bytes per second that a device sends to other nodes."""
    latency_seconds: float = 0.0
    """Fixed cost of a message."""
    launch_seconds: float = 0.0
    """Cost of a kernel launch: no layer is faster than its launches."""

    def check(self) -> None:
        """Raise ``ConfigError`` for a number that cannot be meant, such as a percentage or gigabytes."""
        check_range(self, "peak_flops", "memory_bytes", "reserved_bytes", at_least=0, finite=True)
        check_range(self, "memory_bandwidth", "node_bandwidth", "network_bandwidth", at_least=0)
        check_range(self, "latency_seconds", "launch_seconds", at_least=0, finite=True)
        check_range(self, "devices_per_node", at_least=1)
        # A measured share can pass 1, where the chip runs above the clock of its specification.
        check_range(self, "efficiency", "attention_efficiency", at_least=0, at_most=2)
        if 0 < self.memory_bytes <= max(self.reserved_bytes, _MIN_MEMORY_BYTES):
            raise ConfigError(
                "the device has no memory to use",
                where="memory_bytes",
                expected=f"bytes, more than {max(self.reserved_bytes, _MIN_MEMORY_BYTES):,.0f}",
                got=f"{self.memory_bytes:g}",
                fix="write 48 GB as 48e9, and keep reserved_bytes below it",
            )


def read_hardware(job_url: str) -> Hardware | None:
    """Return the GPUs that the run of a job's folder was planned for; None if it has recorded none."""
    run_url = split_job_url(job_url).run_url
    return read_run_hardware(run_url) if run_url else None


def read_run_hardware(run_url: str) -> Hardware | None:
    """Return the GPUs that a run was planned for; None if it has recorded none."""
    url = locate_run_file(run_url)
    if not storage.exists(url):
        return None
    recorded = storage.read_json(url).get("hardware")
    return Hardware(**recorded) if recorded else None
