"""Alignment jobs learn in training mode, and measure held-out examples in evaluation mode."""

import pytest
from tools.lib.alignment_jobs import ROWS, metrics_of, run_job, write_model, write_rows

from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import ProgressMeter


def test_dpo_and_its_reference_use_train_mode_for_training_and_eval_mode_for_heldout(tmp_path, monkeypatch):
    forward = Transformer.forward
    modes = []

    def halved_in_training(self, *arguments, **options):
        modes.append(self.training)
        return forward(self, *arguments, **options) * (0.5 if self.training else 1)

    monkeypatch.setattr(Transformer, "forward", halved_in_training)
    inputs = write_model(tmp_path)
    rows = write_rows(tmp_path / "rows.jsonl", ROWS)
    config = {"kind": "preferences", "chat_template": "plain", "heldout_share": 0.2}
    inputs |= run_job("prepare", config, tmp_path / "examples", rows=rows, **inputs)
    inputs |= run_job("reference", {"dtype": "float64"}, tmp_path / "reference", **inputs)
    modes.clear()
    config = {"dtype": "float64", "num_steps": 2, "heldout_every_steps": 1, "learning_rate": 1e-30}
    config |= {
        "batch_size": 4,
        "num_shown_answers": 0,
        "num_scored_answers": 0,
        "check_general_ability": False,
    }
    for record in metrics_of(run_job("dpo", config, tmp_path / "dpo", **inputs)):
        assert (record["margin"], record["heldout_margin"]) == pytest.approx((0, 0), abs=1e-9)
    assert modes == [False, True, False, True, False]


def test_heldout_evaluation_reports_its_rows_but_no_time_left_for_the_job(tmp_path, monkeypatch):
    inputs = write_model(tmp_path)
    rows = [{"prompt": row["prompt"], "completion": row["chosen"]} for row in ROWS]
    config = {"kind": "conversations", "chat_template": "plain", "heldout_share": 0.5}
    rows_file = write_rows(tmp_path / "rows.jsonl", rows)
    inputs |= run_job("prepare", config, tmp_path / "examples", rows=rows_file, **inputs)
    lines = []
    monkeypatch.setattr(ProgressMeter, "is_due", lambda _: True)
    monkeypatch.setattr(Task, "tell", lambda _, text, **values: lines.append((text, values["left_seconds"])))
    config = {"num_steps": 1, "batch_size": 4, "heldout_examples": 3, "check_general_ability": False}
    run_job("sft", config | {"num_shown_answers": 0, "num_scored_answers": 0}, tmp_path / "sft", **inputs)
    start = lines.index(("evaluating the model before training", None)) + 1
    expected = [(f"measuring the held-out loss, {count} of 3 rows", None) for count in (1, 2, 3)]
    assert lines[start : start + 3] == expected
