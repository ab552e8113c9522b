"""The profiler's traces, and errors for wrong settings."""

import json
from pathlib import Path

import pytest
from training_programs import changed
from training_runs import Inputs, metrics, one

from tokenmill.errors import ConfigError
from tokenmill.training.monitoring.profiler import StepProfiler
from tokenmill.training.trainer_config import parse_step_range


@pytest.mark.not_quick
def test_training_writes_profiler_traces_and_step_time_breakdown(tmp_path: Path, inputs: Inputs) -> None:
    outcome = one(tmp_path, inputs, changed(num_steps=3, profile_steps="2:3"))
    for record in metrics(outcome, tmp_path):
        parts = [record[f"{part}_seconds"] for part in ("data", "passes", "wait", "optimizer")]
        assert all(seconds >= 0 for seconds in parts)
        assert record["passes_seconds"] > 0
    traces = sorted(tmp_path.rglob("trace-*.json"))
    assert [path.name for path in traces] == ["trace-000002-rank-0.json", "trace-000003-rank-0.json"]
    names = {event.get("name") for event in json.loads(traces[0].read_text())["traceEvents"]}
    assert "aten::mm" in names


@pytest.mark.parametrize("text", ["10", "3:2", "0:2", "a:b", "1:2:3"])
def test_invalid_profile_steps_range_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="profile_steps"):
        parse_step_range(text)
    with pytest.raises(ConfigError, match="profile_steps"):
        changed(profile_steps=text)


def test_profiler_writes_no_trace_when_profile_steps_is_empty(tmp_path: Path) -> None:
    with StepProfiler("", str(tmp_path), rank=0).step(1):
        pass
    assert list(tmp_path.iterdir()) == []
