"""Tests of ``plan --pilot``, which predicts a whole run from a sample of its input."""

import json
import os
import random
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import typer.testing
import yaml

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.operations.planning.pilot import Measurement, _fit_line, pilot_recipe
from tokenmill.operations.planning.prediction import _dedup_factor, predict
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.plan import sample as sample_files
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.reading import folders_of

PIPELINE = "tokenmill.data.pipeline.run"
JOBS = {
    "half": {
        "entry": PIPELINE,
        "inputs": {"source": "text"},
        "config": {"blocks": [{"kind": "regex", "pattern": "^odd"}]},
    },
    "tokenizer": {
        "entry": "tokenmill.data.tokenize.run_train",
        "inputs": {"documents": "half.documents"},
        "config": {"vocab_size": 300},
        "sharding": {"mode": "whole"},
    },
    "tokens": {
        "entry": "tokenmill.data.tokenize.run",
        "inputs": {"documents": "half.documents", "tokenizer": "tokenizer.tokenizer"},
    },
    "train": {"entry": "entries.gang", "layout": "gang", "inputs": {"tokens": "tokens.train"}},
}


def invoke(*words):
    return typer.testing.CliRunner().invoke(app, list(map(str, words)))


def options(folder, jobs=JOBS, num_documents=6000):
    rng = random.Random(0)
    with (folder / "text.jsonl").open("w") as file:
        for number in range(num_documents):
            text = " ".join([rng.choice(["odd", "even"]), *(str(rng.randrange(10**6)) for _ in range(30))])
            print(json.dumps({"id": str(number), "text": text}), file=file)
    (folder / "r.yaml").write_text(
        yaml.safe_dump(
            {"name": "r", "inputs": {"text": str(folder / "text.jsonl")}, "jobs": jobs}, sort_keys=False
        )
    )
    return [folder / "r.yaml", "--run-dir", folder / "run ü", "--executor", "local"]


@pytest.mark.not_quick
def test_pilot_predicts_documents_tokens_and_bytes_without_creating_the_run_folder(tmp_path, monkeypatch):
    # The pilot omits the training job and creates no run folder.
    words = options(tmp_path)
    result = invoke("plan", *words, "--pilot-share", 0.2, "--json")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert (found["left_out"], found["warnings"]) == (["train"], [])
    assert not (tmp_path / "run ü").exists()

    # Run the recipe. Its documents, tokens and bytes are within the predicted ranges.
    assert invoke("run", *words).exit_code == 0
    real = {name: folder.manifest() for name, folder in folders_of(str(tmp_path / "run ü")).items()}
    half, tokenizer, tokens = found["jobs"]
    counters = real["tokens"]["counters"]
    for one, value in [
        (half["documents"], counters["train_documents"] + counters.get("heldout_documents", 0)),
        (tokens["tokens"], counters["train_tokens"] + counters.get("heldout_tokens", 0)),
        *(
            (job["bytes"], sum(output["bytes"] for output in real[job["name"]]["outputs"]))
            for job in (half, tokens)
        ),
    ]:
        assert one["low"] <= value <= one["high"] < 1.5 * one["low"]

    # Releasing outputs is predicted to save about the size of the rejected documents.
    rejected = sum(
        output["bytes"] for output in real["half"]["outputs"] if output["name"].startswith("rejected/")
    )
    assert found["bytes"]["expected"] - found["peak_bytes_with_release"]["expected"] == pytest.approx(
        rejected, rel=0.2
    )
    assert tokenizer["bytes"]["expected"] == pytest.approx(real["tokenizer"]["outputs"][0]["bytes"], rel=0.05)

    # On a nearly full file system, the pilot warns about both bytes and inodes.
    full = SimpleNamespace(f_blocks=100, f_bavail=1, f_frsize=4096, f_files=100, f_favail=1)
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    result = invoke("plan", *words, "--pilot-share", 0.2)
    assert "Not in the pilot: train" in result.stdout
    assert "too little disk" in result.stderr
    assert "too few inodes" in result.stderr


@pytest.mark.not_quick
def test_pilot_with_an_empty_sample_fails_and_suggests_a_larger_share(tmp_path):
    result = invoke("plan", *options(tmp_path, {"half": JOBS["half"]}, 1), "--pilot-share", 0.05)
    assert result.exit_code != 0
    assert "--pilot-share 0.5" in result.stderr


def test_pilot_fails_for_a_recipe_with_no_input_to_sample(tmp_path):
    result = invoke(
        "plan", *options(tmp_path, {"train": JOBS["train"] | {"inputs": {"tokens": "text"}}}, 1), "--pilot"
    )
    assert result.exit_code != 0
    assert "nothing to sample" in result.stderr


@pytest.fixture
def terabyte(tmp_path):
    """Options of a recipe of one job over a terabyte of holes."""
    words = options(tmp_path, {"half": JOBS["half"] | {"config": {"blocks": [{"kind": "extract"}]}}}, 1)
    os.truncate(tmp_path / "text.jsonl", 10**12)
    return words


@pytest.mark.not_quick
def test_plan_without_a_pilot_estimates_core_hours_without_claiming_an_upper_bound(terabyte):
    result = invoke("plan", *terabyte)
    assert "need about 270 core-hours" in result.stdout
    assert "at most" not in result.stdout


