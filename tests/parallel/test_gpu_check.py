"""A task that was given a GPU uses it or fails."""

import socket
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from tools.lib.tasks import new_task

from tokenmill.errors import ConfigError, NodeError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import task_engine
from tokenmill.parallel import gpu_check
from tokenmill.parallel.gpu_check import check_matmul, choose_task_device
from tokenmill.run_folder.jobs.job import GangPart, Resources, Task

CPU = torch.device("cpu")


@pytest.fixture
def task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Task:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    made = new_task(str(tmp_path))
    made.job = replace(made.job, resources=Resources(gpus=1))
    return made


def test_gpu_task_with_a_cpu_only_torch_raises_config_error_with_install_hint(task: Task) -> None:
    with pytest.raises(ConfigError, match=r"(?s)without CUDA.*pip install torch==[\d.]+\+cu126"):
        choose_task_device("auto", task)
    with pytest.raises(ConfigError, match="without CUDA"):
        task_engine(EngineConfig(), task)


def test_nvidia_driver_too_old_for_the_cuda_build_raises_node_error(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch, "__version__", "2.16.0+cu130")  # this version has no build for CUDA 12
    monkeypatch.setattr(gpu_check, "read_driver_version", lambda: "535.54.03")
    with pytest.raises(NodeError, match=r"(?s)CUDA 13.0.*driver 535.54.03.*torch==2.13.0\+cu126"):
        choose_task_device("auto", task)


def test_task_uses_the_cpu_only_on_request_or_when_it_was_given_no_gpu(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert choose_task_device("cpu", task) == CPU
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert choose_task_device("auto", task) == CPU
    monkeypatch.setenv("SLURM_JOB_GPUS", "3")
    with pytest.raises(ConfigError, match="was given a GPU"):
        choose_task_device("auto", task)
    task.job = replace(task.job, resources=Resources())
    assert choose_task_device("auto", task) == CPU


def test_gpu_health_check_matmul_is_exact_in_bfloat16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_check, "_SIDE", 64)
    monkeypatch.setattr(gpu_check, "choose_dtype", lambda *_: torch.bfloat16)
    check_matmul(CPU, "here")


def test_one_wrong_value_in_the_health_check_matmul_raises_node_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def copy_with_an_error(tensor: torch.Tensor) -> torch.Tensor:
        copy = tensor.clone()
        copy[3, 5] += 1
        return copy

    monkeypatch.setattr(torch.Tensor, "cpu", copy_with_an_error)
    with pytest.raises(NodeError, match=r"(?s)computes wrong results.*1 of 1,048,576"):
        check_matmul(CPU, "here")


def test_exception_in_the_health_check_matmul_raises_node_error() -> None:
    with pytest.raises(NodeError, match="failed to run a test matmul"):
        check_matmul(torch.device("meta"), "here")


def choose_in_gang(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    places: list[tuple[str, int, str]],
    *,
    num_gpus: int = 1,
    resources: Resources | None = None,
    under_srun: bool = False,
    in_srun_shell: bool = False,
) -> list[str]:
    """The devices of all ranks on the host ``a``, given each one's host, local rank and visible GPUs."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_gpus)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    monkeypatch.setattr(gpu_check, "check_matmul", lambda *_: None)
    monkeypatch.setattr(gpu_check, "bind_to_gpu", lambda *_: set())
    monkeypatch.setattr(socket, "gethostname", lambda: "a")
    monkeypatch.delenv("SLURM_GPUS_PER_TASK", raising=False)
    first = replace(new_task(folder), world_size=len(places))
    first.job = replace(first.job, layout="gang", resources=resources or Resources(tasks=len(places)))
    ranks = {
        str(rank): {"rank": rank, "host": host, "local_rank": local_rank, "visible_gpus": visible}
        for rank, (host, local_rank, visible) in enumerate(places)
    }
    for here in ranks.values():
        here["slurm_local_id"] = str(here["local_rank"]) if under_srun else ""
        if in_srun_shell:
            here["slurm_local_id"] = "0"
            monkeypatch.setenv("SLURM_GPUS_PER_TASK", "1")
    first.publish("roster", {"ranks": ranks})
    devices = []
    for rank, (host, local_rank, _) in enumerate(places):
        if host == "a":
            devices.append(str(choose_task_device(name, replace(first, rank=rank, local_rank=local_rank))))
    return devices


TWO_RANKS = [("a", 0, ""), ("a", 1, "")]
WITH_GPUS = Resources(tasks=2, gpus=1)
WITH_A_CPU_RANK = Resources(tasks=2, parts=(GangPart(ranks=1, gpus=0), GangPart(ranks=1, gpus=1)))


@pytest.mark.parametrize(
    ("name", "places", "options", "expected"),
    [
        ("auto", TWO_RANKS, {}, ["cpu", "cpu"]),
        ("auto", [("a", 0, "3"), ("a", 1, "3")], {}, ["cpu", "cpu"]),
        ("auto", [*TWO_RANKS, ("a", 2, "")], {"num_gpus": 2}, ["cpu"] * 3),
        ("auto", TWO_RANKS, {"under_srun": True}, ["cpu", "cpu"]),
        ("auto", TWO_RANKS, {"in_srun_shell": True}, ["cpu", "cpu"]),
        ("auto", TWO_RANKS, {"num_gpus": 2}, ["cuda:0", "cuda:1"]),
        ("cuda:1", TWO_RANKS, {"num_gpus": 2}, ["cuda:0", "cuda:1"]),
        ("auto", TWO_RANKS, {"resources": WITH_A_CPU_RANK}, ["cpu", "cuda:0"]),
        # each rank sees only its own GPU: by the variable, or by cgroups
        ("cuda", [("a", 0, "4"), ("a", 1, "5")], {}, ["cuda:0", "cuda:0"]),
        (
            "auto",
            [("a", 0, "0"), ("a", 1, "0")],
            {"resources": WITH_GPUS, "under_srun": True},
            ["cuda:0"] * 2,
        ),
        ("auto", [("a", 0, "0"), ("b", 0, "0")], {}, ["cuda:0"]),
        ("auto", [("a", 0, "0"), ("a", 0, "0")], {}, ["cuda:0", "cuda:0"]),  # two machines with one name
    ],
)
def test_each_rank_gets_its_own_gpu_or_all_ranks_use_the_cpu(
    tmp_path, monkeypatch, name, places, options, expected
):
    assert choose_in_gang(tmp_path, monkeypatch, name, places, **options) == expected


@pytest.mark.parametrize(
    ("name", "places", "options", "fix"),
    [
        ("cuda", TWO_RANKS, {}, "resources.tasks=1"),
        ("auto", TWO_RANKS, {"resources": WITH_GPUS}, "resources.tasks=1"),
        ("auto", [*TWO_RANKS, ("b", 0, "")], {}, "one rank for each GPU of a node"),
    ],
)
def test_two_ranks_on_one_gpu_raise_config_error_when_cpu_fallback_is_not_allowed(
    tmp_path, monkeypatch, name, places, options, fix
):
    with pytest.raises(ConfigError, match=f"(?s)ranks 0 and 1 would share GPU 0.*{fix}"):
        choose_in_gang(tmp_path, monkeypatch, name, places, **options)


def test_inference_engine_uses_the_device_chosen_for_its_task(
    task: Task, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(gpu_check, "choose_task_device", lambda *_: CPU)
    assert task_engine(EngineConfig(), task).device == "cpu"
