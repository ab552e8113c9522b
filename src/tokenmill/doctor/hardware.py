"""Turn the doctor's measurements into a hardware file for ``tokenmill plan``.

A hardware file describes the speeds of a device and its links. This module also compares the speed of the
doctor's short training run with the speed that ``plan`` predicts from that file.
"""

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import yaml

from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.findings import link_bandwidths
from tokenmill.doctor.pairs import ranks_by_node
from tokenmill.doctor.workloads import speed_training
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.training.planning.memory import TrainingLayout
from tokenmill.training.planning.speed import speed_of

# Share of a large matmul's speed that the matmuls and the attention reach during training on a GPU. These are
# roughly the ratios in configs/hardware/h100.yaml, which are fitted to published training runs.
_MATMUL_SHARE = 0.8
_ATTENTION_SHARE = 0.5
_GPU = Hardware(name="", latency_seconds=2e-5, launch_seconds=6e-6)
"""Defaults for a GPU that has no known hardware description."""


def _median(values: Iterable[float]) -> float:
    """Return the median, rounded to three significant digits, or 0 (unknown) if there are no values."""
    listed = list(values)
    return float(f"{statistics.median(listed):.3g}") if listed else 0.0


def _dtype(evidence: Evidence) -> Any:
    """Return the name of the dtype that most ranks computed in."""
    return statistics.mode(evidence.values("node/device", "dtype").values())


def expected_hardware(evidence: Evidence, known: Sequence[Hardware]) -> Hardware:
    """Return the first description in ``known`` that matches the name of the measured GPUs.

    Without a match, returns a description that has no FLOP/s and no bandwidths.
    """
    matches = (hardware for hardware in known if hardware.device_name == gpu_name(evidence))
    return next(matches, _GPU if evidence.is_gpu else Hardware(name=""))


def gpu_name(evidence: Evidence) -> str:
    """Return the most common GPU name among the ranks, or an empty string on CPUs."""
    return str(statistics.mode(evidence.values("node/device", "name").values())) if evidence.is_gpu else ""


def measured_hardware(evidence: Evidence, name: str, known: Sequence[Hardware]) -> Hardware | None:
    """Build a hardware description from the medians of the measurements.

    Returns None if the matmul speed is missing, or if the gang ended before its last collective check.

    Args:
        evidence: the measurements.
        name: name of the new description.
        known: existing descriptions. A matching one supplies the data sheet's peak FLOP/s and the values
            that were not measured.
    """
    flops = _median(evidence.values("speed/matmul", "flops").values())
    if not flops or (evidence.world_size > 1 and not evidence.names("latency")):
        return None
    device_name = statistics.mode(evidence.values("node/device", "name").values())
    dtype = _dtype(evidence)
    known_hardware = expected_hardware(evidence, known)
    peak = known_hardware.peak_flops.get(dtype, flops)
    matmul_share = _MATMUL_SHARE if evidence.is_gpu else 1.0
    attention_share = _ATTENTION_SHARE if evidence.is_gpu else 1.0

    # Each of these medians is 0 if it was not measured. A default then replaces it below.
    node_ranks = ranks_by_node([record.node for record in evidence.records])
    is_single_node = len(node_ranks) == 1
    scope = "all ranks" if is_single_node else "within a node"
    node_bandwidth = _median(evidence.values(f"collective/all-gather, {scope}", "bandwidth").values())
    network_bandwidth = _median(link_bandwidths(evidence, "network link").values())
    latency_seconds = _median(evidence.values("latency/all-reduce", "seconds").values())
    # With several nodes, this measurement is missing if a node has a single rank. It then stays unknown.
    default_node_bandwidth = known_hardware.node_bandwidth if is_single_node else 0.0

    return replace(
        known_hardware,
        name=name,
        device_name=device_name,
        peak_flops={**known_hardware.peak_flops, dtype: peak},
        efficiency=round(matmul_share * flops / peak, 3),
        attention_efficiency=round(attention_share * flops / peak, 3),
        memory_bytes=float(min(evidence.values("node/device", "memory_bytes").values())),
        memory_bandwidth=_median(evidence.values("speed/memory", "bandwidth").values()),
        devices_per_node=min(map(len, node_ranks)),
        node_bandwidth=node_bandwidth or default_node_bandwidth,
        network_bandwidth=network_bandwidth or known_hardware.network_bandwidth,
        latency_seconds=latency_seconds or known_hardware.latency_seconds,
    )


def hardware_text(hardware: Hardware, evidence: Evidence) -> str:
    """Return the hardware description as YAML, with comments that say which values were not measured."""
    num_nodes = len(set(evidence.nodes.values()))
    lines = [f"# Measured by tokenmill doctor: medians. Ranks: {evidence.world_size}, nodes: {num_nodes}."]
    if evidence.is_gpu:
        lines.append(
            f"# The efficiencies are {_MATMUL_SHARE} and {_ATTENTION_SHARE} of a large matmul's. "
            "Without a data sheet, the peak is that matmul's speed."
        )
    if num_nodes == 1:
        lines.append("# network_bandwidth is not measured on one node.")
    return "\n".join([*lines, yaml.safe_dump(asdict(hardware), sort_keys=False)])


@dataclass(frozen=True, kw_only=True)
class TrainingSpeed:
    """The measured or predicted speed of the doctor's data-parallel training run."""

    source: str
    """Either ``measured`` or ``plan``."""
    tokens_per_second: float
    """Throughput of all ranks together."""
    mfu: float
    """Model FLOP/s as a share of the hardware file's peak. Attention counts in full, as in training logs."""


def training_speed(evidence: Evidence, hardware: Hardware) -> list[TrainingSpeed]:
    """Return the measured training speed, followed by the speed that ``plan`` predicts for ``hardware``.

    The list is empty if the training check did not run. The second entry is missing if ``plan`` cannot
    predict a speed.
    """
    seconds = evidence.values("speed/training", "step_seconds")
    if not seconds:
        return []
    config = speed_training(evidence.world_size, min(evidence.values("speed/training", "gpu_bytes").values()))
    assert config.model is not None
    layout = TrainingLayout(
        model=config.model,
        parallel=config.parallel,
        world_size=evidence.world_size,
        seq_len=config.seq_len,
        batch_size=int(config.batch_size),
        microbatch_size=config.microbatch_size,
        dtype=_dtype(evidence),
        is_gpu=evidence.is_gpu,
    )
    speeds = {"measured": layout.batch_size * config.seq_len / max(seconds.values())}
    if planned := speed_of(layout, hardware).tokens_per_second:
        speeds["plan"] = planned
    mfu_per_token = (
        config.model.flops_per_token(config.seq_len)
        / evidence.world_size
        / hardware.peak_flops[_dtype(evidence)]
    )
    return [
        TrainingSpeed(source=key, tokens_per_second=speed, mfu=speed * mfu_per_token)
        for key, speed in speeds.items()
    ]
