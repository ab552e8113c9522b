"""``--filter`` adds a job with the user's function, which may be in a file or be a Python object."""

import json
import sys
from pathlib import Path

import pytest

import tokenmill
from tokenmill import recipes
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.translation import translate_flags
from tokenmill.recipes.flags.typed import read_keyword_flags

RECIPE = """
name: own
inputs: {documents: null}
jobs:
  read:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config: {blocks: BLOCKS}
"""
RULES = """
def judge(document):
    with open("banned.txt") as file:
        return file.read() not in document.text
"""
FILTER = "my_rules.py:judge"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("my_rules.py").write_text(RULES)
    Path("banned.txt").write_text("advert")
    Path("own.yaml").write_text(RECIPE.replace("BLOCKS", "[]"))
    rows = [{"text": text} for text in ("An advert.", "A banner.", "A story.")]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    yield
    sys.modules.pop("my_rules", None)
    sys.modules.pop("other_rules", None)


def load(recipe, *overrides, **flags):
    values = yaml_values.load_yaml(recipes.find_recipe(recipe))
    typed = translate_flags(values, read_keyword_flags({"filter": FILTER, **flags}), NodeFacts())
    loaded = recipes.load_recipe(recipe, [*typed, *overrides], need_inputs=False)
    return {job.name: job for job in loaded.jobs}


def run(overrides=None, **keywords):
    tokenmill.run("own.yaml", "run", overrides, data="rows.jsonl", quiet=True, **keywords)
    return [document.text for document in tokenmill.read_documents("run")]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("recipe", "source", "reader"),
    [
        ("documents", "clean.documents", "dedup"),
        ("web", "filter.documents", "signatures"),
        ("tokens", "documents", "tokens"),
        ("quality-classifier", "pages.documents", "chosen"),
    ],
)
def test_filter_job_follows_the_first_pipelines_of_the_corpus(recipe, source, reader):
    jobs = load(recipe)
    assert jobs["custom_filter"].inputs == {"documents": source}
    assert jobs[reader].inputs["documents"] == "custom_filter.documents"
    assert [name for name, job in jobs.items() if source in job.inputs.values()] == ["custom_filter"]


@pytest.mark.not_quick
def test_filter_job_gets_the_flags_for_reading_writing_and_resources():
    jobs = load("dedup", text_column="body", time="5")
    assert jobs["custom_filter"].config["reader"]["text_key"] == "body"
    assert jobs["signatures"].config["reader"]["text_key"] == "text"
    assert jobs["custom_filter"].resources.time_seconds == 300
    jobs = load("own.yaml", output_format="parquet")
    assert [job.config["writer"]["format"] for job in jobs.values()] == ["documents", "parquet"]


@pytest.mark.not_quick
def test_members_of_a_sweep_share_the_filter_job():
    assert "custom_filter" in load("dedup", "sweep.jobs.signatures.config.seed=[1, 2]")


@pytest.mark.not_quick
def test_filter_is_refused_where_documents_would_miss_it():
    with pytest.raises(ConfigError, match="takes no filter"):
        load("sft")
    with pytest.raises(ConfigError, match="would not see the documents of the input second"):
        load("incremental-dump", second="rows.jsonl")


@pytest.mark.parametrize("function", [FILTER, "my_rules.judge"])
def test_lambda_block_finds_its_file_beside_the_recipe(function, tmp_path, monkeypatch):
    Path("own.yaml").write_text(RECIPE.replace("BLOCKS", f"[{{kind: lambda, function: '{function}'}}]"))
    monkeypatch.chdir(tmp_path.parent)
    [job] = recipes.load_recipe(str(tmp_path / "own.yaml"), need_inputs=False).jobs
    [block] = job.config["blocks"]
    assert block == {"kind": "lambda", "function": "my_rules.judge", "folder": str(tmp_path)}


@pytest.mark.not_quick
def test_edit_of_a_filter_or_its_word_list_runs_the_filter_again():
    assert run(filter=FILTER) == ["A banner.", "A story."]
    Path("banned.txt").write_text("banner")
    assert run(filter=FILTER) == ["An advert.", "A story."]
    Path("my_rules.py").write_text(RULES.replace("not in", "in"))
    assert run(filter=FILTER) == ["A banner."]


@pytest.mark.slow
def test_edit_of_a_word_list_in_the_working_folder_runs_a_filter_of_another_folder_again():
    Path("code").mkdir()
    source = RULES.replace('"banned.txt"', "WORDS") + 'WORDS = "banned.txt"\n'
    Path("code/other_rules.py").write_text(source)
    assert run(filter="code/other_rules.py:judge") == ["A banner.", "A story."]
    Path("banned.txt").write_text("banner")
    assert run(filter="code/other_rules.py:judge") == ["An advert.", "A story."]


@pytest.mark.slow
def test_python_functions_run_in_other_processes_as_keyword_as_block_and_by_their_name_in_main(monkeypatch):
    def ban(word):
        return lambda document: word not in document.text

    monkeypatch.setattr(sys.modules["__main__"], "no_story", ban("story"), raising=False)
    blocks = {"jobs.read.config.blocks": [ban("advert"), {"kind": "lambda", "function": "__main__.no_story"}]}
    assert run(blocks, filter=ban("nothing")) == ["A banner."]
    assert run(filter=ban("banner")) == ["An advert.", "A story."]


@pytest.mark.not_quick
def test_run_with_earlier_must_repeat_or_decline_the_filter():
    tokenmill.run("dedup", "first", data="rows.jsonl", filter=FILTER, quiet=True, executor="local")
    Path("new.jsonl").write_text('{"text": "A new advert."}')
    with pytest.raises(ConfigError, match=r"does not repeat[^$]*--filter \S*my_rules\.py:judge"):
        tokenmill.plan("dedup", "second", data="new.jsonl", earlier="first", quiet=True)
    without = {"jobs.custom_filter.config.blocks": []}
    tokenmill.plan("dedup", "second", without, data="new.jsonl", earlier="first", quiet=True)


@pytest.mark.not_quick
def test_dedup_with_a_filter_keeps_rows_without_text_and_the_first_of_equal_rows():
    rows = [{"key": 1, "text": "A story."}, {"key": 2, "text": None}, {"key": 3}, {"key": 4}]
    rows += [{"key": key, "text": "A story."} for key in range(6, 26)]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, [*rows, {"key": 5, "text": "An advert."}])))
    tokenmill.run("dedup", "run", data="rows.jsonl", filter=FILTER, quiet=True, executor="local")
    assert [document.metadata["key"] for document in tokenmill.read_documents("run")] == [1, 2, 3, 4]
