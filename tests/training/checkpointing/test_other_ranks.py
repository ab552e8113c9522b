"""Training continues from its checkpoint after losing or regaining nodes, as its messages predict."""

import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from training_programs import MODEL, changed
from training_runs import Inputs, one, steps

from tokenmill import recipes
from tokenmill.api.changes import changed_jobs
from tokenmill.api.estimates import check_estimates, estimate_jobs, fit_recipe
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, StorageError
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.training.loader import Loader
from tokenmill.training.planning.refusal import describe_padding, layout_refusal
from tokenmill.training.planning.spec import build_spec


class Run:
    """A run folder. One process does the work of any number of ranks, which read the same samples."""

    def __init__(self, url: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch) -> None:
        self._url, self._inputs = str(url), inputs
        self._read: list[int] = []
        batch = Loader.batch
        monkeypatch.setattr(Loader, "batch", lambda own, some: self._read.extend(some) or batch(own, some))

    def train(self, tasks: int, *, stop_after: int = 0, **values: Any) -> tuple[str, list[int], list[int]]:
        """The message before the run, the samples that it reads, and its checkpoints."""
        config = changed(**{"num_steps": 8, "microbatch_size": 1, **values})
        job = Job(
            name="train",
            entry="tokenmill.training.trainer.run",
            config=plain(config),
            inputs={"tokens": "tokens"},
            layout="gang",
            resources=Resources(tasks=tasks),
        )
        recipe = Recipe(name="r", inputs={"tokens": tuple(self._inputs["tokens"])}, jobs=(job,))
        message, nodes = "\n".join(changed_jobs(recipe, self._url)), lay_out(recipe, self._url)
        write_run(recipe, self._url, nodes)
        folder = nodes["train"].folder
        folder.ensure_plan()
        self._read.clear()
        one(Path(folder.url), {"tokens": self._inputs["tokens"]}, config, stop_after=stop_after)
        return message, list(self._read), steps(Path(folder.url))


@pytest.fixture
def run(tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch) -> Run:
    return Run(tmp_path, inputs, monkeypatch)


def test_changed_rank_count_fails_instead_of_restarting_when_checkpoint_is_missing(
    run: Run, tmp_path: Path
) -> None:
    run.train(3, batch_size=3, stop_after=2)
    [index] = tmp_path.glob("jobs/*/progress/step-000002/index.json")
    away = index.rename(tmp_path / "away")
    with pytest.raises(StorageError, match="newest checkpoint of that run is missing"):
        run.train(2, batch_size=2)
    assert run.train(2, batch_size=2, seed=1, stop_after=1)[1] == [0, 1], "another training is not held up"
    away.rename(index)
    assert run.train(2, batch_size=2, stop_after=1)[1] == [6, 7]


def test_training_continues_at_next_sample_after_losing_and_regaining_ranks(run: Run) -> None:
    # Start on three ranks, then continue on two.
    assert run.train(3, batch_size=3, stop_after=2) == ("", list(range(6)), [2])
    message, read, saved = run.train(2, batch_size=2, stop_after=2)
    assert "(batch_size was 3, is 2, resources.tasks was 3, is 2): it continues from" in message
    assert "the checkpoint of step 2," in message
    assert (read, saved) == (list(range(6, 10)), [4])
    assert run.train(2, batch_size=2, stop_after=1) == ("", [10, 11], [4, 5])

    # Back on three ranks, training continues from the newest checkpoint of the two ranks.
    message, read, saved = run.train(3, batch_size=3, stop_after=1)
    assert "continues from the checkpoint of step 5," in message, "not from its own of step 2"
    assert (read, saved) == ([12, 13, 14], [2, 6])
    assert run.train(3, batch_size=3)[1] == list(range(15, 21))

    # Once training has finished, another batch size starts from the beginning.
    message, read, _ = run.train(3, batch_size=6, stop_after=1)
    assert "it starts over" in message, "the training is finished, though its folder of two ranks is not"
    assert read == list(range(6))


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("tasks", "values", "first_sample"),
    [
        (2, {}, 16),
        (4, {"microbatch_size": 2}, 16),
        (4, {"num_steps": 9}, 16),
        (4, {"batch_size": 4}, 0),
        (2, {"batch_size": 4, "seed": 1}, 0),
        (2, {"dtype": "float32"}, 0),
        (2, {"num_steps": 2}, 0),
    ],
)
def test_message_correctly_predicts_whether_changed_training_resumes_or_restarts(
    run: Run, tasks: int, values: dict[str, Any], first_sample: int
) -> None:
    run.train(4, stop_after=2)
    message, read, _ = run.train(tasks, stop_after=1, **values)
    assert read[0] == first_sample
    assert ("it continues from the checkpoint of step 2" if first_sample else "it starts over") in message


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("llama-8b", ["resources.tasks=63"], ["resources.tasks=62"]),
        ("llama-1.2b", ["resources.tasks=15", "config.batch_size=90"], ["config.microbatch_size=3"]),
        ("on-the-fly", ["config.trainer.batch_size=6"], ["config.trainer.microbatch_size=3"]),
    ],
)
def test_refused_rank_count_error_suggests_overrides_that_are_accepted(
    tmp_path: Path, name: str, settings: list[str], expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.training.planning.estimate.propose", lambda *_: [])  # seconds of search

    def refusals(options: list[str]) -> list[str]:
        """Those of ``plan`` and of ``run``."""
        recipe = recipes.load_recipe(name, options, need_inputs=False)
        recipe = replace(recipe, inputs=dict.fromkeys(recipe.inputs, (str(tmp_path / "none"),)))
        found = []
        for estimates in (estimate_jobs(recipe), fit_recipe(recipe, name, str(tmp_path))[1]):
            try:
                check_estimates(estimates)
            except ConfigError as error:
                found.append(error.fix)
        return found

    options = [f"jobs.train.{each}" for each in settings]
    of_plan, of_run = refusals(options)
    assert of_plan == of_run
    assert "continues from its checkpoint" in of_run
    words = shlex.split(re.split(" to the command", of_run)[0])[1:]
    assert words == [word for each in expected for word in ("--set", f"jobs.train.{each}")]
    assert refusals(options + words[1::2]) == []


def test_any_number_of_replicas_is_accepted_and_much_padding_gets_a_warning() -> None:
    spec = build_spec(changed(batch_size=512, microbatch_size=16), MODEL, is_gpu=True)
    assert layout_refusal(spec, 56) is None
    [warning] = describe_padding(spec, 56, "train")
    assert warning.startswith("43% of the work is padding (32 microbatches on 56 replicas)")
    assert warning.endswith("--set train.microbatch_size=2")
    assert describe_padding(replace(spec, microbatch_size=2), 56, "train") == ()
