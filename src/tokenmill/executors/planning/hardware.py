"""The description of a machine's devices, which plans read and a run hands to its tasks.

configs/hardware/NAME.yaml ──► Recipe.hardware ──► run.json ──► Task.hardware
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill import storage

__all__ = ["Hardware", "read_hardware", "read_run_hardware"]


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


def read_hardware(job_url: str) -> Hardware | None:
    """Return the GPUs that the run of a job's folder was planned for; None if it has recorded none."""
    run_url, separator, _ = job_url.rpartition("/jobs/")
    return read_run_hardware(run_url) if separator else None


def read_run_hardware(run_url: str) -> Hardware | None:
    """Return the GPUs that a run was planned for; None if it has recorded none."""
    url = storage.join(run_url, "run.json")
    if not storage.exists(url):
        return None
    recorded = storage.read_json(url).get("hardware")
    return Hardware(**recorded) if recorded else None
