"""The threads of a training sleep soon while they wait, unless the user has chosen otherwise."""

import json

import pytest

from tokenmill.executors.backends.processes import ProcessesExecutor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.job import Job, Recipe, Resources


@pytest.mark.parametrize(("policy", "count"), [("", "10000"), ("ACTIVE", None)])
def test_the_spin_count_is_set_before_torch_is_loaded(tmp_path, monkeypatch, policy, count):
    monkeypatch.setenv("OMP_WAIT_POLICY", policy)
    monkeypatch.delenv("GOMP_SPINCOUNT", raising=False)
    path = tmp_path / "found.json"
    resources = Resources(threads=2)
    job = Job(
        name="a", entry="spin_count.run", config={"path": str(path)}, layout="gang", resources=resources
    )
    run_recipe(Recipe(name="spin", inputs={}, jobs=(job,)), str(tmp_path / "run"), ProcessesExecutor(1))
    assert json.loads(path.read_text()) == [count, False]
