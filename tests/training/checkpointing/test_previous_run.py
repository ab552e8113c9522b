"""Continuing another training run: a branch with another batch size, and a run that gets more steps."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from training_programs import CONFIG, changed
from training_runs import Inputs, metrics, one, steps, two

from tokenmill.backends.local import LocalExecutor
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import index_digest
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.training.loader import Loader

TRUNK_SAMPLES = 4 * 8


@pytest.fixture(scope="module")
def branched(inputs: Inputs, tmp_path_factory: pytest.TempPathFactory) -> Inputs:
    """Inputs of a branch from a run of four steps of eight sequences."""
    folder = tmp_path_factory.mktemp("trunk")
    one(folder, inputs, changed(num_steps=4))
    found = sorted((folder / "progress/step-000004").iterdir())
    return inputs | {"checkpoint": [str(path) for path in found]}


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Global indices of the samples that are read, in order."""
    found: list[int] = []
    batch = Loader.batch

    def noted(self: Loader, indices: range) -> Any:
        found.extend(indices)
        return batch(self, indices)

    monkeypatch.setattr(Loader, "batch", noted)
    return found


@pytest.mark.slow_except("4-2-sizes0", "0:8 600:16-4-sizes3")
@pytest.mark.parametrize(
    ("batch_size", "microbatch_size", "sizes"),
    [
        (4, 2, [4, 4, 4, 4]),
        (8, 8, [8, 8, 8, 8]),
        (32, 2, [32, 32, 32, 32]),
        ("0:8 600:16", 4, [8, 16, 16, 16]),  # 512 tokens are consumed before
        ("0:8 100:2 768:4", 2, [2, 2, 2, 2]),
    ],
)
def test_training_branch_continues_with_next_unread_sample_for_any_batch_size(
    tmp_path: Path, branched: Inputs, read: list[int], batch_size: Any, microbatch_size: int, sizes: list[int]
) -> None:
    config = changed(start="state", num_steps=8, batch_size=batch_size, microbatch_size=microbatch_size)
    whole = one(tmp_path / "whole", branched, config)
    assert read == list(range(TRUNK_SAMPLES, TRUNK_SAMPLES + sum(sizes)))
    consumed = [(TRUNK_SAMPLES + sum(sizes[: count + 1])) * CONFIG.seq_len for count in range(4)]
    assert [record["consumed_tokens"] for record in metrics(whole, tmp_path / "whole")] == consumed

    read.clear()
    assert one(tmp_path / "halves", branched, config, stop_after=2).stopped
    one(tmp_path / "halves", branched, config)
    assert read == list(range(TRUNK_SAMPLES, TRUNK_SAMPLES + sum(sizes)))
    opened = [
        tensor_files.open_folder(str(tmp_path / name / "progress/step-000008"))
        for name in ("whole", "halves")
    ]
    assert opened[0].state == opened[1].state
    assert opened[0].state.consumed_tokens == consumed[-1]
    assert all(torch.equal(opened[1].read(name), opened[0].read(name)) for name in opened[0].names)


def test_training_branch_gives_same_losses_on_two_ranks_as_on_one(tmp_path: Path, branched: Inputs) -> None:
    config = changed(start="state", num_steps=6, batch_size=16)
    single, pair = one(tmp_path / "one", branched, config), two(tmp_path / "two", branched, config)[0]
    for got, want in zip(metrics(pair, tmp_path / "two"), metrics(single, tmp_path / "one"), strict=True):
        assert got["loss"] == pytest.approx(want["loss"], rel=1e-12)
        assert got["consumed_tokens"] == want["consumed_tokens"]


def test_training_branch_does_not_repeat_learning_rate_warmup(tmp_path: Path, branched: Inputs) -> None:
    schedule = {"shape": "constant", "peak_learning_rate": 1e-2, "warmup_steps": 2}
    config = changed(start="state", num_steps=6, batch_size=64, schedule=type(CONFIG.schedule)(**schedule))
    records = metrics(one(tmp_path, branched, config), tmp_path)
    assert [record["learning_rate"] for record in records] == [1e-2, 1e-2]


@pytest.mark.parametrize("num_steps", [3, 4])
def test_training_branch_with_no_remaining_steps_is_refused(
    tmp_path: Path, branched: Inputs, num_steps: int
) -> None:
    with pytest.raises(ConfigError, match=rf"no steps are left(.|\n)*more than 4(.|\n)*={4 + num_steps}"):
        one(tmp_path, branched, changed(start="state", num_steps=num_steps))


def test_training_branch_saved_by_earlier_release_keeps_its_old_sample_numbering(
    tmp_path: Path, branched: Inputs, read: list[int]
) -> None:
    config = changed(start="state", num_steps=8, batch_size=4)
    one(tmp_path, branched, config, stop_after=2)
    index = tmp_path / "progress/step-000006/index.json"
    value = json.loads(index.read_bytes())
    del value["extra"]["counters"]["begun_after"]  # it counted from nothing, in batches of its own
    value["consumed_tokens"] = 6 * 4 * CONFIG.seq_len
    del value["sha256"]
    index.write_text(json.dumps(value | {"sha256": index_digest(value)}))
    read.clear()
    one(tmp_path, branched, config)
    assert read == list(range(6 * 4, 8 * 4))


