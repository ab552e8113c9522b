"""Rendezvous of ranks, the error for a missing one, and signals at any moment."""

import os
import signal
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from training_programs import changed, task_for
from training_runs import Inputs, files, metrics, one, steps

from tokenmill.errors import ConfigError, GangError
from tokenmill.executors.stop import Stop
from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.devices import choose_device
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.training import training_loop
from tokenmill.training.gang import connect
from tokenmill.training.learner import Learner
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.trainer import run


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_cuda_device_without_a_gpu_is_refused(tmp_path: Path, inputs: Inputs) -> None:
    with pytest.raises(ConfigError, match=r"unknown or not available(.|\n)*cuda, with 0 GPUs"):
        run(changed(device="cuda"), task_for(str(tmp_path), inputs))


def test_rendezvous_times_out_when_rank_0_never_starts(tmp_path: Path, inputs: Inputs) -> None:
    task = task_for(str(tmp_path), inputs, rank=1, world_size=2)
    with pytest.raises(GangError, match=r"rank 0 did not publish(.|\n)*rank 1 of 2, attempt a0"):
        run(changed(gang_timeout_seconds=0.2), task)


@pytest.mark.not_quick
def test_rendezvous_timeout_names_the_missing_rank(tmp_path: Path, inputs: Inputs) -> None:
    task = task_for(str(tmp_path), inputs, rank=0, world_size=2)
    with pytest.raises(GangError, match=r"not all ranks reached(.|\n)*missing: rank 1"):
        run(changed(gang_timeout_seconds=0.3), task)


@pytest.mark.not_quick
def test_concurrent_attempts_use_separate_rendezvous_files(tmp_path: Path) -> None:
    """Rank 0 of two attempts wait at once; each publishes its own file."""
    tasks = [task_for(str(tmp_path), {}, world_size=2, attempt=name) for name in ("a0", "a1")]

    def wait(task: Any) -> None:
        with pytest.raises(GangError):
            connect(task, Mesh(dp=2), torch.device("cpu"), timeout_seconds=0.3)

    threads = [threading.Thread(target=wait, args=(task,)) for task in tasks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    addresses = [task.published("rendezvous") for task in tasks]
    assert addresses[0] is not None
    assert addresses[1] is not None
    assert addresses[0]["path"] != addresses[1]["path"]


def test_choose_device_returns_cpu_when_requested_or_without_gpu() -> None:
    assert choose_device("cpu", 3) == torch.device("cpu")
    if not torch.cuda.is_available():
        assert choose_device("auto", 0) == torch.device("cpu")


MOMENTS: dict[str, tuple[Any, str, int]] = {
    "warm-up": (training_loop, "build_learner", 1),
    "a step": (ParallelModel, "backward", 3),
    "an evaluation": (Learner, "evaluate", 1),
    "a save": (tensor_files, "write_shard", 1),
}
"""Moment of the signal: owner and name of a function, and the number of its call."""


@pytest.mark.not_quick
@pytest.mark.slow_except("warm-up-True", "a save-False")
@pytest.mark.parametrize("in_background", [True, False])
@pytest.mark.parametrize("moment", MOMENTS)
def test_stop_signal_at_any_moment_saves_checkpoint_and_resumes_bitwise(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch, moment: str, in_background: bool
) -> None:
    # An uninterrupted run is the reference.
    config = changed(save_in_background=in_background, checkpoint_every_steps=4, num_steps=10)
    one(tmp_path / "straight", inputs, config)
    stop, task = Stop(), task_for(str(tmp_path / "stopped"), inputs)
    task.stop_requested = stop.requested
    owner, name, wanted = MOMENTS[moment]
    original, calls = getattr(owner, name), 0

    # Send SIGUSR1 from inside the chosen function, at its chosen call.
    def called(*args: Any, **values: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls == wanted:
            os.kill(os.getpid(), signal.SIGUSR1)
        return original(*args, **values)

    monkeypatch.setattr(owner, name, called)
    before = signal.signal(signal.SIGUSR1, stop.request)
    try:
        with pytest.raises(TaskStopped):
            run(config, task)
    finally:
        signal.signal(signal.SIGUSR1, before)
    monkeypatch.undo()
    assert calls >= wanted
    # ranks agree in every step; a save in the background is beside the steps up to the next save
    assert (
        steps(tmp_path / "stopped")[-1]
        in {
            "warm-up": {1},
            "a step": {3, 4},
            "an evaluation": {4},
            "a save": {5, 6, 7, 8, 9},
        }[moment]
    )

    # Resuming must give the files of the uninterrupted run, with each step logged once.
    outcome = one(tmp_path / "stopped", inputs, config)
    assert files(tmp_path / "stopped", 10) == files(tmp_path / "straight", 10)
    assert [record["step"] for record in metrics(outcome, tmp_path / "stopped")] == list(range(1, 11))
