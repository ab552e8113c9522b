"""Tests of GPTQ quantization, block by block, and of exporting the result."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.quantization.gptq import GptqConfig, run
from tokenmill.kernels.gptq import nearest
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.training.checkpointing.pretrained import run_export
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig

CONFIG = GptqConfig(bits=4, group_size=32, num_sequences=6, seq_len=12)


def outputs(task: Task) -> tuple[Piece, ...]:
    return pieces_of(*(Path(task.job_url) / found["path"] for found in task.outputs))


@pytest.mark.not_quick
def test_gptq_job_quantizes_weights_resumes_exactly_and_exports_losslessly(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    # Quantize the model. A linear weight becomes small integers times its scales, and the embedding is
    # unchanged.
    task = trained_model.task(tmp_path / "whole", tokens=trained_model.heldout)
    run(CONFIG, task)
    found, before = open_pieces(outputs(task)), open_pieces(trained_model.checkpoint)
    name = "layers.1.mlp.down.weight"
    scales = found.read(f"gptq.{name}").repeat_interleave(32, 1)
    integers = found.read(f"model.{name}") / scales
    assert torch.equal(integers, integers.round())
    assert integers.abs().max() <= 8
    assert torch.equal(found.read("model.embed.weight"), before.read("model.embed.weight"))

    # A job that is stopped and resumed gives the same tensors.
    stopped = trained_model.task(tmp_path / "stopped", tokens=trained_model.heldout)
    stopped.stop_requested = lambda: True
    with pytest.raises(TaskStopped):
        run(CONFIG, stopped)
    stopped.stop_requested = lambda: False
    run(CONFIG, stopped)
    again = open_pieces(outputs(stopped))
    assert again.names == found.names
    assert all(torch.equal(again.read(each), found.read(each)) for each in found.names)

    # The exported model has exactly the quantized weights, and the other weights in bfloat16.
    export = trained_model.task(tmp_path / "export", checkpoint=outputs(task))
    run_export(ModelExportConfig(dtype="gptq"), export)
    folder = Path(export.job_url) / "progress" / "model"
    for name, value in HfModel(str(folder)).tensors():
        wanted = found.read(f"model.{name}")
        is_rounded = f"gptq.{name}" in found.names
        assert torch.equal(value, wanted if is_rounded else wanted.bfloat16()), name


def test_gptq_job_with_nearest_rounding_matches_round_to_nearest(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    task = trained_model.task(tmp_path, tokens=trained_model.heldout)
    run(replace(CONFIG, rounding="nearest"), task)
    found, before = open_pieces(outputs(task)), open_pieces(trained_model.checkpoint)
    name = "layers.1.mlp.down.weight"
    weight, scales = before.read(f"model.{name}"), found.read(f"gptq.{name}")
    assert torch.equal(found.read(f"model.{name}"), nearest(weight, scales, CONFIG.bits))


def test_gptq_rejects_invalid_options_and_export_of_an_unquantized_checkpoint(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    task = trained_model.task(tmp_path, tokens=trained_model.heldout)
    with pytest.raises(ConfigError, match="a divisor of"):
        run(GptqConfig(group_size=7), task)
    with pytest.raises(ConfigError, match="gptq or nearest"):
        run(replace(CONFIG, rounding="up"), task)
    with pytest.raises(InputError, match="smaller seq_len"):
        run(GptqConfig(group_size=32, seq_len=5000), task)
    with pytest.raises(InputError, match="not rounded by GPTQ"):
        run_export(ModelExportConfig(dtype="gptq"), task)
