"""AdamW with 8-bit moments. tools.compare.open_r1 compares it with the Trainer of transformers."""

import sys
from dataclasses import replace

import pytest
import torch
from tools.lib.alignment_jobs import ROWS, files, run_job, run_task, task_of, write_model, write_rows

from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.presets import preset
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.table import check_optimizer, entry_of


def test_adamw_8bit_without_bitsandbytes_is_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ConfigError, match="needs bitsandbytes"):
        check_optimizer(OptimizerConfig(kind="adamw_8bit"))


def test_adamw_8bit_memory_estimate_uses_8_bit_state_except_for_embedding():
    count = entry_of("adamw_8bit").state_values
    assert 4 * count("head.weight", (64, 256)) == 2 * 64 * (256 + 4)
    assert count("embed.weight", (64, 256)) == 2 * 64 * 256


def test_checkpoint_round_trips_uint8_tensors(tmp_path):
    tensors = {"a": torch.tensor([0, 7, 255], dtype=torch.uint8), "b": torch.ones(2)}
    boxes = {name: tensor_files.Box.whole(each) for name, each in tensors.items()}
    state = State(step=0, consumed_tokens=0, model={}, extra={})
    tensor_files.write_index(str(tmp_path), state, [tensor_files.write_shard(str(tmp_path), 0, boxes)])
    torch.testing.assert_close(tensor_files.open_pieces(files(tmp_path)).tensors(""), tensors)


@pytest.mark.not_quick
def test_adamw_8bit_training_resumes_exactly(tmp_path):
    pytest.importorskip("bitsandbytes")
    inputs = write_model(tmp_path, replace(preset("test", 320), intermediate_size=256))
    rows = write_rows(tmp_path / "rows.jsonl", ROWS)
    inputs |= run_job("prepare", {"chat_template": "plain"}, tmp_path / "rows", rows=rows, **inputs)
    config = {"num_steps": 4, "batch_size": 4, "heldout_examples": 0, "optimizer": {"kind": "adamw_8bit"}}
    task = replace(task_of(tmp_path / "a", inputs), stop_requested=iter([False, False, True]).__next__)
    with pytest.raises(TaskStopped):
        run_task("sft", config, task)
    assert "uint8" in next((tmp_path / "a").rglob("index.json")).read_text()
    results = [run_job("sft", config, tmp_path / name, **inputs)["checkpoint"] for name in "ab"]
    torch.testing.assert_close(
        *(tensor_files.open_pieces(each).tensors() for each in results), rtol=0, atol=0
    )
