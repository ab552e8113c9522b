"""Tests of evaluation during training.

Evaluation must not change the training, and its results must equal those of evaluating the checkpoints.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from in_training_programs import TRAINER, Learned, learn, learn_as_one_of_two, weights, write_tokens
from tools.lib.ranks import pool, succeeded
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation import runner
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.in_training import EvaluationHook, InTrainingConfig, ports_of_evaluated_training
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.kernels.checking.verdicts import forcing_checks
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reporting.telemetry import NoTracker
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

Inputs = dict[str, tuple[Piece, ...]]
CONFIG = InTrainingConfig(trainer=TRAINER, every_steps=4)


@pytest.fixture(scope="module")
def inputs(trained_model: TrainedModel, tmp_path_factory: pytest.TempPathFactory) -> Inputs:
    """Tokens to learn from, and items whose answers the model has half learned after a few steps."""
    folder = tmp_path_factory.mktemp("training")
    rows = [
        {
            "id": str(number),
            "task": "animals",
            "query": "the cat sat " * (number % 3 + 1),
            "choices": [" on the mat", " on the dog", " because!"][number % 2 :],
            "gold": 0,
        }
        for number in range(9)
    ]
    (folder / "items.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    tokens = write_tokens(folder / "a.tokens", trained_model.tokenizer[0])
    return {"tokens": tokens, "checkpoint": (), "items": pieces_of(folder / "items.jsonl")}


def losses(learned: Learned) -> list[float]:
    [path] = [one["path"] for one in learned.outputs if one["name"] == "metrics/metrics.jsonl"]
    lines = (learned.folder / path).read_text().splitlines()
    return [json.loads(line)["loss"] for line in lines]


def logprobs(path: Path) -> dict[str, list[float]]:
    return {record["id"]: record["logprobs"] for record in map(json.loads, path.read_text().splitlines()[1:])}


def evaluated(model: TrainedModel, inputs: Inputs, folder: Path, step: int) -> dict[str, list[float]]:
    """Results of a separate evaluation of a step's checkpoint."""
    files = pieces_of(*sorted((folder / f"progress/step-{step:06d}").iterdir()))
    out = folder / f"again-{step}"
    runner.run(EvaluateConfig(), model.task(out, checkpoint=files, items=inputs["items"]))
    return logprobs(out / "data/details/00000.a0.jsonl")


@pytest.mark.not_quick
def test_training_with_evaluation_accepts_a_subfolder_of_tokens_in_its_mixture(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path
) -> None:
    config = replace(CONFIG, trainer=replace(TRAINER, mixture={"tokens/web": 1.0}))
    ports = ports_of_evaluated_training(config)
    assert "tokens" in ports.takes
    assert "tokens/web" not in ports.needs
    tokens = (replace(inputs["tokens"][0], name="web/a.tokens"),)
    assert len(losses(learn(0, trained_model, str(tmp_path), inputs | {"tokens": tokens}, config))) == 6


def test_in_training_evaluation_leaves_training_unchanged_and_matches_checkpoint_scores(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path
) -> None:
    # Train once without evaluation, and once with evaluation and a forced check of the engine.
    plain = learn(0, trained_model, str(tmp_path / "plain"), inputs, TRAINER)
    with forcing_checks():
        asked = learn(0, trained_model, str(tmp_path / "asked"), inputs, CONFIG)
    [verdict] = tmp_path.rglob("engine.json")
    assert json.loads(verdict.read_text())["outcome"] == "passed"

    # Losses, random state and final weights are identical.
    assert losses(plain) == losses(asked)
    assert torch.equal(plain.random, asked.random)
    before, after = (weights(str(tmp_path / name), 6) for name in ("plain", "asked"))
    assert before.keys() == after.keys()
    assert all(torch.equal(value, after[name]) for name, value in before.items())

    # Steps 4 and 6 were evaluated, and the results describe the model at their step.
    names = [output["name"] for output in asked.outputs]
    assert [name for name in names if name.startswith(("details", "results"))] == [
        "details/step-000004/00000.jsonl",
        "results/step-000004.json",
        "details/step-000006/00000.jsonl",
        "results/step-000006.json",
    ]
    results = json.loads((tmp_path / "asked/progress/results/step-000004.json").read_text())
    assert results["model"] == {
        "name": "job",
        "digest": "",
        "step": 4,
        "consumed_tokens": 4 * 8 * 32,
        "seq_len": 32,
    }

    # The log-probabilities equal those of evaluating the saved checkpoints.
    for step in (4, 6):
        found = logprobs(tmp_path / f"asked/progress/details/step-{step:06d}.jsonl")
        assert found == evaluated(trained_model, inputs, tmp_path / "asked", step)

    # The report plots the scores of both steps.
    [scores] = [one for one in asked.figures if one["title"] == "Scores"]
    assert [step for step, _ in scores["lines"]["animals"]] == [4, 6]


