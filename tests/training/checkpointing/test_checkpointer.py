"""Checkpoints of a training run: bitwise identical resumption, and refusal of another run's files."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from training_programs import MODEL, changed
from training_runs import Inputs, files, metrics, one, steps, two

import tokenmill
from tokenmill.errors import IdentityError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.training import parallel_model
from tokenmill.training.checkpointing import checkpointer
from tokenmill.training.parallel_config import ParallelConfig


@pytest.mark.slow_except("float32")
@pytest.mark.not_quick
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
def test_stopped_and_resumed_training_is_bitwise_equal_to_uninterrupted_run(
    tmp_path: Path, inputs: Inputs, dtype: Any
) -> None:
    config = changed(dtype=dtype)
    straight = one(tmp_path / "straight", inputs, config)
    stopped = one(tmp_path / "resumed", inputs, config, stop_after=3)
    assert stopped.stopped
    assert stopped.outputs == []
    assert steps(tmp_path / "resumed") == [2, 3]
    resumed = one(tmp_path / "resumed", inputs, config)
    assert files(tmp_path / "straight", 6) == files(tmp_path / "resumed", 6)
    keys = ("step", "loss", "gradient_norm", "heldout_loss", "learning_rate")
    lines = [
        [[record[key] for key in keys] for record in metrics(outcome, tmp_path / name)]
        for outcome, name in ((straight, "straight"), (resumed, "resumed"))
    ]
    assert lines[0] == lines[1]
    opened = tensor_files.open_folder(str(tmp_path / "straight" / "progress" / "step-000006"))
    has_masters = any(name.startswith("optimizer.master.") for name in opened.names)
    assert has_masters == (dtype == "bfloat16")
    assert opened.state.extra["tokenmill"] == tokenmill.__version__


@pytest.mark.not_quick
def test_rank_with_little_memory_saves_identical_checkpoint_without_copying_tensors(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    with mock.patch.object(checkpointer, "boxes_of", wraps=checkpointer.boxes_of) as boxes_of:
        one(tmp_path / "copied", inputs)
        monkeypatch.setattr("tokenmill.training.training_state.COPY_SHARE", 1e-6)
        one(tmp_path / "direct", inputs)
    assert [call.kwargs["copy"] for call in boxes_of.call_args_list] == [True] * 3 + [False] * 3
    assert files(tmp_path / "copied", 6) == files(tmp_path / "direct", 6)


@pytest.mark.not_quick
def test_weights_are_randomly_initialized_only_when_training_from_scratch(
    tmp_path: Path, inputs: Inputs
) -> None:
    with mock.patch.object(parallel_model, "initialise", wraps=parallel_model.initialise) as initialise:
        one(tmp_path / "first", inputs, stop_after=2)
        assert initialise.call_count == 1
        one(tmp_path / "first", inputs)
        given = {"checkpoint": [str(path) for path in (tmp_path / "first/progress/step-000006").iterdir()]}
        one(tmp_path / "weights", inputs | given, changed(num_steps=3))
        one(tmp_path / "state", inputs | given, changed(num_steps=7, start="state"))
        assert initialise.call_count == 1


@pytest.mark.not_quick
def test_all_ranks_stop_when_one_is_signalled_and_resume_bitwise_identically(
    tmp_path: Path, inputs: Inputs
) -> None:
    two(tmp_path / "straight", inputs)
    stopped = two(tmp_path / "resumed", inputs, rank1=3)
    assert [outcome.stopped for outcome in stopped] == [True, True]
    assert steps(tmp_path / "resumed") == [2, 3]
    finished = two(tmp_path / "resumed", inputs, attempt="a1")
    assert [outcome.stopped for outcome in finished] == [False, False]
    assert files(tmp_path / "straight", 6) == files(tmp_path / "resumed", 6)


@pytest.mark.not_quick
def test_checkpoint_of_two_ranks_resumes_on_one_rank(tmp_path: Path, inputs: Inputs) -> None:
    one(tmp_path / "straight", inputs)
    two(tmp_path / "resumed", inputs, rank0=3)
    one(tmp_path / "resumed", inputs)
    opened, reference = (
        tensor_files.open_folder(str(tmp_path / name / "progress" / "step-000006"))
        for name in ("resumed", "straight")
    )
    for name in reference.names:
        want = reference.read(name)
        assert (opened.read(name) - want).abs().max() <= 1e-10 * want.abs().max(), name


@pytest.mark.not_quick
def test_single_rank_training_resumes_with_tensor_parallelism(tmp_path: Path, inputs: Inputs) -> None:
    one(tmp_path / "straight", inputs)
    one(tmp_path / "resumed", inputs, stop_after=3)
    divided = ParallelConfig(tp=2, sequence_parallel=True)
    two(tmp_path / "resumed", inputs, changed(parallel=divided, microbatch_size=4, save_in_background=False))
    opened, reference = (
        tensor_files.open_folder(str(tmp_path / name / "progress" / "step-000006"))
        for name in ("resumed", "straight")
    )
    assert len(opened.files) == 3, "two ranks must have written"
    for name in reference.names:
        want = reference.read(name)
        assert (opened.read(name) - want).abs().max() <= 1e-10 * want.abs().max(), name


@pytest.mark.not_quick
def test_training_saves_and_resumes_when_checkpoint_folder_is_a_symlink(
    tmp_path: Path, inputs: Inputs
) -> None:
    job = tmp_path / "run/jobs/train-0123456789"
    job.mkdir(parents=True)
    (tmp_path / "disk/step-000002").mkdir(parents=True)
    (tmp_path / "disk/step-000002/shard-00000.safetensors").write_text("of a failed save")
    (job / "progress").symlink_to(tmp_path / "disk")
    one(job, inputs, stop_after=3)
    one(job, inputs)
    assert steps(job) == [2, 3, 4, 6]
    assert set(files(job, 6)) == {"index.json", "shard-00000.safetensors"}
    assert len(list(tmp_path.glob("run/events/low_disk-*"))) == 1


@pytest.mark.not_quick
def test_resume_refuses_checkpoint_with_different_config_or_model(tmp_path: Path, inputs: Inputs) -> None:
    one(tmp_path, inputs, stop_after=2)
    with pytest.raises(IdentityError, match="another config"):
        one(tmp_path, inputs, changed(seed=1))
    with pytest.raises(IdentityError, match="another model"):
        one(tmp_path, inputs, changed(model=replace(MODEL, num_layers=1)))
