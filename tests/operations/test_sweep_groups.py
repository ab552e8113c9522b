"""A sweep groups its runs by seed, and names a best group only if the difference is significant.

The statistics are compared with scipy.
"""

import json
from dataclasses import dataclass

import numpy as np
import pytest
import yaml
from scipy import stats
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.operations.seeds.groups import describe_verdict, group_seeds
from tokenmill.operations.seeds.significance import standard_error, welch_p_value
from tokenmill.run_folder.jobs.job import Task

RATE = "jobs.train.config.rate"
SEED = "jobs.train.config.seed"
LOSSES = {0.001: [3.0, 3.01], 0.002: [2.9995, 3.0155], 1e-05: [4.0, 4.02]}


@dataclass(frozen=True, kw_only=True)
class Options:
    rate: float = 1.0
    seed: int = 0


def train(config: Options, task: Task) -> None:
    task.counters.add("model_parameters", round(1e8 * config.rate))
    with task.output("metrics/metrics.jsonl") as file:
        file.write(json.dumps({"step": 1, "loss": LOSSES[config.rate][config.seed]}).encode() + b"\n")


def train_with_own_tokenizer(config: Options, task: Task) -> None:
    import torch
    from training_programs import MODEL

    from tokenmill.config.values import plain
    from tokenmill.run_folder.files.checkpoint_index import State
    from tokenmill.training.checkpointing.importing import publish_weights

    train(config, task)
    state = State(step=1, consumed_tokens=1, model=plain(MODEL), extra={"tokenizer_sha256": str(config.rate)})
    publish_weights(task, [("model.weight", torch.zeros(1))], state, shard_bytes=1 << 20)


def run_sweep(folder, rates):
    jobs = {"train": {"entry": f"{__name__}.train", "sharding": {"mode": "whole"}}}
    (folder / "recipe.yaml").write_text(yaml.safe_dump({"name": "small", "jobs": jobs}))
    words = ["run", str(folder / "recipe.yaml"), "--run-dir", str(folder / "run"), "--executor", "local"]
    result = CliRunner().invoke(app, [*words, "--sweep", f"{RATE}={rates}", "--sweep", f"{SEED}=0,1"])
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.not_quick
def test_welch_p_value_and_standard_error_match_scipy():
    generator = np.random.default_rng(0)
    for _ in range(200):
        sizes = generator.choice([2, 3, 5, 32], 2)
        first, second = (generator.normal(generator.normal(), generator.lognormal(-1, 2), n) for n in sizes)
        wanted = stats.ttest_ind(first, second, equal_var=False).pvalue
        assert welch_p_value(first.tolist(), second.tolist()) == pytest.approx(wanted, rel=1e-8)
        assert standard_error(first.tolist()) == pytest.approx(stats.sem(first))
    assert (welch_p_value([1, 1], [1, 1]), welch_p_value([1, 1], [2, 2])) == (None, None)


@pytest.mark.not_quick
def test_sweep_names_a_best_group_only_if_it_is_significantly_better(tmp_path):
    # Two learning rates with clearly different losses: the better one is marked as the best.
    output = run_sweep(tmp_path, "1e-5,1e-3")
    assert ["0.001", "2", "3.005", "0.005", "-", "100000", "best"] in map(str.split, output.splitlines())
    assert "best train: " in output
    run = tokenmill.open_run(tmp_path / "run")
    best, other = run.sweep(grouped=True)
    assert (best["is_best"], best["settings"], other["settings"]) == (True, {RATE: 0.001}, {RATE: 1e-5})
    assert other["p_value"] == pytest.approx(
        stats.ttest_ind(LOSSES[0.001], LOSSES[1e-5], equal_var=False).pvalue
    )

    # With a third rate, two groups cannot be told apart, so no group is the best.
    output = run_sweep(tmp_path, "1e-5,1e-3,2e-3")
    assert "best train: " not in output
    assert not [line for line in output.splitlines() if line.rstrip().endswith(" best")]
    for text in (output, (tmp_path / "run/report.html").read_text()):
        assert "No group is the best: 2 groups" in text
    groups = run.sweep(grouped=True)
    assert groups == json.loads((tmp_path / "run/report.json").read_text())["sweep"]["groups"]
    assert [(group["num_parameters"], group["is_best"]) for group in groups] == [
        (100_000, False),
        (200_000, False),
        (1000, False),
    ]

    # The ungrouped rows still mark the single best run.
    [winner] = [row for row in run.sweep() if row["is_best"]]  # as programs of earlier releases take it
    assert (winner["values"], winner["settings"]) == ({RATE: "0.002", SEED: "0"}, {RATE: 0.002, SEED: 0})


