"""Find problems of the interconnect that affect all nodes alike.

A comparison between nodes misses such problems. So ``diagnosis`` also calls these checks, which compare the
links with the hardware description, and look at the transport that NCCL has chosen.
"""

import statistics
from collections.abc import Iterator

from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.findings import Finding, link_bandwidths
from tokenmill.executors.gangs.fabric import FABRIC_FIXES
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.reporting import units

_WARNING_SHARE = 0.25
"""Warn if links reach less than this share of the hardware file's bandwidth.

A healthy pair of GPUs may get only a third, on a board of four GPUs without a switch.
"""
_FAULT_SHARE = 0.05
"""Report a fault if links reach less than this share of the hardware file's bandwidth.

Even eight GPUs that share one port of half that speed get more.
"""
_FIXES = {
    "node_bandwidth": "nvidia-smi topo -m should show NVLink, and NCCL_P2P_DISABLE should not be set",
    "network_bandwidth": "the line `NCCL transport` in the logs should name the fast network, and GDRDMA",
}


def find_unused_fabrics(evidence: Evidence) -> Iterator[Finding]:
    """Yield a fault for ranks whose NCCL uses sockets although their node has a fast network."""
    unused_fabric_by_rank = evidence.values("connect/all ranks", "unused_fabric")
    for fabric, fix in FABRIC_FIXES.items():
        if ranks := [rank for rank, name in unused_fabric_by_rank.items() if name == fabric]:
            text = f"{evidence.describe(ranks)}: NCCL uses TCP sockets between nodes that have {fabric}"
            yield Finding(kind="slow", text=text, fix=fix)


def find_slow_fabrics(evidence: Evidence, expected: Hardware) -> Iterator[Finding]:
    """Yield a finding for each kind of link whose median bandwidth is far below the ``expected`` one."""
    scope = "all ranks" if len(set(evidence.nodes.values())) == 1 else "within a node"
    bandwidths_within = evidence.values(f"collective/all-gather, {scope}", "bandwidth")
    bandwidths_between = link_bandwidths(evidence, "network link")
    for key, where, speeds in (
        ("node_bandwidth", "within a node", list(bandwidths_within.values())),
        ("network_bandwidth", "between nodes", list(bandwidths_between.values())),
    ):
        expected_bandwidth = getattr(expected, key)
        # Without measurements, the expected bandwidth is used, which gives no finding.
        median = statistics.median(speeds or [expected_bandwidth])
        if median < _WARNING_SHARE * expected_bandwidth:
            yield Finding(
                kind="slow" if median < _FAULT_SHARE * expected_bandwidth else "warning",
                text=f"links {where} carry {units.size(median)}/s per GPU, but the hardware file "
                f"{expected.name} expects {units.size(expected_bandwidth)}/s",
                fix=f"{_FIXES[key]}; if the links really are this slow, add --hardware FILE with their {key}",
            )