@pytest.mark.slow_except("alike")
@pytest.mark.not_quick
@pytest.mark.parametrize("resumed", ["alike", "on two ranks", "from an earlier release"])
def test_training_stage_with_new_mixture_keeps_data_positions_when_resumed(
    tmp_path, branched, monkeypatch, resumed
):
    inputs = branched | {"other": branched["tokens"]}
    config = changed(start="state", num_steps=8, mixture={"tokens": 1, "other": 1})
    with monkeypatch.context() as patch:
        if resumed == "from an earlier release":
            patch.setattr("tokenmill.training.training_data.find_offsets", lambda *_: {})
        whole = one(tmp_path / "whole", inputs, config)
        assert one(tmp_path / "halves", inputs, config, stop_after=2).stopped
    if resumed == "on two ranks":
        halves = two(tmp_path / "halves", inputs, config)[0]
    else:
        halves = one(tmp_path / "halves", inputs, config)
    for got, want in zip(
        metrics(halves, tmp_path / "halves"), metrics(whole, tmp_path / "whole"), strict=True
    ):
        assert got["loss"] == pytest.approx(want["loss"], rel=1e-12)


class Runs:
    """Trainings in one run folder, as ``tokenmill run`` starts them."""

    def __init__(self, url: Path, inputs: Inputs) -> None:
        self._url, self._inputs = url, {name: tuple(paths) for name, paths in inputs.items()}

    def train(self, *, tasks: int = 1, **values: Any) -> Path:
        """Run the recipe; gives the job's folder."""
        before = set((self._url / "jobs").glob("*"))
        job = Job(
            name="train",
            entry="tokenmill.training.trainer.run",
            config=plain(changed(**values)),
            inputs={"tokens": "tokens", "heldout": "heldout"},
            layout="gang",
            resources=Resources(tasks=tasks),
        )
        run_recipe(Recipe(name="r", inputs=self._inputs, jobs=(job,)), str(self._url), LocalExecutor())
        [folder] = set((self._url / "jobs").glob("*")) - before
        return folder


def steps_of(folder: Path) -> list[int]:
    [file] = (folder / "data/metrics").iterdir()
    return [json.loads(line)["step"] for line in file.read_text().splitlines()]


def log_of(folder: Path) -> str:
    return "".join(path.read_text() for path in (folder / "logs").iterdir())


def test_raising_num_steps_continues_finished_training_from_its_last_checkpoint(
    tmp_path: Path, inputs: Inputs, read: list[int]
) -> None:
    runs = Runs(tmp_path, inputs)
    schedule = type(CONFIG.schedule)(shape="constant", warmup_steps=2)
    first = runs.train(num_steps=4, schedule=schedule)
    second = runs.train(num_steps=7, schedule=schedule, log_every_steps=2)
    assert read == list(range(7 * 8))
    assert steps(second) == [6, 7]
    assert steps_of(second) == [1, 2, 3, 4, 6, 7], "the curve is that of the whole training"
    assert "num_steps has grown from 4 to 7" in log_of(second)
    assert str(first / "progress/step-000004") in log_of(second)
    one(tmp_path / "straight", inputs, changed(num_steps=7, schedule=schedule))
    opened, straight = (
        tensor_files.open_folder(str(folder / "progress/step-000007"))
        for folder in (second, tmp_path / "straight")
    )
    assert all(torch.equal(opened.read(name), straight.read(name)) for name in straight.names)


@pytest.mark.slow_except("values0-num_steps is only 2")
@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"num_steps": 2}, "num_steps is only 2"),
        ({"num_steps": 6, "seed": 1}, "config.seed is 0 there, 1 here"),
    ],
)
def test_training_logs_why_it_starts_from_scratch_despite_earlier_run(
    tmp_path: Path, inputs: Inputs, values: dict[str, Any], reason: str
) -> None:
    runs = Runs(tmp_path, inputs)
    first = runs.train(num_steps=4)
    assert "starting from scratch" not in log_of(first)
    second = runs.train(**values)
    assert steps_of(second)[0] == 1
    assert f"starting from scratch: an earlier run has done 4 steps, but {reason}. To" in log_of(second)
    assert f"add --resume-from-checkpoint {first}/progress/step-000004" in log_of(second)


def test_training_with_different_inputs_does_not_continue_earlier_run(tmp_path: Path, inputs: Inputs) -> None:
    Runs(tmp_path, inputs).train(num_steps=2)
    second = Runs(tmp_path, inputs | {"tokens": inputs["tokens"][:1]}).train(num_steps=3)
    assert steps_of(second) == [1, 2, 3]
    assert "its inputs differ" in log_of(second)
