"""The ``mixture`` recipe fits mixing laws and limits repetition, and training uses its weights."""

import json
import random
from dataclasses import replace

import numpy as np
import pytest
from tools.lib.tasks import new_task, piece_of, port
from training_programs import write_tokens

from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis import mixtures
from tokenmill.executors.control.driver import run_recipe
from tokenmill.training.mixing import design, fit, swarm
from tokenmill.training.mixing.regression import (
    MixingLaw,
    capped,
    fit_mixing_law,
    propose_weights,
    sample_weights,
)
from tokenmill.training.mixture_weights import weighted
from tokenmill.training.trainer_config import TrainerConfig

LAWS = {
    "x": MixingLaw(floor=3.0, slopes=np.array([-2.0, 0.5, 0.2])),
    "y": MixingLaw(floor=4.5, slopes=np.array([0.3, -1.5, 0.4])),
}
NATURAL = np.array([0.1, 0.3, 0.6])


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sources")
    sizes = {"a": 240, "b": 720, "c": 1440, "x": 60, "y": 60, "tiny": 3}
    return {
        name: write_tokens(folder / name / "0.tokens", seed=0, num_documents=size)
        for name, size in sizes.items()
    }


def task_with(folder, shards, sources="abc", **inputs):
    task = new_task(folder, **inputs)
    for key, names in (("tokens", sources), ("targets", "xy")):
        task.shard.inputs[key] = tuple(piece_of(shards[name], name=f"{name}/0.tokens") for name in names)
    return task


def written(path, value):
    path.write_text(json.dumps(value))
    return [path]


def read(task, name):
    return json.loads(port(task, name)[0].read_text())


def fitted(folder, shards, losses_of, **options):
    first = task_with(folder / "design", shards)
    design.run(design.SwarmDesignConfig(flops=1e8, **options), first)
    runs = read(first, "design")["runs"]
    runs = [each | {"losses": losses_of(np.array(list(each["weights"].values())))} for each in runs]
    task = new_task(folder, design=port(first, "design"), runs=written(folder / "runs.json", runs))
    fit.run(fit.MixtureFitConfig(), task)
    return task


def planted(weights):
    return {name: float(law.at(weights)) for name, law in LAWS.items()}


def test_mixing_law_fit_recovers_known_law_despite_noise_and_an_outlier():
    weights = sample_weights(NATURAL, np.ones(3), 40, seed=0)
    losses = LAWS["x"].at(weights) + np.random.default_rng(0).normal(0, 0.003, 40)
    losses[7] += 1
    law = fit_mixing_law(weights, losses)
    assert law.floor == pytest.approx(3, abs=0.05)
    assert law.slopes == pytest.approx(LAWS["x"].slopes, abs=0.2)


@pytest.mark.not_quick
@pytest.mark.parametrize("kl_weight", [0.0, 0.05, 2.0])
@pytest.mark.parametrize("caps", [[1, 1, 1], [0.2, 1, 1], [0.2, 0.35, 1]])
def test_proposed_mixture_weights_match_grid_search_optimum(caps, kl_weight):
    grid = np.array([(a, b, 200 - a - b) for a in range(201) for b in range(201 - a)]) / 200
    grid = grid[(grid <= caps).all(axis=1)]
    costs = sum(law.at(grid) for law in LAWS.values()) / 2
    costs += kl_weight * (grid * np.log(np.maximum(grid, 1e-12) / NATURAL)).sum(axis=1)
    found = propose_weights(list(LAWS.values()), NATURAL, np.array(caps, float), kl_weight)
    assert found == pytest.approx(grid[costs.argmin()], abs=0.006)


@pytest.mark.not_quick
def test_mixture_fit_recovers_known_laws_and_caps_weight_of_small_source(tmp_path, shards):
    task = fitted(tmp_path, shards, planted, max_epochs=2)
    found, check = read(task, "fit"), read(task, "design")
    assert found["warnings"] == []
    assert all(error["rmse"] < 0.002 for error in found["errors"].values())
    assert found["predicted"]["fitted"] < found["predicted"]["equal"] < found["predicted"]["natural"]
    cap = 2 * check["sources"]["a"] / sum(check["sources"].values())
    assert read(task, "weights")["weights"]["a"] == pytest.approx(cap, abs=1e-4)
    assert max(each["weights"]["a"] for each in found["runs"] + check["runs"]) <= cap
    assert [row[-1].startswith("capped") for row in task.report.figures[0]["rows"]] == [True, True, False]
    assert len({(each["name"], each["seed"]) for each in check["runs"] if each["seed"]}) == 9