@pytest.mark.slow_except("pp2")
@pytest.mark.parametrize(
    "parallel",
    [
        ParallelConfig(),
        ParallelConfig(tp=2, sequence_parallel=True),
        ParallelConfig(pp=2),
        ParallelConfig(cp=2),
        ParallelConfig(sharding="parameters"),
    ],
    ids=["dp2", "tp2", "pp2", "cp2", "fsdp"],
)
def test_in_training_evaluation_on_two_ranks_keeps_weights_and_matches_checkpoint_scores(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path, parallel: ParallelConfig
) -> None:
    trainer = replace(TRAINER, parallel=parallel, num_steps=4)

    def both(name: str, config: InTrainingConfig | TrainerConfig) -> Learned:
        arguments = (learn_as_one_of_two, trained_model, str(tmp_path / name), inputs, config)
        return succeeded(pool(2).each(*arguments))[0]

    plain = both("plain", trainer)
    asked = both("asked", InTrainingConfig(trainer=trainer, every_steps=2))
    assert losses(plain) == losses(asked)
    before, after = (weights(str(tmp_path / name), 4) for name in ("plain", "asked"))
    assert all(torch.equal(value, after[name]) for name, value in before.items())
    for step in (2, 4):
        found = logprobs(tmp_path / f"asked/progress/details/step-{step:06d}.jsonl")
        wanted = evaluated(trained_model, inputs, tmp_path / "asked", step)
        assert found.keys() == wanted.keys()
        assert all(found[name] == pytest.approx(wanted[name], abs=1e-5) for name in wanted)


def test_training_stopped_during_evaluation_resumes_with_identical_results(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path
) -> None:
    config = replace(CONFIG, every_steps=3)
    straight = learn(0, trained_model, str(tmp_path / "straight"), inputs, config)
    # A stop is polled for once per step. The fourth poll falls in the evaluation after step 3, when no
    # checkpoint was due.
    first = learn(0, trained_model, str(tmp_path / "two"), inputs, config, stop_at=4)
    assert first.stopped
    assert not (tmp_path / "two/progress/results").exists()
    assert (tmp_path / "two/progress/step-000003/index.json").exists()

    # The second attempt gives the losses and results of the uninterrupted run.
    second = learn(0, trained_model, str(tmp_path / "two"), inputs, config, attempt="a1")
    assert losses(second) == losses(straight)
    for name in ("results/step-000003.json", "details/step-000003.jsonl", "results/step-000006.json"):
        parts = [(tmp_path / folder / "progress" / name).read_bytes() for folder in ("straight", "two")]
        assert parts[0] == parts[1]

    # A third attempt does not write the last results again.
    written = (tmp_path / "two/progress/results/step-000006.json").stat().st_mtime_ns
    third = learn(0, trained_model, str(tmp_path / "two"), inputs, config, attempt="a2")
    assert (tmp_path / "two/progress/results/step-000006.json").stat().st_mtime_ns == written
    assert len(third.outputs) == len(second.outputs)


def test_in_training_evaluation_scores_are_logged_to_the_tracker(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path
) -> None:
    reported: dict[int, dict[str, float]] = {}

    class Listener(NoTracker):
        def log(self, metrics: Mapping[str, float], *, step: int) -> None:
            reported.setdefault(step, {}).update(metrics)

    task = trained_model.task(tmp_path, **inputs)
    train(TRAINER, task, tracker=Listener(), hook=EvaluationHook(CONFIG, task))
    assert [step for step, metrics in reported.items() if "evaluation/animals" in metrics] == [4, 6]
    assert all("loss" in metrics for metrics in reported.values())


@pytest.mark.parametrize(
    ("values", "where"),
    [
        ({"every_steps": 0}, "every_steps"),
        ({"trainer": replace(TRAINER, parallel=ParallelConfig(ep=2))}, "trainer.parallel.ep"),
        (
            {"trainer": replace(TRAINER, parallel=ParallelConfig(chunks_per_rank=2))},
            "trainer.parallel.chunks_per_rank",
        ),
        (
            {"evaluation": EvaluateConfig(endpoint=EndpointConfig(base_url="a", model="b"))},
            "evaluation.endpoint",
        ),
        ({"evaluation": EvaluateConfig(max_heldout_documents=1)}, "evaluation.max_heldout_documents"),
    ],
)
def test_in_training_evaluation_rejects_unsupported_config_values(values: dict[str, Any], where: str) -> None:
    with pytest.raises(ConfigError, match=r"evaluation during training|out of range") as caught:
        replace(CONFIG, **values)
    assert caught.value.where == where


def test_invalid_evaluation_inputs_are_reported_before_training_starts(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path
) -> None:
    (tmp_path / "empty.jsonl").write_text("\n")
    empty = inputs | {"items": pieces_of(tmp_path / "empty.jsonl")}
    with pytest.raises(InputError, match="nothing to evaluate"):
        learn(0, trained_model, str(tmp_path), empty, CONFIG)
    content = bytearray(Path(inputs["tokens"][0].url).read_bytes())
    content[40] ^= 1
    (tmp_path / "other.tokens").write_bytes(content)
    other = inputs | {"tokens": pieces_of(tmp_path / "other.tokens")}
    with pytest.raises(ConfigError, match="another tokenizer"):
        learn(0, trained_model, str(tmp_path), other, CONFIG)
    config = replace(CONFIG, evaluation=EvaluateConfig(engine=EngineConfig(seq_len=-1)))
    with pytest.raises(ConfigError, match="out of range"):
        learn(0, trained_model, str(tmp_path), inputs, config)
    assert not (tmp_path / "progress").exists()


@pytest.mark.not_quick
def test_in_training_evaluation_of_a_model_with_mtp_layers_matches_checkpoint_scores(
    trained_model: TrainedModel, inputs: Inputs, tmp_path: Path
) -> None:
    with forcing_checks():
        learn(0, trained_model, str(tmp_path), inputs, replace(CONFIG, trainer=replace(TRAINER, mtp_depth=1)))
    details = tmp_path / "progress/details/step-000006.jsonl"
    torch.testing.assert_close(
        logprobs(details), evaluated(trained_model, inputs, tmp_path, 6), atol=1e-4, rtol=0
    )
