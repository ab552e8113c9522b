"""Turn the evidence of the doctor's job into its result, a ``Diagnosis``.

``tokenmill doctor`` calls ``diagnose``, and ``tables`` and ``page`` display the result. It has the findings,
a setting that excludes the bad nodes, the measured hardware and the training speed.
"""

import json
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.findings import Finding, find, link_bandwidths
from tokenmill.doctor.hardware import TrainingSpeed, expected_hardware, measured_hardware, training_speed
from tokenmill.doctor.recipe.results import RecipeResult
from tokenmill.executors.gangs.fabric import FABRIC_FIXES
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.reporting import units

_MIN_SHARE_OF_PLAN = 0.6
"""Warn if the measured MFU is below this share of the MFU that ``tokenmill plan`` predicts."""
_MIN_SHARE_OF_PEAK = 0.4
"""Warn if the fastest GPU's matmul speed is below this share of its data sheet's peak."""


@dataclass(frozen=True, kw_only=True)
class Diagnosis:
    """Result of one call of the doctor."""

    name: str
    """The name of the site, or of this machine."""
    evidence: Evidence
    findings: Sequence[Finding]
    bad_nodes: Sequence[str]
    setting: str
    """A line for the site file or the shell that excludes the bad nodes or GPUs. It may be empty."""
    hardware: Hardware | None
    speeds: Sequence[TrainingSpeed]
    recipe: RecipeResult | None = None
    """The results of the first-step checks that ``--recipe`` adds."""

    @property
    def num_faults(self) -> int:
        """The number of findings that are faults, rather than warnings."""
        return sum(finding.kind != "warning" for finding in self.findings)

    @property
    def summary(self) -> str:
        """The verdict in one line, such as "failed: 8 ranks on 2 nodes, 1 fault"."""
        num_warnings = len(self.findings) - self.num_faults
        finding_counts = _format_counts({"fault": self.num_faults, "warning": num_warnings})
        num_nodes = len(set(self.evidence.nodes.values()))
        job_size = " on ".join(_format_counts({"rank": self.evidence.world_size, "node": num_nodes}))
        verdict = "failed" if self.num_faults else "passed"
        return f"{verdict}: {', '.join([job_size, *finding_counts])}"

    def plain(self) -> dict[str, Any]:
        """Return the diagnosis as a JSON-serializable dictionary."""
        return {
            "name": self.name,
            "passed": not self.num_faults,
            "findings": [asdict(finding) for finding in self.findings],
            "bad_nodes": list(self.bad_nodes),
            "setting": self.setting,
            "hardware": asdict(self.hardware) if self.hardware else None,
            "training": [asdict(speed) for speed in self.speeds],
            "recipe": asdict(self.recipe) if self.recipe else None,
            "ranks": [asdict(record) for record in self.evidence.records],
        }


def _format_counts(counts: dict[str, int]) -> list[str]:
    """Return a phrase such as "2 faults" for each count that is not 0."""
    return [
        f"{count} {word}" if count == 1 else f"{count} {word}s" for word, count in counts.items() if count
    ]


def diagnose(evidence: Evidence, name: str, site: Site | None, known: Sequence[Hardware]) -> Diagnosis:
    """Diagnose the evidence from a cluster's ``site``, or from a single machine if that is None.

    ``known`` lists the hardware descriptions to compare with (see ``measured_hardware``).
    """
    findings = find(evidence, settle_seconds=site.settle_seconds if site else None)
    if evidence.is_gpu:
        findings += find_unused_fabrics(evidence)
        findings += find_slow_fabrics(evidence, expected_hardware(evidence, known))
        findings.sort(key=lambda finding: finding.kind == "warning")  # faults first
    hardware = measured_hardware(evidence, name, known)
    speeds = training_speed(evidence, hardware) if hardware else []
    if hardware and evidence.is_gpu:
        findings += _find_slow_gpus_overall(evidence, hardware, speeds)

    bad_ranks = {rank for finding in findings for rank in finding.ranks}
    node_by_rank = evidence.nodes
    bad_nodes = sorted({node_by_rank[rank] for rank in bad_ranks if rank in node_by_rank})
    return Diagnosis(
        name=name,
        evidence=evidence,
        findings=findings,
        bad_nodes=bad_nodes,
        setting=_suggest_exclusion(evidence, site, bad_ranks, bad_nodes),
        hardware=hardware,
        speeds=speeds,
    )


def _suggest_exclusion(
    evidence: Evidence, site: Site | None, bad_ranks: set[int], bad_nodes: Sequence[str]
) -> str:
    """Return a line for the site file that excludes the bad nodes, or a shell line that hides the bad GPUs.

    Returns "" if there is nothing to exclude, or if the shell line would leave no GPU.
    """
    if site and bad_nodes:
        already_excluded = str(site.flags.get("exclude", ""))
        exclude = ",".join(nodes for nodes in [already_excluded, *bad_nodes] if nodes)
        return f"flags: {json.dumps({**site.flags, 'exclude': exclude})}"
    if not bad_ranks:
        return ""
    gpu_by_rank = evidence.values("node/device", "id")
    good_gpus = [gpu for rank, gpu in gpu_by_rank.items() if rank not in bad_ranks]
    return f"export CUDA_VISIBLE_DEVICES={','.join(good_gpus)}" if good_gpus else ""


def _find_slow_gpus_overall(
    evidence: Evidence, hardware: Hardware, speeds: Sequence[TrainingSpeed]
) -> Iterator[Finding]:
    """Yield warnings if all GPUs are slow, which a comparison between them would miss."""
    dtype = next(iter(evidence.values("node/device", "dtype").values()))
    best_flops = max(evidence.values("speed/matmul", "flops").values())
    share_of_peak = best_flops / hardware.peak_flops.get(dtype, 1.0)
    if share_of_peak < _MIN_SHARE_OF_PEAK:
        text = f"the fastest GPU's matmuls reach only {share_of_peak:.0%} of the data sheet's peak"
        yield Finding(
            kind="warning", text=text, fix="nvidia-smi -q -d PERFORMANCE,POWER shows what limits it"
        )
    if len(speeds) != 2:  # the training check did not run, or `plan` has no prediction
        return
    measured, predicted = speeds
    if measured.mfu < _MIN_SHARE_OF_PLAN * predicted.mfu:
        text = f"training reached an MFU of {measured.mfu:.0%}, but `plan` predicts {predicted.mfu:.0%}"
        yield Finding(
            kind="warning", text=text, fix="set profile_steps in a training job to see where the time goes"
        )


# Problems of the interconnect that affect all nodes alike. A comparison between nodes misses them. So these
# checks compare the links with the hardware description, and look at the transport that NCCL has chosen.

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