@pytest.mark.not_quick
def test_mixture_fit_warns_about_diverged_runs_and_poor_fits(tmp_path, shards):
    chance = random.Random(0)

    def noise(weights):
        return None if weights[2] > 0.7 else {name: chance.gauss(4, 0.1) for name in LAWS}

    task = fitted(tmp_path, shards, noise)
    check = read(task, "design")
    sizes, caps = (np.array(list(check[key].values()), float) for key in ("sources", "caps"))
    assert list(read(task, "weights")["weights"].values()) == pytest.approx(capped(sizes, caps), abs=1e-3)
    diverged, *poor = read(task, "fit")["warnings"]
    assert "diverged" in diverged
    assert ["is poor" in text for text in poor] == [True, True]
    with pytest.raises(InputError, match="too few runs have a result"):
        fitted(tmp_path / "none", shards, lambda _: None)


@pytest.mark.parametrize(
    ("sources", "options", "message"),
    [
        ("a", {}, "too few sources"),
        (["a", "tiny"], {}, "a source is too small"),
        ("abc", {"tokens": 1e9}, "(?s)too small for the planned training.*config.max_epochs="),
        ("abc", {"flops": 1e12}, "longer than the planned run"),
        ("abc", {"num_runs": 7}, "at least 8"),
        ("abc", {"max_epochs": 0}, "out of range"),
    ],
)
def test_invalid_mixture_experiment_design_is_refused(tmp_path, shards, sources, options, message):
    with pytest.raises((ConfigError, InputError), match=message):
        design.run(design.SwarmDesignConfig(**{"flops": 1e8} | options), task_with(tmp_path, shards, sources))


def test_mixture_comparison_computes_gains_from_runs_paired_by_seed(tmp_path):
    losses = {"fitted": [4, 5, 6], "natural": [4.1, 5.11, 6.12], "equal": [4.1, 4.9, 6], "other": [3, 4, 5]}
    runs = [
        {"name": name, "seed": seed, "weights": {"a": 1}, "losses": {"x": loss}}
        for name, own in losses.items()
        for seed, loss in enumerate(own)
    ]
    task = new_task(tmp_path, runs=written(tmp_path / "runs.json", runs))
    mixtures.run(mixtures.MixtureComparisonConfig(), task)
    gains = read(task, "comparison")["gains"]
    verdicts = [gains[name]["verdict"] for name in ("natural", "equal", "other")]
    assert verdicts == ["fitted is better", "no clear difference", "fitted is worse"]
    assert gains["natural"]["low"] == pytest.approx(0.11 - 4.303 * 0.01 / 3**0.5, abs=1e-4)


def test_fitted_mixture_weights_apply_to_subfolders_or_separate_inputs(tmp_path, shards):
    weights = written(tmp_path / "w.json", {"weights": {"a": 0.75, "b": 0.25}, "max_epochs": 4})
    config = TrainerConfig(seq_len=16, batch_size=2, microbatch_size=2, num_steps=100)
    task = task_with(tmp_path, shards, "ab", weights=weights)
    with weighted(config, task) as whole:
        assert whole.mixture == {"tokens/a": 0.75, "tokens/b": 0.25}
        assert [piece.url for piece in task.inputs("tokens/b")] == [shards["b"]]
    apart = new_task(tmp_path, weights=weights, a=[shards["a"]], b=[shards["b"]])
    with weighted(replace(config, mixture={"a": 1, "b": 1}), apart) as whole:
        assert whole.mixture == {"a": 0.75, "b": 0.25}
    with pytest.raises(InputError, match="too small for its weight"):
        weighted(replace(config, num_steps=10_000), task).__enter__()
    with pytest.raises(ConfigError, match="for different sources"):
        weighted(config, task_with(tmp_path, shards, weights=weights)).__enter__()


def documents(path, letters, count):
    chance = random.Random(count)
    texts = (" ".join("".join(chance.choices(letters, k=4)) for _ in range(100)) for _ in range(count))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


