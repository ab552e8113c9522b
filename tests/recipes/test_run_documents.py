"""A run folder as a documents input, and the refusal to tokenize or publish documents not yet cleaned."""

import json
import re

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
def test_reading_a_run_folder_returns_its_cleaned_documents(run, suffix):
    assert [each.text for each in tokenmill.read_documents(run + suffix)] == ["Ask EMAIL"]


def test_run_folder_input_equals_naming_its_final_output_and_logs_no_warning(run, caplog):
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
def test_run_folder_input_is_refused_until_its_last_documents_job_completes(name, job, tmp_path):
    folder = record(name, tmp_path)
    assert resolve_run_folder(folder, "") == f"{folder}:{job}.documents"
    with pytest.raises(InputError, match=f"the job '{job}' is not complete"):
        recipes.load_recipe("rehydrate", [f"inputs.documents={folder}"])


@pytest.mark.not_quick
@pytest.mark.parametrize(("name", "is_offered"), [("dedup", True), ("dolma-c4", False)])
def test_error_suggests_output_flag_only_for_run_with_one_document_set(name, is_offered, tmp_path):
    with pytest.raises(InputError) as caught:
        refuse_data_run(record(name, tmp_path), "")
    assert ("--output" in caught.value.fix) == is_offered


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("incremental-dump", "first_documents.documents, second_documents.documents"),
        ("dolma-c4", "several final outputs"),
        ("tokens", "no job that writes documents"),
    ],
)
def test_run_folder_with_several_or_no_document_sets_is_refused(name, message, tmp_path):
    with pytest.raises(InputError, match=message):
        resolve_run_folder(record(name, tmp_path), "")


def test_run_folder_is_refused_for_input_that_does_not_take_documents(run):
    with pytest.raises(InputError, match="a whole run folder cannot be an input"):
        recipes.load_recipe("web", [NO_MODEL, f"inputs.crawl={run}", f"inputs.url_lists={run}"])


@pytest.mark.parametrize(
    "early",
    [":read.documents", ":read.documents#first=1", "/latest/read/documents", "/jobs/read-*/data/documents/*"],
)
def test_tokenizing_run_output_from_before_pii_removal_is_refused(run, early):
    with pytest.raises(
        InputError, match=r"read.documents, which is from before PII removal \(job clean\)"
    ) as caught:
        recipes.load_recipe("tokens", [f"inputs.documents={run}{early}"])
    assert f"use {run}:clean.kept" in caught.value.fix


def test_publishing_uncleaned_documents_is_refused_unless_the_suggested_option_accepts_it(run, tmp_path):
    overrides = [f"inputs.documents={run}:read.documents", f"jobs.publish.config.folder={tmp_path}/public"]
    with pytest.raises(InputError, match="before PII removal") as caught:
        recipes.load_recipe("publish", overrides)
    accepting = caught.value.fix.rpartition("--set ")[2]
    assert accepting == "jobs.publish.config.allow_uncleaned=true"
    recipes.load_recipe("publish", [*overrides, accepting])


def test_uncleaned_documents_may_be_tokenized_by_a_recipe_that_cleans_them_itself(run, tmp_path):
    inputs = "{documents: clean.kept, tokenizer: tokenizer.tokenizer}"
    tokens = f"{{entry: tokenmill.data.tokenize.run, inputs: {inputs}}}"
    tokenizer = "{entry: tokenmill.data.tokenize.run_train, inputs: {documents: clean.kept}}"
    (tmp_path / "own.yaml").write_text(f"{RECIPE}  tokenizer: {tokenizer}\n  tokens: {tokens}\n")
    recipes.load_recipe(str(tmp_path / "own.yaml"), [f"inputs.documents={run}:read.documents"])


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("port", "has_items", "steps"),
    [
        ("dedup.documents", True, "PII removal (job clean) and decontamination (job decontaminate)\n"),
        ("dedup.documents", False, "PII removal (job clean)\n"),
        ("clean.documents", True, "decontamination"),
        ("decontaminate.rejected", True, "decontamination"),
        ("clean.documents", False, ""),
        ("decontaminate.documents", True, ""),
    ],
)
def test_tokenizing_documents_from_before_cleaning_steps_is_refused(run, port, has_items, steps):
    items = [f"inputs.evaluation_sets={run}/../in.jsonl"] if has_items else []
    overrides = [NO_MODEL, f"inputs.crawl={run}", f"jobs.tokens.inputs.documents={port}", *items]
    if steps:
        with pytest.raises(InputError, match=re.escape(f"before {steps}")):
            recipes.load_recipe("web", overrides)
        overrides.append("jobs.tokens.config.allow_uncleaned=true")
    recipes.load_recipe("web", overrides)


def test_run_folder_resolves_to_last_job_even_if_it_dropped_all_documents(run, tmp_path):
    folder = run.removesuffix("/run")
    given = [f"inputs.documents={folder}/in.jsonl", "jobs.clean.config.blocks=[{kind: gopher_quality}]"]
    tokenmill.run(f"{folder}/small.yaml", tmp_path, given, executor="local")
    assert resolve_run_folder(str(tmp_path), "test") == f"{tmp_path}:clean.kept"
