"""Tests of ``tokenmill doctor``: job size, pairing of ranks, kernel checks, and a run on two CPU ranks."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from tools.lib.tasks import new_task
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.findings import find
from tokenmill.doctor.gang_size import gang_size
from tokenmill.doctor.journal import CheckJournal
from tokenmill.doctor.kernel_checks import KernelCase, compare, kernel_cases
from tokenmill.doctor.model_checks import check_alone
from tokenmill.doctor.pairs import network_partners, node_partners
from tokenmill.doctor.workloads import layouts, parity_training
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.site import Site
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.models.transformer import MLP
from tokenmill.parallel.parts import has_own_bucket
from tokenmill.training.parallel_config import check

CPU = torch.device("cpu")


def facts() -> ClusterFacts:
    cluster = ClusterFacts()
    cluster.__dict__["partitions"] = {"cpu": {"Default": "YES"}, "gpu": {}}
    cluster.__dict__["nodes"] = [
        {"partition": "cpu", "cpus": "64", "memory": "256000", "gres": "(null)"},
        {"partition": "gpu", "cpus": "16", "memory": "80000", "gres": "gpu:h100:8(S:0-1)"},
        {"partition": "gpu", "cpus": "64", "memory": "1", "gres": "gpu:a100:4,shard:16"},
    ]
    return cluster


@pytest.mark.parametrize(
    ("site", "options", "expected"),
    [
        ({}, {}, "3 nodes with 1 CPU rank"),
        ({"flags": {"ntasks-per-node": "2"}}, {}, "3 nodes with 2 CPU ranks"),
        ({"gpu_partition": "gpu"}, {}, "3 nodes with 4 GPUs"),
        ({"gpu_partition": "gpu", "gpu_type": "h100"}, {}, "3 nodes with 8 GPUs"),
        ({"partition": "gpu", "flags": {"gres": "gpu:2"}}, {}, "3 nodes with 2 GPUs"),
        ({"partition": "gpu", "flags": {"gpus-per-node": "h100:6"}}, {}, "3 nodes with 6 GPUs"),
        ({"gpu_partition": "gpu"}, {"gpus": 1}, "3 nodes with 1 GPU"),
        ({"gpu_partition": "gpu"}, {"gpus": 0}, "3 nodes with 1 CPU rank"),
        ({"gpu_partition": "gpu"}, {"ranks": 5}, "3 nodes with 5 CPU ranks"),
    ],
)
def test_doctor_takes_the_gpu_count_from_the_site_or_from_explicit_options(
    site: dict[str, Any], options: dict[str, int], expected: str
) -> None:
    size = gang_size(Site(name="x", **site), facts(), num_nodes=3, **{"gpus": None, "ranks": None} | options)
    assert str(size) == expected


def test_doctor_rejects_more_gpus_than_the_site_gres_flag_requests() -> None:
    with pytest.raises(ConfigError, match="at most 2"):
        gang_size(Site(name="x", flags={"gres": "gpu:2"}), facts(), num_nodes=1, gpus=4, ranks=None)


def test_doctor_requests_cpus_and_memory_per_rank_that_fit_on_the_node() -> None:
    size = gang_size(
        Site(name="x", partition="gpu", gpu_type="h100"), facts(), num_nodes=2, gpus=None, ranks=None
    )
    assert size.resources() == {"tasks": 16, "gpus": 1, "cpus": 2, "memory_bytes": 9000 << 20}


@pytest.mark.parametrize(
    ("num_nodes", "gpus", "ranks", "message"),
    [(2, None, None, "--site"), (1, 3, None, "at most 2"), (1, 1, 2, "one rank")],
)
def test_local_doctor_rejects_node_gpu_and_rank_counts_the_machine_cannot_provide(
    num_nodes: int, gpus: int | None, ranks: int | None, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert str(gang_size(None, facts(), num_nodes=1, gpus=None, ranks=None)) == "1 node with 2 GPUs"
    with pytest.raises(ConfigError, match=message):
        gang_size(None, facts(), num_nodes=num_nodes, gpus=gpus, ranks=ranks)


@pytest.mark.parametrize("nodes", ["a", "ab", "aabbcc", "abcabc", "aaaaabbbc", "abcdefg"])
def test_doctor_pairs_ranks_symmetrically_in_each_round(nodes: str) -> None:
    for partners_of in (node_partners, network_partners):
        partners = [partners_of(nodes, rank) for rank in range(len(nodes))]
        assert len(set(map(len, partners))) == 1
        for rank, own in enumerate(partners):
            met = {other: number for number, other in enumerate(own) if other is not None}
            assert len(met) == len(own) - own.count(None)
            assert all(partners[other][number] == rank != other for other, number in met.items())
            assert all((nodes[other] == nodes[rank]) == (partners_of is node_partners) for other in met)


@pytest.mark.not_quick
@pytest.mark.parametrize("is_gpu", [False, True])
def test_every_doctor_parallel_layout_is_valid_for_its_world_size(is_gpu: bool) -> None:
    for world_size in (*range(2, 13), 64, 512):
        for layout in layouts(world_size).values():
            config = parity_training(world_size, is_gpu=is_gpu, has_experts=layout.ep > 1)
            count = config.batch_size // layout.mesh(world_size).dp
            check(layout, config.model, seq_len=config.seq_len, num_microbatches=[count])


@pytest.mark.parametrize("world_size", [2, 3, 8, 12, 16, 24, 64, 512])
def test_doctor_gpu_layouts_give_a_weight_its_own_bucket_when_sharded_across_a_node(world_size: int) -> None:
    model = parity_training(world_size, is_gpu=True, has_experts=False).model
    sharded = [each for each in layouts(world_size).values() if each.sharding == "parameters"]
    sizes = [each.shard_group_size or world_size for each in sharded]
    shape = model.intermediate_size, model.hidden_size
    assert max(size for size in sizes if has_own_bucket(shape, size)) >= min(world_size, 8)


@pytest.mark.not_quick
def test_doctor_detects_a_wrong_fast_kernel_by_comparing_with_the_reference_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sound = MLP.forward
    monkeypatch.setattr(MLP, "forward", lambda *args, **more: sound(*args, **more) * (1 + is_on("swiglu")))
    journal = CheckJournal(new_task(tmp_path))
    check_alone(journal, 1, CPU, "float32")
    [finding] = find(Evidence(world_size=1, records=[journal.record]))
    assert "fast paths (dense): deviates" in finding.text


@pytest.mark.not_quick
def test_correct_kernels_stay_within_half_the_bfloat16_tolerance() -> None:
    results = {name: compare(case, CPU, torch.bfloat16) for name, case in kernel_cases().items()}
    assert {name: each for name, each in results.items() if each["error"] > each["tolerance"] / 2} == {}


@pytest.mark.parametrize(
    "kernel",
    [
        lambda x: x.sin().index_fill(0, torch.tensor([7]), 0.0),
        lambda x: x.sin() * float("nan"),
        lambda x: x.sin().detach() + x - x.detach(),
    ],
    ids=["one value", "NaN", "gradient"],
)
def test_a_wrong_kernel_exceeds_the_tolerance(kernel: Any) -> None:
    result = compare(KernelCase(kernel, torch.sin, [(1000,)]), CPU, torch.float32)
    assert result["error"] > result["tolerance"]


def test_doctor_dry_run_prints_the_batch_script_and_writes_nothing(tmp_path: Path) -> None:
    words = ["--site", "example", "--nodes", "3", "--gpus-per-node", "4", "--run-dir", str(tmp_path / "run")]
    result = CliRunner().invoke(cli.app, ["doctor", *words, "--dry-run"])
    assert result.exit_code == 0, result.output
    for flag in ("nodes=3", "ntasks=12", "ntasks-per-node=4", "gpus-per-task=1", "partition=gpu"):
        assert f"#SBATCH --{flag}\n" in result.stdout
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_doctor_runs_on_two_cpu_ranks_and_plan_accepts_its_hardware_file(tmp_path: Path) -> None:
    # Run the doctor on two CPU ranks. No check may break or hang.
    words = ["--ranks-per-node", "2", "--set", "jobs.doctor.config.matmul_seconds=0.1", "--json"]
    result = CliRunner().invoke(cli.app, ["doctor", *words, "--run-dir", str(tmp_path)])
    value = json.loads(result.stdout)
    assert [each for each in value["findings"] if each["kind"] in ("broken", "hangs")] == []  # slow is timed
    assert result.exit_code == (not value["passed"])

    # Both ranks ran the expected checks, and the report page and the logs describe the run.
    expected = {f"layout/{name}" for name in layouts(2)} | {f"kernel/{name}" for name in kernel_cases()}
    expected |= {"generation/eager", "collective/all-to-all, all ranks", "folder/read", "speed/training"}
    assert [expected - rank["checks"].keys() for rank in value["ranks"]] == [set(), set()]
    assert [speed["source"] for speed in value["training"]] == ["measured", "plan"]
    assert "pp 2" in Path(value["page"]).read_text()
    for log in tmp_path.rglob("logs/*.log"):
        assert log.read_text().splitlines()[0].endswith("device cpu, dtype float32")

    # `tokenmill plan` accepts the hardware file that the doctor wrote.
    words = [
        "plan",
        "own-model",
        "--run-dir",
        str(tmp_path / "plan"),
        "--only-layouts",
        "--hardware",
        value["hardware_file"],
    ]
    assert CliRunner().invoke(cli.app, words).exit_code == 0