@pytest.fixture
def values(tmp_path):
    documents(tmp_path / "sources/near.v1.jsonl", "abcdef", 40)
    documents(tmp_path / "sources/far/deep/0.jsonl", "uvwxyz", 50)
    documents(tmp_path / "sources/far/1.jsonl", "uvwxyz", 60)
    documents(tmp_path / "valid.jsonl", "abcdef", 4)
    inputs = [f"inputs.sources={tmp_path}/sources", f"inputs.targets={tmp_path}/valid.jsonl"]
    return [*inputs, "jobs.tokenizer.config.vocab_size=300", "jobs.design.config={flops: 1e8, num_runs: 6}"]


@pytest.mark.not_quick
def test_mixture_recipe_tokenizes_each_source_separately(tmp_path, values):
    recipe = recipes.load_recipe("mixture", values)
    run_recipe(replace(recipe, jobs=recipe.jobs[:5]), str(tmp_path / "run"), LocalExecutor())
    found = json.loads(next(tmp_path.glob("run/latest/design/design/*")).read_text())
    assert (list(found["sources"]), found["targets"]) == (["far", "near.v1"], ["valid"])
    assert found["sources"]["far"] / found["sources"]["near.v1"] == pytest.approx(110 / 40, rel=0.25)


def test_mixture_recipe_refuses_a_target_that_is_in_a_source(tmp_path, values):
    with pytest.raises(InputError, match="also in a source"):
        recipes.load_recipe("mixture", [*values, f"inputs.targets={tmp_path}/sources/far/deep"])


def test_mixture_experiment_design_without_target_data_is_refused(tmp_path, shards):
    task = new_task(tmp_path)
    task.shard.inputs["tokens"] = task_with(tmp_path, shards).inputs("tokens")
    with pytest.raises(InputError, match="--items high-signal"):
        design.run(design.SwarmDesignConfig(flops=1e8), task)


@pytest.mark.not_quick
@pytest.mark.slow_except("both")
@pytest.mark.parametrize("given", ["both", "items"])
def test_benchmark_items_serve_as_mixture_targets_measured_in_bits_per_byte(tmp_path, values, given):
    """The same text has about the same loss as a target text and as a right answer."""
    text = json.loads((tmp_path / "valid.jsonl").read_text().splitlines()[0])["text"]
    item = {"id": "1", "task": "own", "query": "abc", "choices": [" x", f" {text}"], "gold": 1}
    (tmp_path / "own.jsonl").write_text(json.dumps(item))
    values += [f"inputs.items={tmp_path}/own.jsonl", *["inputs.targets=[]"] * (given == "items")]
    recipe = recipes.load_recipe("mixture", values)
    run_recipe(replace(recipe, jobs=recipe.jobs[:5]), str(tmp_path / "run"), LocalExecutor())
    latest = tmp_path / "run/latest"
    task = new_task(
        tmp_path, **{name: list(latest.glob(f"{name}/{name}/*")) for name in ("design", "answers")}
    )
    for key, job in (("tokens", "tokens"), ("targets", "target-tokens")):
        files = (latest / job / "train").glob("*/*")
        task.shard.inputs[key] = tuple(piece_of(each, name=f"{each.parent.name}/0.tokens") for each in files)
    task.num_shards = 6
    swarm.run(swarm.SwarmConfig(), task)
    [found] = read(task, "runs")
    assert found["unit"] == "bits per byte"
    assert sorted(found["losses"]) == (["own", "valid"] if given == "both" else ["own"])
    assert found["losses"].get("valid") in (None, pytest.approx(found["losses"]["own"], rel=0.1))


@pytest.mark.slow
def test_fitted_mixture_beats_natural_mixture_and_can_be_used_for_training(tmp_path, values):
    run = tmp_path / "run"
    counts = ["jobs.swarm.sharding.count=8", "jobs.check.sharding.count=2"]
    run_recipe(recipes.load_recipe("mixture", [*values, *counts]), str(run), LocalExecutor())
    found = json.loads(next(run.glob("latest/compare/comparison/*")).read_text())
    assert found["gains"]["natural"]["verdict"] == "fitted is better"
    ports = {"tokens": "tokens.train", "heldout": "target-tokens.train", "weights": "fit.weights"}
    given = [*(f"inputs.{name}={run}:{each}" for name, each in ports.items()), "jobs.size.config.flops=1e8"]
    jobs = run_recipe(
        recipes.load_recipe("mixture-training", given), str(tmp_path / "model"), LocalExecutor()
    )
    assert [job.state for job in jobs] == ["complete"] * 2
