"""Choosing a model's size from the data and the machine, and training with the chosen values."""

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from training_programs import task_for, write_tokens

from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.families import family_of
from tokenmill.run_folder.files.checkpoint_index import State, step_folder
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.planning import size_choice, sizing
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.sizing import sized
from tokenmill.training.planning.sizing_config import SizingConfig
from tokenmill.training.schedules.lr import ScheduleConfig
from tokenmill.training.trainer import run
from tokenmill.training.trainer_config import TrainerConfig


@pytest.fixture
def speed(monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """A machine that is so fast: operations a second."""
    machine = {"flops": 1e9}

    def measured(config: TrainerConfig, *_: object) -> float:
        assert config.model is not None
        return machine["flops"] / config.model.flops_per_token(config.seq_len, is_causal=True)

    monkeypatch.setattr(size_choice, "_speed", measured)
    return machine


def chosen(folder: Path, tokens: list[str], **values: Any) -> dict[str, Any]:
    """Output of the job, also written to ``size.json``."""
    task = task_for(str(folder), {"tokens": tokens, "heldout": tokens[:1]})
    sizing.run(SizingConfig(device="cpu", **values), task)
    [output] = task.outputs
    assert output["name"] == "size/size.json"
    written = (folder / output["path"]).read_bytes()
    (folder / "size.json").write_bytes(written)
    return dict(json.loads(written))


def shards(folder: Path, count: int, **values: Any) -> list[str]:
    return [write_tokens(folder / f"{seed}.tokens", seed=seed, **values) for seed in range(count)]


@pytest.mark.parametrize(
    ("visible", "own_gpus", "expected"), [("0", 0, "cpu"), ("0", 1, "cuda"), ("0,1", 0, "auto")]
)
def test_sizing_benchmarks_the_device_that_training_will_use(
    tmp_path, monkeypatch, visible, own_gpus, expected
) -> None:
    def measure(config: SizingConfig, *_: object) -> None:
        raise StopIteration(config.device)

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(size_choice, "_fastest", measure)
    tokens = shards(tmp_path, 1, num_documents=3000)
    task = task_for(str(tmp_path), {"tokens": tokens, "heldout": tokens})
    task.job = replace(task.job, resources=Resources(gpus=own_gpus))
    with pytest.raises(StopIteration, match=expected):
        sizing.run(SizingConfig(num_ranks=2), task)
    assert size_choice.uses_gpu_here(SizingConfig(num_ranks=2)) == (visible == "0,1")


@pytest.mark.not_quick
def test_chosen_model_size_grows_with_data_and_machine_speed(tmp_path: Path, speed: dict[str, float]) -> None:
    little = shards(tmp_path / "little", 2, num_documents=3000)
    much = [url for url in little for _ in range(40)]
    speed["flops"] = 1e12
    small, large = chosen(tmp_path / "a", little), chosen(tmp_path / "b", much)
    speed["flops"] = 2e9
    slow = chosen(tmp_path / "c", much)
    widths = [found["config"]["model"]["hidden_size"] for found in (small, large, slow)]
    assert widths[1] > max(widths[0], widths[2])
    for found in (small, large, slow):
        facts = found["chosen"]
        assert facts["times that the text is read"] <= 30
        assert facts["minutes that the training should take"] <= 10
    assert slow["chosen"]["minutes that the training should take"] > 8
    decays = [found["config"]["optimizer"]["rules"][0]["weight_decay_factor"] for found in (small, slow)]
    assert decays == [1, 0], "text that is read often must not be learned by heart"


@pytest.mark.not_quick
@pytest.mark.usefixtures("speed")
@pytest.mark.parametrize("budget", [{"flops": 1e10}, {"minutes": 1}])
def test_sizing_factors_scale_batch_size_and_learning_rate_at_constant_budget(tmp_path, budget):
    tokens = shards(tmp_path, 1, num_documents=3000)
    plain = chosen(tmp_path / "a", tokens, **budget)["chosen"]
    other = chosen(tmp_path / "b", tokens, batch_size_factor=2, learning_rate_factor=3, **budget)["chosen"]
    assert other["tokens a step"] == pytest.approx(2 * plain["tokens a step"], abs=plain["sequence length"])
    assert other["steps"] == pytest.approx(plain["steps"] / 2, rel=0.15)
    assert other["learning rate"] == pytest.approx(3 * plain["learning rate"], rel=0.01)


@pytest.mark.not_quick
@pytest.mark.usefixtures("speed")
def test_run_that_began_with_a_chosen_l2_penalty_keeps_it(tmp_path: Path) -> None:
    optimizer = {"weight_decay": 0.3, "last_weight_decay": 0.2}
    (tmp_path / "size.json").write_text(json.dumps({"config": {"optimizer": optimizer}, "rules": {}}))
    task = task_for(str(tmp_path), {"size": [str(tmp_path / "size.json")]})
    config = TrainerConfig(optimizer=OptimizerConfig(kind="torch.optim.SGD"))
    assert sized(config, task).optimizer.withholds_decay
    extra = {"config": {"optimizer": optimizer}, "counters": {}}
    state = State(step=1, consumed_tokens=1, model={}, extra=extra)
    tensor_files.write_index(step_folder(task.progress_url, 1), state, [])
    assert sized(config, task).optimizer == replace(config.optimizer, **optimizer)


def test_sizing_keeps_an_explicit_model_preset(tmp_path: Path) -> None:
    found = chosen(tmp_path / "a", shards(tmp_path, 1, num_documents=3000), preset="test")
    assert found["config"]["model"]["hidden_size"] == 32


@pytest.mark.not_quick
def test_training_takes_unset_options_from_the_sizing_result(tmp_path: Path) -> None:
    tokens = shards(tmp_path, 1, num_documents=2000)
    found = chosen(tmp_path / "size", tokens, minutes=0.02, preset="test")  # measured on this machine
    inputs = {"tokens": tokens, "heldout": tokens, "size": [str(tmp_path / "size" / "size.json")]}
    task = task_for(str(tmp_path / "train"), inputs)
    config = TrainerConfig(num_steps=12, log_every_steps=1, device="cpu")
    whole = sized(config, task)
    assert (whole.num_steps, whole.log_every_steps) == (12, 1)
    assert whole.model is not None
    assert whole.model.hidden_size == 32
    assert whole.batch_size == found["config"]["batch_size"]
    assert whole.schedule.peak_learning_rate == found["config"]["schedule"]["peak_learning_rate"]
    assert sized(TrainerConfig(preset="nano"), task).model is None
    run(config, task)
    assert "checkpoint/index.json" in {item["name"] for item in task.outputs}


def test_sizing_refuses_too_little_training_or_heldout_text(tmp_path: Path) -> None:
    tokens = shards(tmp_path, 1, num_documents=100)
    with pytest.raises(
        InputError, match=r"too little text[\s\S]*at least 5,000 tokens[\s\S]*got: [\d,]+ tokens"
    ):
        chosen(tmp_path / "a", tokens)
    nothing = write_tokens(tmp_path / "none.tokens", seed=0, num_documents=0)
    task = task_for(str(tmp_path / "b"), {"tokens": tokens, "heldout": [nothing]})
    with pytest.raises(InputError, match=r"no text is held out[\s\S]*heldout_share"):
        sizing.run(SizingConfig(min_tokens=100), task)


@pytest.mark.not_quick
@pytest.mark.usefixtures("speed")
@pytest.mark.parametrize(
    ("budget", "words"),
    [
        ({"flops": 1e3}, r"too small for any model.*--set jobs.train.config.flops=\d"),
        ({"minutes": 1e-4}, r"too small for any model.*config.minutes="),
        ({"minutes": 600}, r"text is too short for the budget: it is read 30 times.*config.minutes="),
    ],
)
def test_sizing_warns_about_an_unsuitable_budget(
    tmp_path: Path, budget: dict[str, float], words: str
) -> None:
    task = task_for(str(tmp_path), {"tokens": shards(tmp_path, 1, num_documents=1000)})
    sizing.run(SizingConfig(device="cpu", **budget), task)
    [[warning]] = task.report.figures[-1]["rows"]
    assert re.search(words, warning)


@pytest.mark.not_quick
def test_gpu_hour_budget_gives_training_whose_estimated_cost_matches_it(tmp_path: Path) -> None:
    tokens = shards(tmp_path, 1, num_documents=1000, vocab_size=32_768)
    found = chosen(tmp_path / "a", tokens, gpu_hours=2000, num_ranks=16, max_epochs=1e9)
    config = build(TrainerConfig, found["config"], "size")
    request = EstimateRequest(num_tasks=16, gpus=1, memory_bytes=0, hardware=load_hardware("h100"))
    values = estimate_training(config, request).values
    assert values["asked"]["fits"]
    assert 1700 < values["run"]["rank_hours"] < 2000  # a plan counts on savings that a budget does not
    assert 10 < values["run"]["tokens"] / values["model"]["num_parameters"] < 30
    assert family_of(config.model) == "qwen3"


def test_chosen_vocab_size_grows_with_the_budget(tmp_path: Path) -> None:
    sizes = []
    for number, budget in enumerate(({"minutes": 1, "num_threads": 1}, {"gpu_hours": 1})):
        task = task_for(str(tmp_path / str(number)), {})
        sizing.run_vocabulary(SizingConfig(device="cpu", **budget), task)
        sizes.append(json.loads(Path(task.job_url, task.outputs[0]["path"]).read_text())["vocab_size"])
    assert sizes == [8192, 32_768]


@pytest.mark.not_quick
def test_explicit_trainer_options_override_sizing_result_individually(tmp_path: Path) -> None:
    tokens = shards(tmp_path, 1, num_documents=3000)
    found = chosen(tmp_path / "a", tokens, flops=1e10)["config"]
    task = task_for(str(tmp_path / "b"), {"size": [str(tmp_path / "a" / "size.json")]}, world_size=2)
    whole = sized(TrainerConfig(schedule=ScheduleConfig(warmup_steps=1), batch_size=6), task)
    assert plain(whole.schedule) == found["schedule"] | {"warmup_steps": 1}
    assert (whole.optimizer.kind, whole.microbatch_size) == ("muon", 1)
    assert whole.bigram_init_steps
    other = sized(TrainerConfig(preset="pico"), task)
    assert (other.bigram_init_steps, other.optimizer.rules) == (0, TrainerConfig().optimizer.rules)


def test_sizing_config_refuses_zero_minutes_and_multiple_budgets() -> None:
    with pytest.raises(ConfigError, match="minutes"):
        SizingConfig(minutes=0)
    with pytest.raises(ConfigError, match="several budgets"):
        SizingConfig(minutes=5, gpu_hours=1)
