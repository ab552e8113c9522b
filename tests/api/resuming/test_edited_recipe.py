"""``resume --recipe FILE`` and ``tokenmill.resume``, which continue a run with an edited recipe."""

import contextlib
import json
from pathlib import Path

import numpy as np
import pytest
from resumed_runs import read_weights, watching_steps, write_inputs, write_recipe, write_tokens
from resumed_runs import tokenmill as command

import tokenmill
from tokenmill.api.resuming.edited_recipe import _adapt
from tokenmill.api.saved_command import read_command
from tokenmill.config.yaml_values import Override, parse_value
from tokenmill.errors import ConfigError
from tokenmill.run_folder.reading import folders_of

RECIPE = Path("pretraining.yaml")


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)
    write_recipe(tmp_path, "pretraining")


@contextlib.contextmanager
def editing():
    """Yield the values of the recipe and those of its training job, and then write them back."""
    values = json.loads(RECIPE.read_text())
    yield values, values["jobs"]["train"]
    RECIPE.write_text(json.dumps(values))


def read_samples(run, step):
    """Return the source and the first token of each sample of a step."""
    [described] = json.loads(command(f"samples {run} {step} --json"))["steps"]
    return [(sample["input"], sample["documents"][0]["first_token"]) for sample in described["samples"]]


@pytest.mark.not_quick
def test_edited_recipe_adds_a_source_to_the_mixture_from_the_next_step_on(project):
    command(f"run {RECIPE} -o run --lr 0.02 --stop-at-step 2")
    first_steps = [read_samples("run", step) for step in (1, 2)]
    write_tokens(Path("math.tokens"), np.random.default_rng(7).integers(1, 300, (20, 60)).tolist())
    with editing() as (values, train):
        values["inputs"]["math"] = "math.tokens"
        train["inputs"]["math"] = "math"
        train["config"]["mixture"] = {"tokens": 1, "math": 1}
    assert f"--recipe {RECIPE.absolute()}" in command("resume run --dry-run")

    with watching_steps() as steps:
        assert "continues from the checkpoint of step 2" in command(f"resume run --recipe {RECIPE}")
        command(f"resume run --recipe {RECIPE}")
        command("resume run")
    assert steps == [3, 4, 5, 6]
    samples = [read_samples("run", step) for step in range(1, 7)]
    assert samples[:2] == first_steps
    all_samples = [sample for batch in samples for sample in batch]
    assert {source for source, _ in all_samples} == {"tokens", "math"}
    assert len(set(all_samples)) == len(all_samples)

    # A second run that is given the checkpoint, and the same flag, learns the same.
    command(f"run {RECIPE} -o second --lr 0.02 --resume-from-checkpoint run@2")
    expected = read_weights("second")
    assert all(weight.equal(expected[name]) for name, weight in read_weights("run").items())


@pytest.mark.not_quick
def test_function_applies_edits_over_earlier_flags_and_refuses_those_that_cannot_continue(project):
    run = tokenmill.run(RECIPE, "run", executor="local", quiet=True, lr=0.02, steps=4, stop_at_step=2)
    saved = read_command("run")
    with editing() as (_, train):
        train["config"]["schedule"]["peak_learning_rate"] = 0.003
        train["config"]["seed"] = 5
    with pytest.raises(ConfigError, match="cannot continue: seed"):
        tokenmill.resume(run, recipe=RECIPE)
    assert read_command("run") == saved

    with editing() as (_, train):
        del train["config"]["seed"]
    with watching_steps() as steps:
        assert tokenmill.resume(run, recipe=RECIPE, batch_size=2, quiet=True).state == "complete"
    assert steps == [3, 4]
    config = folders_of("run")["train"].job.config
    assert (config["schedule"]["peak_learning_rate"], config["batch_size"]) == (0.003, 2)

    with editing() as (values, _):
        values["name"] = "other"
    with pytest.raises(ConfigError, match="another recipe"):
        tokenmill.resume(run, recipe=RECIPE)


@pytest.mark.parametrize(
    ("override", "edited", "expected"),
    [
        ("a.b.x=5", "{b: {x: 1, y: 2}, c: [{kind: k, z: 1}]}", "a.b.x=5"),
        ("a.b.x=5", "{b: {x: 2}}", None),
        ("a.b.y=5", "{b: {x: 1, y: 2}}", None),
        ("a.b.y=5", "{}", None),
        ("a.b={w: 5}", "{b: {x: 1, y: 2}}", 'a.b={"w": 5, "y": 2}'),
        ("a.b+={w: 5}", "{b: {x: 1, y: 2}}", "a.b+={w: 5}"),
        ("a.b+={w: 5, x: 5}", "{b: {x: 2}}", 'a.b+={"w": 5, "x": 2}'),
        ("a.c.k.z=5", "{c: [{kind: new}, {kind: k, z: 1}]}", "a.c.k.z=5"),
        ("a.c.k.z=5", "{c: [{kind: k, z: 2}]}", None),
    ],
)
def test_earlier_override_stays_only_as_far_as_it_hides_no_edit(override, edited, expected):
    old = {"a": {"b": {"x": 1}, "c": [{"kind": "k", "z": 1}]}}
    assert _adapt(Override.parse(override), old, {"a": parse_value(edited, "edited")}) == expected
