"""An input that changes during a deduplication gives its old result, its new result, or an error."""

import importlib
import json
import os
import pkgutil
import random
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.data import dedup
from tokenmill.run_folder.jobs.ports import role_of
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick


def job(entry, config=None, sharding=None, **inputs):
    if "documents" in inputs and sharding is None:
        sharding = {"over": "documents", "target_bytes": 3000, "split_files": False}  # a shard for each file
    values = {"entry": f"{dedup.__name__}.{entry}", "inputs": inputs, "config": config or {}}
    return values | ({"sharding": sharding} if sharding else {})


def signed(entry):
    return {
        "first": job(entry, documents="rows"),
        "buckets": job("buckets.run_buckets", sharding={"mode": "count"}, signatures="first.signatures"),
        "clusters": job(
            "clusters.run_clusters",
            sharding={"mode": "whole"},
            pairs="buckets.pairs",
            signatures="first.signatures",
        ),
        "last": job("drop.run_filter", documents="rows", clusters="clusters.clusters"),
    }


def repeated(module, entry, port, first_config=None, last_config=None):
    return {
        "first": job(f"{module}.{entry}", first_config, documents="rows"),
        "repeats": job(f"{module}.run_repeats", sharding={"mode": "count"}, **{port: f"first.{port}"}),
        "last": job(f"{module}.run_filter", last_config, documents="rows", repeats="repeats.repeats"),
    }


BLOOM = {"bloom": {"unit": "document", "expected_items": 1000, "false_positive_rate": 1e-9}}
METHODS = {
    "exact": signed("exact.run_hashes"),
    "minhash": signed("minhash.run_signatures"),
    "lines": repeated("lines", "run_hashes", "hashes"),
    "sentences": repeated("sentences", "run_spans", "spans", {}, {"min_words": 0, "min_sentences": 0}),
    "substrings": repeated(
        "substrings",
        "run_suffixes",
        "suffixes",
        {"unit": "bytes", "min_length": 30},
        {"unit": "bytes", "min_words": 0},
    ),
    "bloom": {
        "first": job("bloom.run_fill", BLOOM, documents="rows"),
        "last": job(
            "bloom.run_filter", BLOOM | {"filters": "filters"}, documents="rows", filters="first.filters"
        ),
    },
    "sparse_bloom": {
        "first": job("bloom.run_fill", BLOOM | {"sparse": True}, documents="rows"),
        "bits": job("bloom.merge.run_merge", BLOOM, {"mode": "count"}, filters="first.filters"),
        "last": job(
            "bloom.run_filter",
            BLOOM | {"filters": "filters", "answers": "answers"},
            documents="rows",
            filters="first.filters",
            answers="bits.answers",
        ),
    },
}


def write_rows(name, numbers):
    """Write a file whose size depends only on the number of texts. Equal numbers give equal texts."""
    lines = []
    for number in numbers:
        generator = random.Random(number)
        words = ["".join(generator.choices("abcdefghijklmnop", k=6)) for _ in range(30)]
        sentences = [" ".join(words[start : start + 10]).capitalize() + "." for start in (0, 10, 20)]
        lines.append(json.dumps({"text": " ".join(sentences)}) + "\n")
    Path("rows", name).write_text("".join(lines))


CHANGES = {
    "added": lambda: write_rows("a.jsonl", range(100, 112)),
    "replaced": lambda: write_rows("c.jsonl", [*range(200, 208), *range(4)]),
    "deleted": lambda: Path("rows/b.jsonl").unlink(),
}


def start(method):
    Path("recipe.yaml").write_text(
        json.dumps({"name": "d", "inputs": {"rows": "rows"}, "jobs": METHODS[method]})
    )
    Path("rows").mkdir()
    write_rows("b.jsonl", [*range(8), *range(4)])
    write_rows("c.jsonl", range(6, 18))
    for path in Path("rows").iterdir():  # a later write gets another time even on a coarse clock
        os.utime(path, (1e9, 1e9))


def read_result(command):
    """Return the texts that a command writes, or None if it fails."""
    Path("out.jsonl").unlink(missing_ok=True)
    done = CliRunner().invoke(app, f"{command} --executor local --output out.jsonl".split())
    if done.exit_code:
        assert isinstance(done.exception, SystemExit), done.exception
        assert "changed" in done.output or "no such" in done.output, done.output
        assert not Path("out.jsonl").exists()
        return None
    return [json.loads(line)["text"] for line in Path("out.jsonl").read_text().splitlines()]


