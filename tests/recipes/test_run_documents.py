"""A run's folder as an input, and the warning of documents from before their cleaning."""

import json

import pytest

import tokenmill
from tokenmill import recipes
from tokenmill.errors import InputError
from tokenmill.inference.unfinished_runs import refuse_data_run
from tokenmill.recipes.run_documents import resolve_run_folder
from tokenmill.run_folder.graph import lay_out, write_run

RECIPE = """\
name: small
inputs: {documents: null}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: documents}}
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: read.documents}
    config: {blocks: [{kind: pii, email_replacements: [EMAIL]}], writer: {port: kept}}
"""
NO_MODEL = "jobs.extract.config.blocks=[{kind: url, list_path: 'input:lists'}]"
"""Without it, loading ``web`` downloads the model of languages."""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cleaned")
    (folder / "in.jsonl").write_text(json.dumps({"id": "a", "text": "Ask clerk@valley.test"}) + "\n")
    (folder / "small.yaml").write_text(RECIPE)
    tokenmill.run(
        folder / "small.yaml", folder / "run", [f"inputs.documents={folder}/in.jsonl"], executor="local"
    )
    return str(folder / "run")


def record(name, folder, *overrides):
    """Record a run of a shipped recipe in which no job has begun."""
    recipe = recipes.load_recipe(name, overrides, need_inputs=False)
    write_run(recipe, str(folder), lay_out(recipe, str(folder)))
    return str(folder)


@pytest.mark.parametrize("suffix", ["", "/", "#first=1"])
def test_a_folder_gives_the_cleaned_documents(run, suffix):
    assert [each.text for each in tokenmill.read_documents(run + suffix)] == ["Ask EMAIL"]


def test_folder_and_port_give_the_same_recipe_and_no_warning(run, caplog):
    by_folder = recipes.load_recipe("rehydrate", [f"inputs.documents={run}"])
    assert by_folder == recipes.load_recipe("rehydrate", [f"inputs.documents={run}:clean.kept"])
    assert not caplog.messages


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "job"),
    [
        ("web", "decontaminate"),
        ("fineweb-2", "upsample"),
        ("dclm", "select"),
        ("yi", "documents"),
        ("quality-classifier", "chosen"),
        ("learned-quality", "score"),
        ("rephrase", "clean"),
    ],
)
def test_the_last_documents_of_a_recipe_are_refused_until_complete(name, job, tmp_path):
    folder = record(name, tmp_path)
    assert resolve_run_folder(folder, "") == f"{folder}:{job}.documents"
    with pytest.raises(InputError, match=f"the job '{job}' is not complete"):
        recipes.load_recipe("rehydrate", [f"inputs.documents={folder}"])


@pytest.mark.not_quick
@pytest.mark.parametrize(("name", "is_offered"), [("dedup", True), ("dolma-c4", False)])
def test_a_file_is_offered_only_for_one_set_of_documents(name, is_offered, tmp_path):
    with pytest.raises(InputError) as caught:
        refuse_data_run(record(name, tmp_path), "")
    assert ("--output" in caught.value.fix) == is_offered


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("incremental-dump", "first_documents.documents, second_documents.documents"),
        ("dolma-c4", "several sets"),
        ("tokens", "no job that writes documents"),
    ],
)
def test_nothing_is_guessed(name, message, tmp_path):
    with pytest.raises(InputError, match=message):
        resolve_run_folder(record(name, tmp_path), "")


def test_an_input_that_is_no_documents_is_still_refused(run):
    with pytest.raises(InputError, match="the folder of a run mixes"):
        recipes.load_recipe("web", [NO_MODEL, f"inputs.crawl={run}", f"inputs.url_lists={run}"])


@pytest.mark.parametrize(
    "early",
    [":read.documents", ":read.documents#first=1", "/latest/read/documents", "/jobs/read-*/data/documents/*"],
)
def test_every_spelling_of_an_early_port_is_warned_of(run, early, caplog):
    recipes.load_recipe("rehydrate", [f"inputs.documents={run}{early}"])
    [warning] = caplog.messages
    assert "read.documents is from before PII removal (job clean)" in warning
    assert warning.endswith(f"{run}:clean.kept")


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("port", "has_items", "steps"),
    [
        ("dedup.documents", True, "PII removal (job clean) and decontamination (job decontaminate),"),
        ("dedup.documents", False, "PII removal (job clean),"),
        ("clean.documents", True, "decontamination"),
        ("decontaminate.rejected", True, "decontamination"),
        ("clean.documents", False, ""),
        ("decontaminate.documents", True, ""),
    ],
)
def test_tokenizing_an_early_port_of_the_same_recipe_is_warned_of(run, port, has_items, steps, caplog):
    items = [f"inputs.evaluation_sets={run}/../in.jsonl"] if has_items else []
    recipes.load_recipe(
        "web", [NO_MODEL, f"inputs.crawl={run}", f"jobs.tokens.inputs.documents={port}", *items]
    )
    assert [f"before {steps}" in text for text in caplog.messages] == ([True] if steps else [])


def test_a_run_whose_last_job_dropped_everything_has_no_documents(run, tmp_path):
    folder = run.removesuffix("/run")
    given = [f"inputs.documents={folder}/in.jsonl", "jobs.clean.config.blocks=[{kind: gopher_quality}]"]
    tokenmill.run(f"{folder}/small.yaml", tmp_path, given, executor="local")
    assert resolve_run_folder(str(tmp_path), "test") == f"{tmp_path}:clean.kept"
