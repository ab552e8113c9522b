"""``tokenmill samples`` against the batches that the model of a real run was given."""

import json
import math
import random
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tokenizers
from tools.lib.runs import job_spec, write_yaml
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import document_at, open_shards
from tokenmill.training.learner import Learner
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.samples.removed import find_affected

NUM_DOCUMENTS = 90
MODEL = {"vocab_size": NUM_DOCUMENTS + 1, "hidden_size": 16, "num_layers": 1, "num_heads": 2}
MODEL |= {"num_kv_heads": 1, "head_dim": 8, "intermediate_size": 16}
TRAINER = {"model": MODEL, "seq_len": 16, "batch_size": "0:2 96:4", "microbatch_size": 2, "num_steps": 8}
TRAINER |= {
    "checkpoint_every_steps": 2,
    "keep_checkpoints": 9,
    "schedule": {"warmup_steps": 1},
    "device": "cpu",
}
GUARD = "guard={spike_factor: 3, spike_window_steps: 2, max_roll_backs: 2}"


def call(*words, code=0):
    result = CliRunner().invoke(cli.app, list(map(str, words)))
    assert result.exit_code == code, result.output
    return result.output if code or words[0] == "run" else result.stdout


class Training:
    """A run on documents that each repeat a word of their own, so that an id names its document."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.run_dir = folder / "run"
        self.passes = []
        self.spikes = []  # inputs of the batches whose loss is raised
        self.spike_passes = set()
        self.spike_factor = 10
        self._write_inputs()
        inputs = {"documents": "documents", "tokenizer": "tokenizer"}
        merge = {"target_tokens": 400, "chunk_tokens": 60}
        self.jobs = {
            "tokens": job_spec(
                "tokenmill.data.tokenize.run", inputs, {"heldout_share": 0.1, "by_source": True}
            ),
            "merge": job_spec("tokenmill.tokens.merge.run", {"tokens": "tokens.train"}, merge),
            "train": {"entry": "tokenmill.training.trainer.run", "layout": "gang", "config": TRAINER},
        }
        self.jobs["train"] |= {"inputs": {"tokens": "merge.tokens"}, "resources": {"tasks": 1}}
        self._listen(monkeypatch)

    def _write_inputs(self):
        words = {"<|endoftext|>": 0} | {f"w{number}": number for number in range(1, NUM_DOCUMENTS + 1)}
        tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "w1"))
        tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
        tokenizer.add_special_tokens(["<|endoftext|>"])
        tokenizer.save(str(self.folder / "tokenizer.json"))
        (self.folder / "documents").mkdir()
        for number in range(1, NUM_DOCUMENTS + 1):
            text = f"w{number} " * random.Random(number).randint(1, 24)
            with (self.folder / f"documents/{number % 3}.jsonl").open("a") as file:
                row = {"id": str(number), "url": f"https://example.org/\x1b[2J{number}", "text": text}
                print(json.dumps(row), file=file)

    def _listen(self, monkeypatch):
        learn = Learner.learn
        backward = ParallelModel.backward

        def learning(learner, step, **options):
            self.step = step
            return learn(learner, step, **options)

        def passing(model, batches, num_valid, **options):
            total = backward(model, batches, num_valid, **options)
            rows = [row for batch in batches for row in batch.inputs.tolist()]
            self.passes.append({"step": self.step, "rows": rows, "loss": float(total) / num_valid})
            if len(self.passes) in self.spike_passes:
                self.spikes.append(rows)
            return total * self.spike_factor if rows in self.spikes else total

        monkeypatch.setattr(Learner, "learn", learning)
        monkeypatch.setattr(ParallelModel, "backward", passing)

    def run(self, *settings, options=(), code=0):
        inputs = {
            "documents": str(self.folder / "documents"),
            "tokenizer": str(self.folder / "tokenizer.json"),
            "weights": [],
        }
        recipe = write_yaml(
            self.folder / "recipe.yaml", {"name": "test", "inputs": inputs, "jobs": self.jobs}
        )
        sets = [word for each in settings for word in ("--set", f"jobs.train.config.{each}")]
        return call(
            "run", recipe, "--run-dir", self.run_dir, "--executor", "local", *sets, *options, code=code
        )

    def show(self, *words):
        return json.loads(call("samples", self.run_dir, *words, "--json"))

    def job(self, name):
        return Path(folders_of(str(self.run_dir))[name].url)

    def check(self, *words, has_names=True):
        """Compare every step with the last pass that had its number."""
        last = {each["step"]: each for each in self.passes}
        shown = self.show(",".join(map(str, last)), *words)
        assert len(shown["steps"]) == len(last)
        for step in shown["steps"]:
            compare(step, last[step["step"]], has_names=has_names)
        return shown

    def make_earlier(self):
        """Remove what earlier releases did not write."""
        for path in self.run_dir.glob("jobs/*/starts.json"):
            path.unlink()
            shutil.rmtree(path.parent / "curves")


def compare(step, fed, *, has_names=True):
    for sample, row in zip(sorted(step["samples"], key=lambda each: each["index"]), fed["rows"], strict=True):
        ids = []
        for document in sample["documents"]:
            own = [int(word[1:]) if word[0] == "w" else 0 for word in document["text"].split()]
            assert len(own) == document["num_tokens"]
            number = own[0] or int(document["id"] or 0)
            names = [str(number), f"{number % 3}.jsonl", f"https://example.org/\x1b[2J{number}"]
            assert [document[key] for key in ("id", "source", "url")] == (names if has_names else [""] * 3)
            assert set(own) <= {0, number}
            ids += own
        assert (ids + ids[-1:] * len(row))[: len(row)] == row


@pytest.fixture
def training(tmp_path, monkeypatch):
    return Training(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("packing", "masks", "in_blocks"),
    [("cut", True, False), ("best_fit", False, False), ("best_fit", True, True), ("chunks", True, False)],
)
def test_samples_command_shows_the_documents_and_losses_seen_in_training(
    training, monkeypatch, packing, masks, in_blocks
):
    if in_blocks:
        monkeypatch.setattr("tokenmill.tokens.block_packing._MAX_WHOLE_PIECES", 0)
    training.jobs["train"]["inputs"]["other"] = "tokens.heldout"
    training.run(f"packing={packing}", f"mask_documents={masks}", "mixture={tokens: 1, other: '0:0 100:1'}")
    shutil.rmtree(training.job("tokens") / "data/train")
    shutil.rmtree(training.folder / "documents")
    training.run_dir = training.run_dir.rename(training.folder / "moved")
    shown = training.check("--loss")
    assert [step["checkpoint_step"] for step in shown["steps"]] == [2, 2, 2, 2, 4, 4, 6, 6]
    assert "No earlier checkpoint" in shown["notes"][0]
    for step in shown["steps"][2::2]:
        assert step["loss"] == pytest.approx(training.passes[step["step"] - 1]["loss"], rel=1e-5)
        losses = [sample["loss"] for sample in step["samples"]]
        assert losses == sorted(losses, reverse=True)
    page = training.show(7, "--loss", "--offset", 1, "--limit", 2)
    assert page["steps"][0]["samples"] == shown["steps"][6]["samples"][1:3]
    assert page["notes"] == ["2 of 4 samples of a step are not shown."]


def test_samples_command_accounts_for_rollbacks_even_in_runs_of_earlier_releases(training):
    training.spike_passes = {4, 8}
    training.run(GUARD)
    assert [each["step"] for each in training.passes] == [1, 2, 3, 4, 3, 4, 5, 6, 5, 6, 7, 8]
    for _ in range(2):
        notes = training.check()["notes"]
        for note, fed in zip(notes, training.passes[3:8:4], strict=True):
            option = re.search(r"--first-sample \d+", note)[0].split()
            compare(training.show(fed["step"], *option)["steps"][0], fed)
        training.make_earlier()
        for step in (2, 4, 6):
            shutil.rmtree(training.job("train") / f"progress/step-{step:06d}", ignore_errors=True)
    shutil.rmtree(training.run_dir / "events")
    assert "may be the samples of another step" in training.show(5)["notes"][0]


@pytest.mark.parametrize("factor", [10, math.nan])
def test_commands_suggested_by_divergence_error_show_and_skip_the_bad_batches(training, factor):
    # Make steps 5 to 7 spike, so that the run fails.
    training.spike_passes = {5, 6, 7}
    training.spike_factor = factor
    settings = (GUARD, "guard.max_skipped_steps=2", "checkpoint_every_steps=4")
    output = " ".join(training.run(*settings, code=1).split())

    # The `samples` command in the error shows the batch of the failing step.
    show = shlex.split(re.search(r"`tokenmill (samples .*?)`", output)[1])
    compare(json.loads(call(*show, "--json"))["steps"][0], training.passes[6])
    compare(training.show(show[2])["steps"][0], training.passes[6])

    # The `--set` in the error continues from the checkpoint of step 4, without those steps.
    del training.passes[4:]
    training.spike_passes = set()
    skip = re.search(r"`(--set .*?)`", output)[1].split()
    assert "continues from the checkpoint of step 4" in " ".join(
        training.run(*settings, options=skip).split()
    )
    assert [each["step"] for each in training.passes] == [1, 2, 3, 4, 8]
    training.check()
    assert "Step 6 is skipped" in training.show(6)["notes"][-1]


def test_adding_skip_steps_later_gives_same_weights_as_skipping_from_the_start(training):
    training.run()
    whole = [each["rows"] for each in training.passes]
    training.run("skip_steps=4-5,8")
    assert [each["rows"] for each in training.passes[8:]] == [whole[2], whole[5], whole[6]]
    assert training.check("--loss")["steps"][2]["checkpoint_step"] == 2
    curves = CurveReader(folders_of(str(training.run_dir))["train"]).poll()
    assert curves.column("step")[np.isfinite(curves.column("loss") + curves.column("time"))].tolist() == [
        1,
        2,
        3,
        6,
        7,
    ]
    weights = "progress/step-000008/shard-00000.safetensors"
    continued = (training.job("train") / weights).read_bytes()
    training.run_dir = training.folder / "anew"
    training.run("skip_steps=[4, 5, 8]")
    assert (training.job("train") / weights).read_bytes() == continued


def test_samples_command_traces_steps_of_a_branch_back_to_its_parent_job(training):
    training.spike_passes = {3}
    config = TRAINER | {"start": "state", "num_steps": 11, "batch_size": 6, "seq_len": 12, "seed": 5}
    inputs = {"tokens": "tokens.train", "checkpoint": "train.checkpoint"}
    training.jobs["branch"] = training.jobs["train"] | {"config": config, "inputs": inputs}
    training.run(GUARD)
    assert "--job train" in call("samples", training.run_dir, 1, code=1)
    for _ in range(2):
        step = training.check("--job", "branch", "--loss")["steps"][8]
        assert step["loss"] == pytest.approx(training.passes[9]["loss"], rel=1e-5)
        training.make_earlier()
    shutil.rmtree(training.job("train"))
    assert "a step after 8" in call("samples", training.run_dir, 8, code=1)


@pytest.mark.not_quick
def test_training_stages_with_different_mixtures_repeat_no_sample(training):
    # Chain three training stages with different mixtures.
    sources = {"tokens": "merge.tokens", "other": "tokens.heldout"}
    training.jobs["tokens"]["config"]["heldout_share"] = 0.5
    first = training.jobs["train"]
    first["config"] = TRAINER | {"batch_size": 2, "num_steps": 4}
    guard = {"spike_factor": 3, "spike_window_steps": 2}
    stages = [("second", "train", 10, {"other": 1}), ("third", "second", 14, {"tokens": 1, "other": 3})]
    for name, parent, num_steps, mixture in stages:
        config = {"start": "state", "num_steps": num_steps, "mixture": mixture, "guard": guard}
        inputs = {key: sources[key] for key in mixture} | {"checkpoint": f"{parent}.checkpoint"}
        training.jobs[name] = first | {"config": first["config"] | config, "inputs": inputs}

    # Run them with one loss spike, then extend the last stage. No sample is read twice.
    training.spike_passes = {9}
    training.run()
    training.jobs["third"]["config"]["num_steps"] = 17
    training.run()
    assert [each["step"] for each in training.passes] == [*range(1, 10), *range(9, 18)]
    rows = [tuple(row) for each in training.passes for row in each["rows"]]
    assert len(set(rows)) == len(rows)

    # Even without checkpoints, `samples` finds the documents, and a document leads back to its step.
    for path in training.run_dir.glob("jobs/*/progress/step-*"):
        shutil.rmtree(path)
    shown = training.check("--job", "third")
    document = shown["steps"][-1]["samples"][0]["documents"][0]
    number = document_at(open_shards([document["shard"]])[0], document["first_token"])
    affected = find_affected(folders_of(str(training.run_dir))["third"], {document["shard"]: {number}})
    assert affected.steps.endswith("17")


def test_samples_command_and_removal_tracing_work_with_block_shuffling(training):
    training.run("shuffle_len=48")
    document = training.check()["steps"][-1]["samples"][0]["documents"][0]
    number = document_at(open_shards([document["shard"]])[0], document["first_token"])
    affected = find_affected(folders_of(str(training.run_dir))["train"], {document["shard"]: {number}})
    assert affected.steps.endswith("8")


def test_document_provenance_survives_merging_token_shards_twice(training):
    options = {"target_tokens": 300, "chunk_tokens": 40, "seed": 3}
    training.jobs["again"] = job_spec("tokenmill.tokens.merge.run", {"tokens": "merge.tokens"}, options)
    training.jobs["train"]["inputs"] = {"tokens": "again.tokens"}
    training.run()
    for job in ("tokens", "merge"):
        shutil.rmtree(training.job(job) / "data")
    training.check()


def test_samples_command_and_its_skip_option_work_with_on_the_fly_tokenization(training):
    inputs = {"documents": "documents", "tokenizer": "tokenizer"}
    train = {"entry": "tokenmill.training.on_the_fly.run", "inputs": inputs | {"tokens": "index.train"}}
    training.jobs = {
        "index": job_spec("tokenmill.data.text_index.run_index", inputs),
        "train": training.jobs["train"] | train | {"config": {"trainer": TRAINER}},
    }
    training.run()
    training.run(options=shlex.split(training.check()["steps"][6]["skip_option"]))
    assert [each["step"] for each in training.passes[8:]] == [8]


def test_samples_command_follows_fitted_mixture_weights(training):
    (weights := training.folder / "weights.json").write_text('{"weights": {"0": 1, "1": 2, "2": 0}}')
    training.jobs["train"]["inputs"] = {"tokens": "tokens.train", "weights": "weights"}
    training.run(options=["--set", f"inputs.weights={weights}"])
    assert {each["input"] for each in training.check()["steps"][7]["samples"]} == {"tokens/0", "tokens/1"}


def test_samples_command_shows_text_of_external_token_files(training):
    ids = [each for number in range(1, 40) for each in [number] * (number % 9 + 1) + [0]]
    np.save(training.folder / "ids.npy", np.array(ids, np.uint16))
    training.jobs = {"train": training.jobs["train"] | {"inputs": {"tokens": "documents"}}}
    files = f"[{training.folder}/ids.npy, {training.folder}/tokenizer.json]"
    training.run(options=["--set", f"inputs.documents={files}"])
    training.check(has_names=False)


@pytest.mark.slow
def test_samples_command_works_for_a_run_on_s3(training, s3_base):
    training.run_dir = s3_base
    training.run("num_steps=3")
    assert training.check("--loss")["steps"][2]["loss"] == pytest.approx(training.passes[2]["loss"], rel=1e-5)


def test_samples_command_is_read_only_avoids_torch_and_explains_bad_arguments(training):
    training.run("num_steps=2")
    files = {path: path.lstat().st_mtime_ns for path in training.run_dir.rglob("*")}
    words = [sys.executable, "-X", "importtime", "-m", "tokenmill.cli", "samples", training.run_dir, "2"]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    assert "https://example.org/[2J" in done.stdout
    assert not re.search(r"\| +torch$", done.stderr, re.MULTILINE)
    assert "with the checkpoint of step 2" in call("samples", training.run_dir, 2, "--loss")
    assert files == {path: path.lstat().st_mtime_ns for path in training.run_dir.rglob("*")}
    for arguments, message in {
        "0": "from 1 on",
        "2-1": "FIRST-LAST",
        "1-99999999999": "1 to 2",
        "1-2 --first-sample 0": "one batch",
        "1 --job merge": "not a pretraining job",
    }.items():
        assert message in call("samples", training.run_dir, *arguments.split(), code=1)
    assert "FIRST-LAST" in training.run("skip_steps=x", code=1)
    assert "no such step" in training.run("skip_steps=9999", options=["--dry-run"], code=1)
    moved = (training.folder / "tokenizer.json").rename(training.folder / "moved.json")
    assert "--tokenizer FILE" in training.show(1)["notes"][0]
    shutil.rmtree(training.job("train") / "progress")
    assert "no checkpoint" in training.check("--tokenizer", moved, "--loss")["notes"][0]
