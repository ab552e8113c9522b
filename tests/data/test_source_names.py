"""The sources of a mixture are those that the user listed."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.errors import JobError

RECIPE = """\
name: sources
inputs: {sources: null}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {documents: sources}}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: sources}
    config: {vocab_size: 260}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: sources, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0, by_source: true}
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("recipe.yaml").write_text(RECIPE)
    for name in ("far/code/a", "own/books/a", "own/code/a", "flat/de-1", "flat/de-2", "flat/fr.v2"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(f"{name}.jsonl").write_text(json.dumps({"id": name, "text": f"the text of {name} " * 9}) + "\n")


def sources(listed, run="run"):
    tokenmill.run("recipe.yaml", run, [f"inputs.sources={listed}"], executor="local", quiet=True)
    return sorted(path.name for path in Path(run).glob("jobs/tokens-*/data/train/*"))


def test_each_listed_input_path_becomes_a_uniquely_named_mixture_source():
    assert sources("own", "web") == ["books", "code"]
    listed = "[own/books/, web, far/code, own/code/*.jsonl, flat/de-*, flat/fr.v2.jsonl]"
    assert sources(listed) == ["books", "de", "far-code", "fr.v2", "own-code", "web"]


def test_run_and_list_of_job_outputs_have_the_sources_that_their_documents_record():
    sources("own", "web")
    assert sources("web") == ["books", "code"]
    overrides = [
        "inputs.sources=own",
        "inputs.more=flat",
        "jobs.tokens.inputs.documents=[read.documents, more]",
    ]
    Path("recipe.yaml").write_text(RECIPE.replace("{sources: null}", "{sources: null, more: null}"))
    tokenmill.run("recipe.yaml", "list", overrides, executor="local", quiet=True)
    folders = sorted(path.name for path in Path("list").glob("jobs/tokens-*/data/train/*"))
    assert folders == ["books", "code", "de-1", "de-2", "fr.v2"]


def test_overlapping_mixture_source_paths_are_rejected():
    with pytest.raises(JobError, match="in two of the listed sources"):
        sources("[own, own/code]")


@pytest.mark.parametrize(("other", "name"), [("news", "news"), ("far/code", "code")])
def test_repaired_token_shard_keeps_its_source_name_after_the_input_folder_is_renamed(other, name):
    sources("own", "web")
    sources("flat", "news")
    assert sources(f"[web, {other}]") == [name, "web"]
    for old, new in (("web", "archive"), ("archive", "older")):
        Path(old).rename(new)
        next(Path("run").glob("jobs/tokens-*/data/train/web/*")).unlink()
        for words in (["verify", "run", "--repair"], ["resume", "run"]):
            assert CliRunner().invoke(app, words).exit_code == 0
        assert {path.parent.name for path in Path("run").glob("jobs/tokens-*/data/train/*/*")} == {
            name,
            "web",
        }
