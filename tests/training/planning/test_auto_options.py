"""``dtype=auto`` follows the device, or the training run that is continued."""

import logging
from pathlib import Path

import pytest
import torch
from training_programs import changed
from training_runs import Inputs, files, one

from tokenmill.kernels.checking.fast_paths import FAST_PATHS, TRITON_PATHS, off_now
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import step_folder
from tokenmill.training.learner import Learner


def dtypes(folder: Path, step: int) -> tuple[str, torch.dtype]:
    opened = tensor_files.open_folder(step_folder(str(folder / "progress"), step))
    return opened.state.extra["config"]["dtype"], opened.read("model.norm.weight").dtype


def test_auto_dtype_on_cpu_is_float32_and_is_logged_first(
    tmp_path: Path, inputs: Inputs, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO):
        one(tmp_path, inputs, changed(dtype="auto", num_steps=3))
    assert caplog.messages[0] == "device cpu, dtype float32"
    assert caplog.records[0].device == "cpu"
    assert dtypes(tmp_path, 3) == ("float32", torch.float32)


def test_auto_dtype_keeps_dtype_of_resumed_or_branched_training(tmp_path: Path, inputs: Inputs) -> None:
    one(tmp_path / "straight", inputs, changed(dtype="bfloat16"))
    one(tmp_path / "resumed", inputs, changed(dtype="bfloat16"), stop_after=3)
    one(tmp_path / "resumed", inputs, changed(dtype="auto"))
    assert files(tmp_path / "resumed", 6) == files(tmp_path / "straight", 6)
    given = {"checkpoint": [str(path) for path in (tmp_path / "straight/progress/step-000006").iterdir()]}
    for start, dtype in (("state", "bfloat16"), ("weights", "float32")):
        one(tmp_path / start, inputs | given, changed(dtype="auto", num_steps=7, start=start))
        assert dtypes(tmp_path / start, 7) == (dtype, getattr(torch, dtype))


@pytest.mark.parametrize(
    ("option", "off"), [({"triton": False}, TRITON_PATHS), ({"plain": True}, FAST_PATHS)]
)
def test_fast_paths_can_be_turned_off_between_attempts(
    option, off, tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    learn, seen = Learner.learn, []
    monkeypatch.setattr(Learner, "learn", lambda *a, **k: seen.append(off_now()) or learn(*a, **k))
    one(tmp_path, inputs, stop_after=2)
    one(tmp_path, inputs, changed(**option))
    assert seen == [set()] * 2 + [set(off)] * 4
    assert not off_now()
