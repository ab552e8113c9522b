"""The keys ``extends`` and ``when`` of a job, and the optional steps of ``documents`` that use them."""

import pytest

from tokenmill import recipes
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.translation import translate_flags
from tokenmill.recipes.flags.typed import TypedFlag

DEFAULT_JOBS = ["clean", "clusters", "dedup_ngrams", "dedup_matches", "dedup"]
ALL_STEPS = {
    "where": "score >= 3",
    "remove-pii": "true",
    "evaluation-sets": "exam.jsonl",
    "vocab-size": "8192",
}


def load_documents(flags, *overrides):
    """Return the jobs of ``documents`` by their names."""
    values = yaml_values.load_yaml(recipes.find_recipe("documents"))
    typed = [TypedFlag(name, (value,)) for name, value in flags.items()]
    translated = translate_flags(values, typed, NodeFacts())
    recipe = recipes.load_recipe("documents", [*translated, *overrides], need_inputs=False)
    return {job.name: job for job in recipe.jobs}


def load_text(jobs, *overrides):
    values = yaml_values.parse_yaml(f"name: own\ninputs: {{rows: null, exam: []}}\njobs:\n{jobs}", "own.yaml")
    recipe = recipes.recipe_of_values(values, overrides, need_inputs=False)
    return {job.name: job for job in recipe.jobs}


@pytest.mark.parametrize(
    ("flags", "added"),
    [
        ({}, set()),
        ({"time": "10:00", "ntasks": "2", "text-column": "body", "output-format": "parquet"}, set()),
        ({"where": "score >= 3"}, {"where"}),
        ({"remove-pii": "true"}, {"pii"}),
        ({"remove-pii": "false"}, set()),
        ({"evaluation-sets": "exam.jsonl"}, {"items", "decontaminate_counts", "decontaminate"}),
        ({"vocab-size": "500"}, {"tokenizer", "tokens"}),
        ({"tokenizer": "tokenizer.json"}, {"tokenizer", "tokens"}),
    ],
)
def test_each_flag_of_documents_recipe_adds_only_its_optional_jobs(flags, added):
    assert set(load_documents(flags)) == {*DEFAULT_JOBS, *added}


@pytest.mark.parametrize(
    ("flags", "overrides", "is_early"),
    [
        ({"where": "score >= 3"}, [], True),
        ({"where": "score >= 3", "remove-pii": "true", "language": "de"}, [], True),
        ({"where": "score >= 3 and text != 'a'"}, [], False),
        ({"where": "language_score > 0.9"}, [], False),
        ({"where": "body != 'a'", "text-column": "body"}, [], False),
        ({"where": "score >= 3"}, ["jobs.clean.config.blocks=[{kind: pii}]"], False),
    ],
)
def test_condition_reaches_cleaning_job_only_if_cleaning_keeps_its_columns(flags, overrides, is_early):
    config = load_documents(flags, *overrides)["clean"].config
    assert config.get("prefilter") == (flags["where"] if is_early else None)


def test_short_key_job_dot_when_turns_on_an_optional_job():
    overrides = recipes.full_overrides("documents", ["pii.when=true"])
    assert overrides == ["jobs.pii.when=true"]
    assert "pii" in load_documents({}, *overrides)


def test_each_job_reads_documents_from_last_enabled_job_before_it():
    def list_sources(flags):
        jobs = load_documents(flags)
        return {name: job.inputs["documents"] for name, job in jobs.items() if "documents" in job.inputs}

    assert list_sources({"vocab-size": "500"}) == {
        "clusters": "clean.documents",
        "dedup_ngrams": "clean.documents",
        "dedup": "clean.documents",
        "tokenizer": "dedup.documents",
        "tokens": "dedup.documents",
    }
    assert list_sources(ALL_STEPS) == {
        "where": "clean.documents",
        "clusters": "where.documents",
        "dedup_ngrams": "where.documents",
        "dedup": "where.documents",
        "pii": "dedup.documents",
        "decontaminate_counts": "pii.documents",
        "decontaminate": "pii.documents",
        "tokenizer": "decontaminate.documents",
        "tokens": "decontaminate.documents",
    }


def test_optional_jobs_of_documents_recipe_match_those_of_web_recipe():
    ours = load_documents(ALL_STEPS)
    web_jobs = recipes.load_recipe("web", ["inputs.evaluation_sets=exam.jsonl"], need_inputs=False).jobs
    web = {job.name: job for job in web_jobs}
    web["pii"] = web["clean"]
    for name in ("pii", "items", "decontaminate", "tokenizer", "tokens"):
        assert (ours[name].entry, ours[name].config) == (web[name].entry, web[name].config)


def test_output_format_flag_applies_to_last_job_that_writes_documents():
    jobs = load_documents({**ALL_STEPS, "output-format": "parquet"})
    assert jobs["decontaminate"].config["writer"]["format"] == "parquet"
    assert jobs["clean"].config["writer"]["format"] != "parquet"


def test_short_override_key_prefers_regular_job_over_optional_job_with_same_key():
    jobs = load_documents(ALL_STEPS, "ngram_words=3", "items.ngram_words=8")
    assert jobs["clusters"].config["ngram_words"] == 3
    assert jobs["items"].config["ngram_words"] == 8


@pytest.mark.parametrize(
    ("flags", "overrides", "advice"),
    [
        ({"validation-share": "0.1"}, [], "--tokenizer PATH or --set jobs.tokenizer.config.vocab_size=VALUE"),
        ({}, ["items.ngram_words=8"], "--evaluation-sets PATH"),
        ({}, ["jobs.pii.config.blocks.pii.phones=false"], "--set jobs.pii.when=true"),
    ],
)
def test_an_option_of_a_job_that_does_not_run_is_refused(flags, overrides, advice):
    with pytest.raises(ConfigError, match="which does not run") as caught:
        load_documents(flags, *overrides)
    assert caught.value.fix.endswith(advice)


def test_pii_flag_is_refused_with_hint_to_use_remove_pii():
    values = yaml_values.load_yaml(recipes.find_recipe("documents"))
    with pytest.raises(ConfigError, match="documents takes --remove-pii"):
        translate_flags(values, [TypedFlag("pii")], NodeFacts())


def test_job_with_extends_merges_its_keys_into_the_extended_job():
    jobs = load_text("  index: {extends: web.items, inputs: {items: exam}, config: {max_items: 3}}")
    assert jobs["index"].entry.endswith("run_index")
    assert jobs["index"].config["max_items"] == 3
    assert jobs["index"].sharding.mode == "whole"


@pytest.mark.parametrize(
    ("jobs", "message"),
    [
        ("  a: {extends: web}", "does not name a job of a shipped recipe"),
        ("  a: {extends: [web.items]}", "unknown shipped recipe|does not name a job"),
        ("  a: {extends: wep.items}", "unknown shipped recipe 'wep'"),
        ("  a: {extends: web.item}", "unknown job of web 'item'"),
        ("  a: {extends: web.items, when: 3}", "not a valid condition"),
        ("  a: {extends: web.items, when: inputs.exams}", "unknown key 'exams'"),
        (
            "  items: {extends: web.items, inputs: {items: exam}, when: inputs.exam}\n"
            "  b: {extends: web.decontaminate, inputs: {documents: rows}}",
            "the job b reads an output of the job items, which does not run",
        ),
    ],
)
def test_invalid_extends_or_when_is_refused_with_line_number(jobs, message):
    with pytest.raises(ConfigError, match=message) as caught:
        load_text(jobs)
    assert caught.value.where.startswith("own.yaml line")