def rows_of(*groups, overrides=()):
    """A number is a result, and a text the state of a member without one."""
    return [
        {
            "job": f"train-{rate}-{seed}",
            "origin": "train",
            "values": {RATE: str(rate), SEED: str(seed)},
            "settings": {RATE: rate, SEED: seed},
            "overrides": overrides if (rate, seed) == (0, 0) else [],
            "state": value if isinstance(value, str) else "complete",
            "value": None if isinstance(value, str) else value,
            "num_parameters": None,
        }
        for rate, group in enumerate(groups)
        for seed, value in enumerate(group)
    ]


@pytest.mark.parametrize(
    ("results", "mode", "best", "verdict"),
    [
        ([[1, 1.01], [2, 2.01]], "max", [1], "The best group differs"),
        ([[1, 1.01, "diverged"], [2, 2.01, 2.02]], "min", [1], "The best group differs"),
        ([[1, "diverged"], [2, "diverged"]], "min", [], "in every group"),
        ([[1, 1.01, 1.02], [2, 2.01, "running"]], "min", [], "yet"),
        ([[1, 1.01], ["failed", "failed"]], "min", [], "yet"),
        ([[1, 1], [1, 1]], "min", [], "the seeds changed nothing"),
        ([[1, 1], [2, 2]], "min", [], "the seeds changed nothing"),
        ([[1, 1], [2, 2.01]], "min", [0], "The best group differs"),
    ],
)
def test_sweep_verdict_handles_groups_with_missing_or_identical_results(results, mode, best, verdict):
    groups = group_seeds(rows_of(*results), mode)
    assert [group["settings"][RATE] for group in groups if group["is_best"]] == best
    assert verdict in describe_verdict(groups)


def test_config_override_splits_a_seed_group_but_a_resource_override_does_not():
    assert len(group_seeds(rows_of([1, 2], overrides=["resources.time_seconds=9"]), "min")) == 1
    assert len(group_seeds(rows_of([1, 2], overrides=["config.num_steps=9"]), "min")) == 2


def test_repeated_evaluations_of_one_training_run_count_as_one_sample():
    trainings = [[1.0, 2.0], [3.0, 4.0]]
    rows = [
        row
        | {"values": row["values"] | {"jobs.evaluate.config.seed": str(seed)}, "value": row["value"] + noise}
        for row in rows_of(*trainings)
        for seed, noise in enumerate([-0.01, 0, 0.01])
    ]
    first, second = group_seeds(rows, "min")
    assert not first["is_best"]
    assert first["stderr"] == pytest.approx(stats.sem(trainings[0]))
    assert second["p_value"] == pytest.approx(stats.ttest_ind(*trainings, equal_var=False).pvalue)
    for row in rows[3:6]:  # one training is left, with three evaluations
        row.update(value=None, state="running")
    first, second = group_seeds(rows, "min")
    assert (first["stderr"], second["p_value"]) == (None, None)


@pytest.mark.not_quick
def test_sweep_names_no_best_member_by_losses_of_different_tokenizers(tmp_path):
    jobs = {"train": {"entry": f"{__name__}.train_with_own_tokenizer", "sharding": {"mode": "whole"}}}
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"name": "small", "jobs": jobs}))
    words = ["run", str(tmp_path / "recipe.yaml"), "--run-dir", str(tmp_path / "run"), "--executor", "local"]
    result = CliRunner().invoke(app, [*words, "--sweep", f"{RATE}=1e-5,1e-3"])
    assert "The losses are not comparable" in " ".join(result.output.split())
    assert not any(row["is_best"] for row in tokenmill.open_run(tmp_path / "run").sweep())
