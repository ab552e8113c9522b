"""Tests of the job that compares weight formats by size, speed and quality."""

import json
from pathlib import Path

import pytest
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError
from tokenmill.evaluation.analysis.weights import WeightsConfig, WeightsVariant, run
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.training.checkpointing.pretrained import run_export
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig


def test_quantized_weights_are_smaller_with_nearly_the_same_perplexity(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    export = trained_model.task(tmp_path / "export")
    run_export(ModelExportConfig(dtype="q8_0", format="gguf"), export)
    [found] = export.outputs
    packed = Piece(
        url=f"{export.job_url}/{found['path']}",
        name=found["name"],
        file_index=0,
        start=0,
        end=found["bytes"],
        num_bytes=found["bytes"],
    )
    task = trained_model.task(tmp_path / "compare", heldout=trained_model.heldout, packed=(packed,))
    formats = {
        "float": WeightsVariant(),
        "int8": WeightsVariant(weights="int8"),
        "gguf": WeightsVariant(input="packed"),
    }
    run(WeightsConfig(formats=formats, num_new_tokens=3), task)
    [output] = task.outputs
    rows = json.loads((Path(task.job_url) / output["path"]).read_bytes())
    exact = rows["float"]["perplexity"]["value"]
    for name in ("int8", "gguf"):
        assert rows[name]["perplexity"]["value"] == pytest.approx(exact, rel=0.02)
        assert rows[name]["num_bytes"] < rows["float"]["num_bytes"]
    assert all(row["tokens_per_second"] > 0 for row in rows.values())
    with pytest.raises(ConfigError, match="nothing to compare"):
        run(WeightsConfig(formats={}), task)


def test_weight_format_comparison_reports_benchmark_scores_and_a_plot(trained_model, tmp_path):
    """One question with either answer as the right one: any model gets half."""
    rows = [{"goal": "the cat", "sol1": "sat", "sol2": "why", "label": label} for label in (0, 1, 1)]
    file = tmp_path / "piqa.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    task = trained_model.task(tmp_path / "job", heldout=trained_model.heldout, items=pieces_of(file))
    formats = {"packed, 8": WeightsVariant(weights="int8"), "packed, 4": WeightsVariant(weights="int4")}
    run(WeightsConfig(formats=formats, num_new_tokens=1, max_items=2), task)
    table, plot = task.report.figures
    assert [row[table["columns"].index("piqa")] for row in table["rows"]] == ["0.500", "0.500"]
    assert len(plot["lines"]["packed"]) == 2