def call_after_commit(monkeypatch, num_commits, action):
    """Call ``action`` once, when the first job has committed ``num_commits`` of its two shards."""
    commit = JobFolder.commit
    actions = [action]

    def commit_and_act(folder, record):
        is_first = commit(folder, record)
        if folder.job.name == "first" and len(folder.done()) == num_commits and actions:
            assert folder.num_shards() == 2
            actions.pop()()
        return is_first

    monkeypatch.setattr(JobFolder, "commit", commit_and_act)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def size(request, monkeypatch):
    if request.param == "large":
        monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_FILES", 0)
    return request.param


def test_the_cases_cover_every_job_that_removes_duplicates():
    names = [module.name for module in pkgutil.walk_packages(dedup.__path__, f"{dedup.__name__}.")]
    entries = (
        getattr(importlib.import_module(name), "run_filter", None) for name in names if "kernels" not in name
    )
    removers = {entry.__module__ for entry in entries if entry and role_of(entry).name == "dedup_filter"}
    assert removers == {jobs["last"]["entry"].rpartition(".")[0] for jobs in METHODS.values()}


@pytest.mark.parametrize("size", ["small", "large"], indirect=True)
@pytest.mark.parametrize("moment", ["shards", "jobs", "commands"])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow_except(
    "exact-added-jobs-large",
    "lines-replaced-shards-small",
    "bloom-deleted-commands-large",
    "lines-replaced-jobs-large",
)
def test_changed_input_gives_the_old_result_the_new_result_or_an_error(
    method, change, moment, size, monkeypatch
):
    start(method)
    old = read_result("run recipe.yaml --run-dir old")
    assert len(old) == 18
    command = "run recipe.yaml --run-dir run"
    if moment == "commands":
        shutil.copytree("old", "run", symlinks=True)
        CHANGES[change]()
        results = []
    else:
        call_after_commit(monkeypatch, 1 if moment == "shards" else 2, CHANGES[change])
        results = [read_result(command)]
    new = read_result("run recipe.yaml --run-dir new")
    assert new not in (old, None)

    # Only the user's word that a large input was merely touched can mix the two inputs.
    results.append(read_result("resume run"))
    if (change, size) != ("replaced", "large") or moment == "commands":
        assert read_result("resume run --keep-old-inputs") in (old, None)
    assert all(result in (old, new, None) for result in results)
    if (change, size) == ("added", "large"):
        assert results[-1] == old

    # A repeated command never presents the old result as the new one, and both flags take effect.
    assert read_result(command) in (new, None)
    assert read_result("resume run --use-new-inputs") == new
    assert read_result(command) == new
    if moment == "commands":
        assert read_result("resume run --keep-old-inputs") == old
        assert read_result(f"{command} --use-new-inputs") == new


@pytest.mark.parametrize("size", ["small", "large"], indirect=True)
@pytest.mark.parametrize("num_commits", [1, 2])
@pytest.mark.slow_except("1-small", "2-large")
def test_touched_input_costs_no_finished_work_and_needs_a_flag_only_if_large(num_commits, size, monkeypatch):
    start("lines")
    expected = read_result("run recipe.yaml --run-dir untouched")
    call_after_commit(monkeypatch, num_commits, lambda: [path.touch() for path in Path("rows").iterdir()])
    result = read_result("run recipe.yaml --run-dir run")
    commits = list(folders_of("run")["first"].commits())
    if size == "large":
        assert result is None
        assert read_result("resume run") is None
        result = read_result("resume run --keep-old-inputs")
    assert result == read_result("resume run") == expected
    assert list(folders_of("run")["first"].commits())[: len(commits)] == commits != []


def test_row_positions_of_another_run_are_not_applied_to_changed_files():
    start("lines")
    read_result("run recipe.yaml --run-dir first")
    last = METHODS["lines"]["last"] | {"inputs": {"documents": "rows", "repeats": "repeats"}}
    inputs = {"rows": "rows", "repeats": "first:repeats.repeats"}
    Path("last.yaml").write_text(json.dumps({"name": "last", "inputs": inputs, "jobs": {"last": last}}))
    assert read_result("run last.yaml --run-dir same") == read_result("resume first")
    CHANGES["added"]()
    assert read_result("run last.yaml --run-dir grown") is None
