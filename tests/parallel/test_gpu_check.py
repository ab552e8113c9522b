"""A task that was given a GPU uses it or fails."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from lib.tasks import new_task

from tokenmill.errors import ConfigError, NodeError
from tokenmill.inference.engine import EngineConfig, task_engine
from tokenmill.parallel import gpu_check
from tokenmill.parallel.gpu_check import check_matmul, choose_task_device
from tokenmill.run_folder.jobs.job import Resources, Task

CPU = torch.device("cpu")


@pytest.fixture
def task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Task:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    made = new_task(str(tmp_path))
    made.job = replace(made.job, resources=Resources(gpus=1))
    return made


def test_a_torch_without_cuda_is_a_mistake(task: Task) -> None:
    with pytest.raises(ConfigError, match=r"(?s)without CUDA.*pip install torch==[\d.]+\+cu126"):
        choose_task_device("auto", task)
    with pytest.raises(ConfigError, match="without CUDA"):
        task_engine(EngineConfig(), task)


def test_an_old_driver_may_be_the_fault_of_one_node(task: Task, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(gpu_check, "read_driver_version", lambda: "535.54.03")
    with pytest.raises(NodeError, match=r"(?s)CUDA 13.0.*driver 535.54.03.*whl/cu126"):
        choose_task_device("auto", task)


def test_the_cpu_is_taken_on_request_or_where_no_gpu_was_given(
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


def test_the_product_is_exact_in_bfloat16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_check, "_SIDE", 64)
    monkeypatch.setattr(gpu_check, "choose_dtype", lambda *_: torch.bfloat16)
    check_matmul(CPU, "here")


def test_one_wrong_value_is_a_fault_of_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    def copy_with_an_error(tensor: torch.Tensor) -> torch.Tensor:
        copy = tensor.clone()
        copy[3, 5] += 1
        return copy

    monkeypatch.setattr(torch.Tensor, "cpu", copy_with_an_error)
    with pytest.raises(NodeError, match=r"(?s)computes wrongly.*1 of 1,048,576"):
        check_matmul(CPU, "here")


def test_a_device_that_raises_is_a_fault_of_the_node() -> None:
    with pytest.raises(NodeError, match="cannot compute"):
        check_matmul(torch.device("meta"), "here")
