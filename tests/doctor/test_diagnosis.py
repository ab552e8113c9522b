"""Tests of the findings, site settings, hardware file and page that the doctor derives from measurements."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import ledgers
import pytest
import yaml

from tokenmill.doctor.diagnosis import Diagnosis, diagnose
from tokenmill.doctor.evidence import Evidence, read_evidence, srun_exits
from tokenmill.doctor.hardware import hardware_text
from tokenmill.doctor.journal import RankRecord
from tokenmill.doctor.page import doctor_page
from tokenmill.doctor.pairs import network_partners, node_partners
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.executors.sites.site import Site

H100 = load_hardware("h100")
SITE = Site(name="lab")


def cluster(
    num_nodes: int = 4, *, device: str = "cuda", network: Callable[[set[int]], float] = lambda pair: 40e9
) -> Evidence:
    """Sound nodes n0, n1, … of two ranks each; ``network`` gives the bandwidth of a pair of ranks."""
    nodes = [f"n{rank // 2}" for rank in range(2 * num_nodes)]
    records = []
    for rank, node in enumerate(nodes):
        facts = {"type": device, "dtype": "bfloat16", "name": H100.device_name, "id": str(rank % 2 + 4)}
        checks: dict[str, dict[str, Any]] = {
            "node/versions": {"torch": "2.13", "driver": "580.1", "C compiler": "gcc 12", "Triton": "3.7"},
            "node/device": facts | {"memory_bytes": 85e9, "free_bytes": 84e9},
            "folder/read": {"bandwidth": 1e9, "seconds": 0.1},
            "speed/matmul": {"flops": 650e12 + rank * 2e12, "busy": 0.0},
            "speed/memory": {"bandwidth": 3e12},
            "kernel/RoPE": {"error": 0.004, "tolerance": 0.05},
            "alone/dense": {"curve": [6.0, 2.0], "tolerance": 0.05},
            "collective/all-gather, within a node": {"bandwidth": 350e9, "error": 0.0, "tolerance": 0.0},
            "latency/all-reduce": {"seconds": 3e-5},
            "layout/tp 2": {"curve": [6.01, 2.01], "reference": "dense", "tolerance": 0.05},
            "speed/training": {"step_seconds": 0.6, "gpu_bytes": 84e9},
        }
        for link, partners in (("node link", node_partners), ("network link", network_partners)):
            for other in (each for each in partners(nodes, rank) if each is not None):
                bandwidth = network({rank, other}) if link == "network link" else 300e9
                checks[f"{link}/with rank {other}"] = {"bandwidth": bandwidth, "partner": other}
        records.append(RankRecord(rank=rank, node=node, checks=checks))
    return Evidence(world_size=len(nodes), records=records)


def changed(evidence: Evidence, ranks: range | list[int], check: str, **values: Any) -> Evidence:
    for rank in ranks:
        evidence.records[rank].checks.setdefault(check, {}).update(values)
    return evidence


def judge(evidence: Evidence, site: Site | None = SITE) -> Diagnosis:
    return diagnose(evidence, "lab", site, [H100])


def kinds(evidence: Evidence) -> list[tuple[str, tuple[int, ...]]]:
    return [(finding.kind, finding.ranks) for finding in judge(evidence).findings]


def test_healthy_cluster_passes_doctor_and_the_written_hardware_file_loads(tmp_path: Path) -> None:
    diagnosis = judge(cluster())
    assert (diagnosis.summary, diagnosis.setting) == ("passed: 8 ranks on 4 nodes", "")
    (tmp_path / "lab.yaml").write_text(hardware_text(diagnosis.hardware, diagnosis.evidence))
    hardware = load_hardware(str(tmp_path / "lab.yaml"))
    assert hardware == diagnosis.hardware
    assert (hardware.devices_per_node, hardware.node_bandwidth, hardware.network_bandwidth) == (
        2,
        350e9,
        40e9,
    )
    assert hardware.peak_flops["bfloat16"] == 989e12
    assert hardware.efficiency == pytest.approx(H100.efficiency, abs=0.01)
    measured, planned = diagnosis.speeds
    assert measured.tokens_per_second == pytest.approx(8 * 32 * 2048 / 0.6)
    assert 0.3 < planned.mfu < 0.6


@pytest.mark.parametrize(
    ("check", "values", "kind"),
    [
        ("speed/matmul", {"flops": 500e12}, "slow"),
        ("speed/memory", {"bandwidth": 2e12}, "slow"),
        ("kernel/RoPE", {"error": 0.2}, "broken"),
        ("kernel/RoPE", {"raised": "RuntimeError: illegal memory access"}, "broken"),
        ("alone/dense", {"curve": [6.0, 2.5]}, "broken"),
    ],
)
def test_doctor_names_a_faulty_gpu_and_suggests_the_setting_that_excludes_it(
    check: str, values: dict[str, Any], kind: str
) -> None:
    evidence = changed(cluster(), [5], check, **values)
    assert kinds(evidence) == [(kind, (5,))]
    diagnosis = judge(evidence, Site(name="lab", flags={"exclude": "x[1-2]", "exclusive": True}))
    assert diagnosis.findings[0].text.startswith("rank 5 on n2: ")
    assert yaml.safe_load(diagnosis.setting) == {"flags": {"exclude": "x[1-2],n2", "exclusive": True}}
    if check != "alone/dense":  # of two that differ, either may be wrong
        assert (
            judge(changed(cluster(1), [0], check, **values), None).setting == "export CUDA_VISIBLE_DEVICES=5"
        )


@pytest.mark.parametrize(
    ("check", "values"), [("kernel/RoPE", {"error": 1e30}), ("layout/tp 2", {"curve": [6.0, 4.0]})]
)
def test_doctor_blames_no_node_for_a_fault_shared_by_all_ranks(check: str, values: dict[str, Any]) -> None:
    evidence = changed(cluster(), range(8), check, **values)
    assert kinds(evidence) == [("broken", ())]
    assert judge(evidence).setting == ""


def test_doctor_blames_no_node_when_the_only_two_ranks_have_different_loss_curves() -> None:
    diagnosis = judge(changed(cluster(1), [0], "alone/dense", curve=[6.0, 1.5]))
    assert diagnosis.num_faults
    assert not diagnosis.bad_nodes


@pytest.mark.parametrize("num_nodes", [3, 4, 9])
def test_doctor_blames_a_slow_network_port_on_its_rank_and_not_on_its_partners(num_nodes: int) -> None:
    assert kinds(cluster(num_nodes, network=lambda pair: 10e9 if 3 in pair else 40e9)) == [("slow", (3,))]


def test_doctor_only_warns_about_a_link_that_is_slow_for_a_single_pair_of_ranks() -> None:
    [finding] = judge(cluster(network=lambda pair: 10e9 if pair == {0, 4} else 40e9)).findings
    assert finding.kind == "warning"
    assert "rank 0 on n0; rank 4 on n2" in finding.text


def test_doctor_only_warns_when_the_same_gpu_has_slower_links_on_every_node() -> None:
    assert kinds(cluster(network=lambda pair: 10e9 if min(pair) % 2 else 40e9)) == [("warning", ())]


@pytest.mark.parametrize(
    ("share", "found"), [(0.0075, [("slow", ())]), (0.125, [("warning", ())]), (0.5, [])]
)
def test_doctor_compares_uniformly_slow_links_with_the_hardware_file(share: float, found: list) -> None:
    between = cluster(network=lambda pair: share * 40e9)
    within = changed(cluster(), range(8), "collective/all-gather, within a node", bandwidth=share * 360e9)
    alone = changed(cluster(1), range(2), "collective/all-gather, all ranks", bandwidth=share * 360e9)
    built_so = replace(H100, network_bandwidth=share * 40e9, node_bandwidth=share * 360e9)
    for evidence in (between, within, alone):
        assert kinds(evidence) == found
        assert not diagnose(evidence, "lab", SITE, [built_so, H100]).findings


def test_socket_transport_despite_a_fast_fabric_is_a_fault_even_without_hardware_file() -> None:
    evidence = changed(cluster(), range(8), "connect/all ranks", network="Socket", unused_fabric="Slingshot")
    diagnosis = diagnose(evidence, "lab", SITE, [])
    assert (diagnosis.num_faults, diagnosis.bad_nodes) == (1, [])
    assert "example_slingshot" in diagnosis.findings[0].fix


def test_doctor_ignores_slow_links_on_a_busy_machine_but_still_reports_slow_matmuls() -> None:
    evidence = cluster(device="cpu", network=lambda pair: 1e9 if 3 in pair else 40e9)
    assert kinds(evidence) == [("slow", (3,))]
    changed(evidence, [0], "speed/matmul", busy=0.6, flops=100e12)
    assert kinds(evidence) == [("slow", (0,)), ("warning", ())]


def test_doctor_passes_with_warnings_for_mixed_devices_missing_compiler_and_slow_storage() -> None:
    evidence = changed(cluster(), [6, 7], "node/device", name="A100")
    changed(evidence, [6, 7], "speed/matmul", flops=250e12)
    changed(evidence, [2, 3], "node/versions", **{"C compiler": ""})
    changed(evidence, [0], "node/device", free_bytes=45e9)
    changed(evidence, [0], "folder/read", seconds=40.0)
    changed(evidence, range(8), "speed/training", step_seconds=3.0)
    diagnosis = judge(evidence)
    assert diagnosis.summary == "passed: 8 ranks on 4 nodes, 6 warnings"
    texts = "\n".join(f"{finding.text} {finding.fix}" for finding in diagnosis.findings)
    for part in (
        "rank 6, 7 on n3: device is A100",
        "n1: no C compiler",
        "40.0 GB",
        "settle_seconds: 80",
        "MFU",
    ):
        assert part in texts


def ended(attempts: dict[int, dict[str, Any]], current: dict[int, str], srun: str = "") -> Evidence:
    evidence = cluster()
    for rank, check in current.items():
        evidence.records[rank].current = check
    base = {"attempt": "a", "world_size": 8, "outcome": "error", "class": "lost", "error": "GangError: lost"}
    records = [base | {"rank": rank, "host": f"n{rank // 2}"} | each for rank, each in attempts.items()]
    return replace(evidence, attempts=records, exits=srun_exits(srun), failure="it failed")


@pytest.mark.parametrize(
    ("named", "current", "blamed"),
    [
        ([3], {}, (3,)),
        ([3, 6], {3: "kernel/RoPE"}, (3,)),  # rank 6 was caught polling the barrier's folder
        ([], {2: "node link/with rank 3", 3: "node link/with rank 2"}, (2, 3)),
        ([], {0: "network link/with rank 2", 2: "network link/with rank 0"}, ()),
        ([0, 2], {0: "network link/with rank 2", 2: "network link/with rank 0"}, ()),
        ([], dict.fromkeys(range(8), "connect/all ranks"), ()),
    ],
)
def test_doctor_blames_a_rank_for_a_hang_only_when_the_evidence_is_unambiguous(
    named: list[int], current: dict[int, str], blamed: tuple[int, ...]
) -> None:
    assert kinds(ended({0: {"class": "hang", "hangs": named}}, current)) == [("hangs", blamed)]


def test_doctor_names_the_crashed_rank_and_not_the_ranks_that_srun_killed() -> None:
    output = (
        "srun: error: n2: task 4: Segmentation fault\nsrun: error: n0: tasks 0-1: Exited with exit code 1\n"
    )
    evidence = ended({0: {}, 1: {}}, {4: "kernel/RoPE"}, output + "srun: error: n1: tasks 2-3: Killed")
    [finding] = judge(evidence).findings
    assert (finding.text, finding.ranks) == ("rank 4 on n2: ended in kernel (RoPE): Segmentation fault", (4,))


def test_doctor_names_the_ranks_that_never_started() -> None:
    attempts = {rank: {"error": "GangError: in any words", "roll_call_timed_out": True} for rank in range(6)}
    evidence = replace(ended(attempts, {}, "srun: error: n3: tasks 6-7: Terminated"), records=())
    assert (kinds(evidence), judge(evidence).bad_nodes) == ([("hangs", (6, 7))], ["n3"])


@pytest.mark.parametrize("has_records", [True, False])
def test_doctor_page_escapes_html_in_user_and_node_supplied_text(has_records: bool) -> None:
    evidence = changed(cluster(), [1], "kernel/<i>", raised="<script>")
    evidence.records[1].node = "<u>"
    if not has_records:
        evidence = Evidence(world_size=8, records=(), failure="<script>")
    page = doctor_page(diagnose(evidence, "<em>", SITE, []), {"<s>": "<s>"}, {"<q>": "<q>"})
    assert "&lt;script&gt;" in page
    assert not [tag for tag in ("<script>", "<i>", "<u>", "<em>", "<s>", "<q>") if tag in page]


@pytest.mark.parametrize("num_records", [0, 7])
def test_doctor_fails_when_measurements_of_some_ranks_are_missing(num_records: int) -> None:
    evidence = cluster()
    diagnosis = judge(replace(evidence, records=evidence.records[:num_records]))
    assert diagnosis.summary.startswith("failed")
    assert "no measurements were found" in diagnosis.findings[0].text
    assert not diagnosis.bad_nodes


def test_doctor_reads_the_previous_launch_when_the_latest_started_no_rank(tmp_path: Path) -> None:
    folder = ledgers.make_run(tmp_path, {"doctor": 1}, {})["doctor"]
    ledgers.launch(folder, "aaaaaaaa")
    ledgers.attempt(folder, 0, "aaaaaaaa-0", "done")
    ledgers.launch(folder, "bbbbbbbb")
    assert [each["attempt"] for each in read_evidence(folder, "").attempts] == ["aaaaaaaa-0"]
