"""Overrides are parsed once, and are saved in a text form that earlier releases can read."""

import copy
import enum
import json
import pickle
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.config import yaml_values
from tokenmill.config.values import Place
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.overrides import find_job_overrides

RECIPE = str(Path(__file__).parents[1] / "support/words.yaml")
Loss = enum.Enum("Loss", {"IPO": "ipo"}, type=str)


@pytest.fixture
def parsed(tmp_path, monkeypatch):
    """The texts that have been parsed as the value of an override."""
    monkeypatch.chdir(tmp_path)
    Path("007").write_text("a line\n")
    texts = []
    parse = yaml_values.parse_value
    monkeypatch.setattr(
        yaml_values, "parse_value", lambda text, where: texts.append(text) or parse(text, where)
    )
    return texts


@pytest.mark.not_quick
def test_run_parses_each_override_value_once_and_saves_it_as_text(parsed):
    options = ["--set", "lines=007", "--sweep", "split.target_bytes=50,60", "--executor", "local"]
    result = CliRunner().invoke(app, ["run", RECIPE, *options])
    assert result.exit_code == 0, result.output
    assert parsed == ["007", "50", "60"]
    assert json.loads(Path("runs/words/command.json").read_text())["overrides"] == [
        "inputs.lines=007",
        "sweep.jobs.split.sharding.target_bytes=[50, 60]",
    ]


def test_override_values_passed_from_python_are_not_parsed(parsed):
    plan = tokenmill.plan(RECIPE, "run", {"lines": Path("007")}, sweep={"split.target_bytes": (50, 60)})
    assert "split-bytes60" in plan.jobs
    assert parsed == []


@pytest.mark.parametrize("key", ["inputs.a", "jobs.a.b", "jobs.a+"])
@pytest.mark.parametrize("value", [2024, True, 1e22, Loss.IPO, np.float32(0.5), {1: (Path("a #b"), None)}])
def test_override_round_trips_through_text_deepcopy_and_pickle(key, value):
    made = Override.from_value(key, value)
    for other in (Override.parse(str(made)), copy.deepcopy(made), pickle.loads(pickle.dumps(made))):
        assert repr(vars(other)) == repr(vars(made))  # repr also compares the types


def test_a_later_override_does_not_change_the_value_of_an_earlier_one():
    first = Override.parse("a={b: {c: 1}}")
    changed = yaml_values.override(yaml_values.parse_yaml("a: null", "example"), [first, "a.b.c=2"])
    assert changed.mapping == {"a": {"b": {"c": 2}}}
    assert first.value == {"b": {"c": 1}}


@pytest.mark.parametrize(("key", "value"), [("a..b", 1), ("a=1", 1), ("a", b"x"), ("a", {(1, 2): 3})])
def test_override_that_cannot_be_written_as_text_is_refused(key, value):
    with pytest.raises(ConfigError):
        Override.from_value(key, value)


def test_recipe_draft_accepts_overrides_given_as_plain_strings():
    draft = RecipeDraft(jobs={}, inputs={}, place=Place(""), overrides=("jobs.a+={b: 1}",))
    assert list(find_job_overrides(draft, "a")) == [(("b",), "jobs.a+={b: 1}")]
