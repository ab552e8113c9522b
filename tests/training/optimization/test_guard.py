"""The guard skips a bad step, rolls back or ends the run. It is tested alone and within training."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from training_programs import changed
from training_runs import Inputs, metrics, one, steps

from tokenmill.errors import ConfigError, TrainingError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.training.loader import Loader
from tokenmill.training.optimization.clipping import gradient_norm
from tokenmill.training.optimization.guard import Guard, GuardConfig

NAN, INF = float("nan"), float("inf")


def judge(subject: Guard, step: int, loss: float, norm: float = 1.0) -> str:
    return subject.judge(step=step, loss=loss, norm=norm, ranks=[3] if loss != loss else [])


def test_steps_with_non_finite_loss_or_gradient_are_skipped_up_to_a_limit() -> None:
    subject = Guard(GuardConfig(max_skipped_steps=2))
    reported = [judge(subject, 1, 1.0), judge(subject, 2, NAN), judge(subject, 3, 1.0, INF)]
    assert reported == ["take", "skip", "skip"]
    assert [judge(subject, 4, 1.0), judge(subject, 5, NAN), judge(subject, 6, INF)] == [
        "take",
        "skip",
        "skip",
    ]
    assert subject.num_skipped == 4
    with pytest.raises(
        TrainingError, match=r"the loss is not finite\n  where: step 7, rank 3\n(.|\n)*3 such"
    ):
        judge(subject, 7, NAN)


@pytest.mark.parametrize(
    ("losses", "message"),
    [
        ([NAN, 1.0] * 6, "6 such steps in a run of 12"),
        ([1.0, NAN, NAN], "2 such steps at the end"),
    ],
)
def test_run_fails_if_many_steps_or_its_last_steps_are_not_finite(losses: list[float], message: str) -> None:
    def run(config: GuardConfig) -> None:
        subject = Guard(config)
        subject.num_steps = len(losses)
        for step, loss in enumerate(losses, 1):
            judge(subject, step, loss)

    run(GuardConfig(max_skipped_steps=6))
    with pytest.raises(TrainingError, match=message):
        run(GuardConfig())


def test_a_steady_negative_loss_is_no_spike() -> None:
    subject = Guard(GuardConfig(spike_factor=1.5, spike_window_steps=3))
    verdicts = [judge(subject, step, loss) for step, loss in enumerate([-2.0] * 4 + [-1.1, -0.9], 1)]
    assert verdicts == ["take"] * 5 + ["roll_back"]


def test_non_finite_gradient_error_is_attributed_to_all_ranks() -> None:
    with pytest.raises(TrainingError, match=r"the gradient is not finite\n  where: step 1, all ranks"):
        judge(Guard(GuardConfig(max_skipped_steps=0)), 1, 1.0, NAN)


def test_loss_far_above_median_of_full_window_triggers_rollback_up_to_a_limit() -> None:
    subject = Guard(GuardConfig(spike_factor=2.0, spike_window_steps=4, max_roll_backs=1))
    assert [judge(subject, step, 9.0 if step == 2 else 1.0) for step in range(1, 5)] == ["take"] * 4
    assert judge(subject, 5, 2.0) == "take"
    assert judge(subject, 6, 2.1) == "take", "the median of 9, 1, 1, 2 is 1.5"
    assert judge(subject, 7, 3.9) == "roll_back"
    assert judge(subject, 8, 1.0) == "take"
    with pytest.raises(TrainingError, match=r"keeps spiking\n  where: step 9(.|\n)*after 1 rollbacks"):
        judge(subject, 9, 10.0)


def test_loss_spike_detection_is_off_without_spike_factor() -> None:
    subject = Guard(GuardConfig(spike_window_steps=1))
    assert [judge(subject, step, 10.0**step) for step in range(1, 9)] == ["take"] * 8
    assert subject.counters()["losses"] == []


def test_loss_guard_restored_from_counters_makes_the_same_decisions() -> None:
    config = GuardConfig(max_skipped_steps=2, spike_factor=2.0, spike_window_steps=3)
    first, second = Guard(config), Guard(config)
    for step, loss in enumerate((1.0, 1.1, 1.2, NAN, NAN), 1):
        judge(first, step, loss)
    second.restore(first.counters())
    assert second.counters() == first.counters()
    assert judge(second, 6, 5.0) == "roll_back"
    second.restore(first.counters())
    with pytest.raises(TrainingError):
        judge(second, 6, NAN)


@pytest.mark.parametrize(
    ("name", "value"),
    [("max_skipped_steps", -1), ("spike_factor", 1.0), ("spike_window_steps", 0), ("max_roll_backs", -1)],
)
def test_guard_config_refuses_out_of_range_values(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=rf"where: {name}"):
        GuardConfig(**{name: value})


def spoil(monkeypatch: pytest.MonkeyPatch, spoilt: dict[int, float]) -> None:
    """Make the norm of some calls another."""
    calls = iter(range(1, 1000))

    def norm(*arguments: Any) -> float:
        found = gradient_norm(*arguments)
        return spoilt.get(next(calls), found)

    monkeypatch.setattr("tokenmill.training.optimization.update.gradient_norm", norm)


@pytest.mark.not_quick
def test_training_skips_update_for_nan_step_and_continues(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spoil(monkeypatch, {3: NAN})
    outcome = one(tmp_path, inputs)
    assert "step 3 skipped: loss or gradient is not finite" in caplog.text
    records = metrics(outcome, tmp_path)
    assert [record["gradient_norm"] is None for record in records] == [
        False,
        False,
        True,
        False,
        False,
        False,
    ]
    counters = tensor_files.open_folder(str(tmp_path / "progress/step-000006")).state.extra["counters"]
    assert counters["num_updates"] == 5
    assert counters["guard"]["num_skipped"] == 1


@pytest.mark.not_quick
def test_training_fails_after_too_many_consecutive_non_finite_steps(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spoil(monkeypatch, dict.fromkeys(range(3, 99), INF))
    with pytest.raises(TrainingError, match=r"the gradient is not finite\n  where: step 5"):
        one(tmp_path, inputs, changed(guard=GuardConfig(max_skipped_steps=2)))
    assert steps(tmp_path) == [2, 4]
    logged = map(json.loads, (tmp_path / "progress/diverged.jsonl").read_text().splitlines())
    assert [record["step"] for record in logged] == [1, 2, 3, 4]


@pytest.mark.not_quick
@pytest.mark.parametrize(("spike", "back"), [(5, 4), (1, 0)])
def test_loss_spike_rolls_back_to_checkpoint_and_skips_the_offending_data(
    tmp_path: Path,
    inputs: Inputs,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    spike: int,
    back: int,
) -> None:
    judged: list[int] = []
    asked: list[int] = []
    judge_step, batch = Guard.judge, Loader.batch

    # Fake one loss spike, and record which steps are judged and which samples are loaded.
    def judging(self: Guard, **values: Any) -> Any:
        judged.append(values["step"])
        return "roll_back" if judged == list(range(1, spike + 1)) else judge_step(self, **values)

    def batching(self: Loader, indices: Sequence[int]) -> Any:
        asked.extend(indices)
        return batch(self, indices)

    monkeypatch.setattr(Guard, "judge", judging)
    monkeypatch.setattr(Loader, "batch", batching)

    # Training rolls back if it has a checkpoint, and otherwise skips the step.
    outcome = one(tmp_path, inputs, changed(guard=GuardConfig(spike_factor=2)))
    assert f"step {spike}: loss" in caplog.text
    assert ("back to step 4" if back else "skipped, as there is no checkpoint yet") in caplog.text
    assert judged == ([1, 2, 3, 4, 5, 5, 6] if back else [1, 2, 3, 4, 5, 6])
    assert asked == list(range(8 * len(judged))), "every step takes new samples"

    # The metrics have each step once, and the checkpoint counts the skipped samples.
    records = metrics(outcome, tmp_path)
    assert [record["step"] for record in records] == [1, 2, 3, 4, 5, 6]
    counters = tensor_files.open_folder(str(tmp_path / "progress/step-000006")).state.extra["counters"]
    assert counters["skipped_samples"] == (8 if back else 0)
    assert counters["num_updates"] == len(judged) - 1


def test_guard_skips_outlier_steps_but_accepts_a_lasting_change() -> None:
    config = GuardConfig(outlier_deviations=6, spike_window_steps=64)
    subject = Guard(config)
    assert judge(subject, 1, 1.0) == judge(subject, 2, 9.0) == "take", "there is nothing to compare yet"
    assert {judge(subject, step, 1 + step % 2 / 10, 1 + step % 3 / 10) for step in range(3, 70)} == {"take"}
    assert [judge(subject, 70, 1.0, 5.0), judge(subject, 71, 0.1, 0.1)] == ["skip", "take"]
    resumed = Guard(config)
    resumed.restore(json.loads(json.dumps(subject.counters())))
    for each in (subject, resumed):
        assert [judge(each, step, 5.0) for step in range(72, 76)] == ["skip", "skip", "take", "take"]
        assert each.num_skipped == 3


def test_loss_spike_at_last_step_without_checkpoint_is_skipped(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Guard, "judge", lambda _, **values: "roll_back" if values["step"] == 2 else "take")
    outcome = one(tmp_path, inputs, changed(num_steps=2, guard=GuardConfig(spike_factor=2)))
    assert any(item["name"].startswith("checkpoint/") for item in outcome.outputs)
    assert [record["step"] for record in metrics(outcome, tmp_path)] == [1, 2]
    counters = tensor_files.open_folder(str(tmp_path / "progress/step-000002")).state.extra["counters"]
    assert counters["num_updates"] == 1