def test_pilot_extrapolation_scales_per_byte_time_but_not_task_startup_time(terabyte, tmp_path):
    recipe, run = recipes.load_recipe(str(terabyte[0])), str(tmp_path / "run")
    assert pilot_recipe(recipe, run, 0.0, lambda _: False).jobs[0].sharding.sample == {"source": 0.00094}
    sample = Measurement(
        **dict.fromkeys(
            ("shard_seconds", "wait_seconds", "time_error", "yield_error", "documents", "tokens"), 0.0
        ),
        **{
            "input_bytes": 1e8,
            "num_shards": 16,
            "num_files": 32,
            "outputs": {},
            "stored": {"documents": 1e7},
        },
        **{"start_seconds": 3600, "seconds_per_byte": 3.6e-6, "is_warm": True},
    )
    found = predict(recipe, lay_out(recipe, run), {"half": sample}, LocalExecutor())
    assert found.core_hours == pytest.approx((1000 / 1.2 + 1, 1001, 1201))
    assert found.stored_bytes.expected == pytest.approx(1e11)
    assert found.files.expected == 2 * found.jobs["half"].size.num_shards
    headers = replace(sample, file_bytes={"documents": 1e7 / 16})
    found = predict(recipe, lay_out(recipe, run), {"half": headers}, LocalExecutor())
    assert found.stored_bytes.expected == pytest.approx(1e7 / 16 * found.jobs["half"].size.num_shards)
    # a single shard cannot tell the two apart, and the declared rate of 960 s a GB counts
    cold = predict(recipe, lay_out(recipe, run), {"half": replace(sample, is_warm=False)}, LocalExecutor())
    assert cold.core_hours.expected == pytest.approx(960 / 3.6, rel=0.001)


def test_pilot_line_fit_separates_fixed_time_per_shard_from_time_per_byte():
    assert _fit_line([(1.5 + 0.01 * size, size) for size in (10, 70, 10, 70)]) == pytest.approx(
        (1.5, 0.01, 0), abs=1e-9
    )
    assert _fit_line([(2.0, 100)] * 4) == (0, 0.02, 0)


@pytest.mark.parametrize(("share", "exponent"), [(0.05, 1.6), (0.01, 1.3)])
def test_pilot_extrapolates_duplicates_that_the_sample_does_not_contain(share, exponent):
    rng = np.random.default_rng(0)
    documents = rng.zipf(exponent, 200_000)
    counts = np.unique(documents[: int(share * len(documents))], return_counts=True)[1]
    sample = SimpleNamespace(
        input_bytes=counts.sum(), outputs={"documents": len(counts)}, documents=len(counts)
    )
    workload = Workload(outputs={"documents": 0.7}, drops_duplicates=True)
    kept = _dedup_factor(workload, sample, 1 / share, (counts > 1).sum()).times(len(counts) / share)
    distinct = len(np.unique(documents))
    assert kept.low < distinct < kept.high / 2
    assert kept.expected == pytest.approx(distinct, rel=0.2)


@pytest.mark.not_quick
@pytest.mark.parametrize("has_clusters", [True, False])
@pytest.mark.parametrize("share", [0.01, 0.05, 0.2])
@pytest.mark.parametrize(("suffix", "is_shuffled"), [("jsonl", True), ("jsonl.gz", True), ("jsonl", False)])
def test_pilot_dedup_range_contains_the_true_count_for_repeated_dumps(
    suffix, is_shuffled, share, has_clusters
):
    rng = np.random.default_rng(0)
    workload = Workload(outputs={"documents": 0.7, "rejected": 0.3}, drops_duplicates=True)
    for num_dumps in (1, 2, 3, 4, 5, 7, 10, 31, 96):
        dumps = [rng.permutation(20_000) if is_shuffled else np.arange(20_000) for _ in range(num_dumps)]
        files = [InputFile(url="", name=f"{index}.{suffix}", num_bytes=20_000) for index in range(num_dumps)]
        windows = [
            dumps[one.file_index][one.start : one.end] for part in sample_files(files, share) for one in part
        ]
        counts = np.unique(np.concatenate(windows), return_counts=True)[1]
        outputs = {"documents": len(counts), "rejected": counts.sum() - len(counts)}
        sample = SimpleNamespace(input_bytes=counts.sum(), outputs=outputs, documents=len(counts))
        scale = 20_000 * num_dumps / counts.sum()
        factor = _dedup_factor(workload, sample, scale, has_clusters * (counts > 1).sum(), len(windows))
        kept = factor.times(len(counts) * scale)
        assert round(kept.low) <= 20_000 <= round(kept.high), num_dumps
        assert share < 0.05 or kept.low > 20_000 / 5, num_dumps


@pytest.mark.not_quick
@pytest.mark.slow_except("4-0.05-True")
@pytest.mark.parametrize(("num_dumps", "share", "is_off"), [(4, 0.05, True), (1, 0.2, False)])
def test_pilot_warns_when_duplicates_may_make_its_estimate_far_too_high(num_dumps, share, is_off, tmp_path):
    shipped = yaml.safe_load(storage.read_text(recipes.find_recipe("chat-model")))["jobs"]
    jobs = {"clean": {"entry": PIPELINE, "inputs": {"source": "text"}}}
    jobs |= {name: shipped[name] for name in ("signatures", "buckets", "clusters", "dedup")}
    words = options(tmp_path, jobs, 0)
    rng = random.Random(0)
    texts = ["".join(rng.choices("abcdefgh  ", k=200)) for _ in range(1500)] * num_dumps
    rng.shuffle(texts)
    (tmp_path / "text.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    result = invoke("plan", *words, "--pilot-share", share, "--json")
    found = json.loads(result.stdout)
    assert (found["jobs"][-1]["documents"]["expected"] > 2 * 1500) == is_off
    assert len(found["warnings"]) == is_off
    assert ("how much the job dedup keeps" in result.stderr) == is_off
