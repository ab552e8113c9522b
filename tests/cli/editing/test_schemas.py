"""The shipped schemas, read by the library jsonschema and compared with the loader."""

import dataclasses
import json
import re
from pathlib import Path
from urllib.parse import unquote, urlparse

import pytest
from jsonschema import Draft7Validator
from tools.lib.reference.files import find_stale_files
from tools.lib.reference.typos import SHIPPED, misspell
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.cli.dashboard.job_options import list_defaults
from tokenmill.cli.editing import schemas
from tokenmill.cli.editing.keys import format_yaml, list_keys
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.recipes.loading import _RecipeFile

ROOT = Path(__file__).parents[3]
VALIDATORS = {name: Draft7Validator(schemas.load_schema(name)) for name in schemas.SCHEMAS}
PIPELINE = "entry: tokenmill.data.pipeline.run, inputs: {source: a}"
TRAINER = "entry: tokenmill.training.trainer.run, layout: gang, inputs: {tokens: a, checkpoint: a}"


def invoke(*words):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    return result.stdout


def recipe_with(job):
    other = f"{{{PIPELINE}, layout: array, resources: {{cpus: 2}}, config: {{blocks: [{{kind: ftfy}}]}}}}"
    return yaml_values.parse_yaml(f"name: a\ninputs: {{a: null}}\njobs: {{b: {other}, c: {{{job}}}}}", "test")


@pytest.mark.not_quick
def test_generated_reference_files_are_up_to_date():
    assert list(find_stale_files(ROOT)) == [], "run tools/reference, and commit what it writes"


def test_recipe_schema_has_the_same_top_level_sections_as_the_loader():
    sections = {item.name for item in dataclasses.fields(_RecipeFile)}
    assert set(schemas.load_schema("recipe")["properties"]) == sections, "see tools/lib/reference/schemas.py"


def test_recipe_schema_has_a_default_for_every_job_key_except_the_entry():
    keys = schemas.load_schema("recipe")["definitions"]["Job"]["properties"]
    assert [name for name, key in keys.items() if "default" not in key] == ["entry"]


@pytest.mark.parametrize("name", schemas.SCHEMAS)
@pytest.mark.not_quick
def test_schema_command_prints_valid_json_schema_and_suggests_a_name_after_a_typo(name):
    Draft7Validator.check_schema(json.loads(invoke("schema", name), parse_constant=pytest.fail))
    assert f"did you mean {name!r}" in CliRunner().invoke(app, ["schema", f"{name}s"]).stderr


@pytest.mark.not_quick
@pytest.mark.parametrize("file", SHIPPED)
def test_shipped_config_file_validates_against_its_schema(file):
    errors = VALIDATORS[SHIPPED[file]].iter_errors(yaml_values.load_yaml(str(ROOT / file)).mapping)
    assert [f"{error.json_path}: {error.message}" for error in errors] == []


@pytest.mark.slow_except("configs/recipes/quickstart.yaml", "slurm/example_pyxis.yaml")
@pytest.mark.parametrize("file", SHIPPED)
def test_schema_rejects_every_misspelt_key_in_a_shipped_config_file(file):
    typos = dict(misspell(yaml_values.load_yaml(str(ROOT / file)).mapping))
    assert typos
    assert [key for key, values in typos.items() if VALIDATORS[SHIPPED[file]].is_valid(values)] == []


@pytest.mark.slow
def test_plan_rejects_misspelt_keys_in_the_overrides_of_a_recipe_option(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    values = yaml_values.load_yaml(str(ROOT / "configs/recipes/smollm3-whole.yaml")).mapping
    laptop = next(each for each in values["options"] if isinstance(each, dict) and each["name"] == "laptop")
    typos = dict(misspell(laptop["set"]))
    assert len(typos) > 50
    for key, settings in typos.items():
        Path("mine.yaml").write_text(json.dumps({**values, "options": [{**laptop, "set": settings}]}))
        result = CliRunner().invoke(app, ["plan", "mine.yaml", "--laptop"])
        assert result.exit_code == 1, key
        assert "unknown key" in result.stderr  # the typo, or the right key that a reference misses
        assert f"'{key.rpartition('.')[2]}x'" in result.stderr


@pytest.mark.parametrize(
    "job",
    [
        PIPELINE + ", config: '${jobs.b.config}', layout: '${jobs.b.layout}'",
        PIPELINE + ", config: {blocks: '${jobs.b.config.blocks}'}",
        PIPELINE + ", resources: {cpus: '${jobs.b.resources.cpus}', gpus: '${jobs.b.resources.gpus:-0}'}",
        PIPELINE + ", config: {blocks: [{kind: url, list_path: '${inputs.a}'}, {kind: sample, share: 1}]}",
        TRAINER + ", config: {num_steps: 900, model: {rope_theta: auto}}",
        "extends: web.items, inputs: {items: a}, config: {ngram_words: 8}",
    ],
)
def test_schema_and_recipe_loader_both_accept_valid_jobs(job):
    recipes.recipe_of_values(recipe_with(job), need_inputs=False)
    VALIDATORS["recipe"].validate(recipe_with(job).mapping)


@pytest.mark.parametrize(
    "job",
    [
        "entry: tokenmill.data.pipeline.rum",
        "entry: tokenmill.alignment.dpo.run, config: {betta: 0.1}",
        "entry: mine.run, resources: {cpu: 2}",
        "extends: web.clean, inputs: {documents: a}, config: {seq_len: 8}",
        PIPELINE + ", layout: gangs",
        PIPELINE + ", name: c",
        PIPELINE + ", resources: {cpus: '2'}",
        PIPELINE + ", resources: {cpus: 1.5}",
        PIPELINE + ", config: {keep_structure: yes}",
        PIPELINE + ", config: {seq_len: 8}",
        PIPELINE + ", config: {blocks: [ftfy]}",
        PIPELINE + ", config: {blocks: [{kind: ftfi}]}",
        PIPELINE + ", config: {blocks: [{kind: ftfy, share: 0.5}]}",
        PIPELINE + ", config: {blocks: [{kind: gopher_repetition, top_ngrams: [[2]]}]}",
    ],
)
def test_schema_and_recipe_loader_both_reject_invalid_jobs(job):
    with pytest.raises(ConfigError):
        recipes.recipe_of_values(recipe_with(job), need_inputs=False)
    assert not VALIDATORS["recipe"].is_valid(recipe_with(job).mapping)


@pytest.mark.parametrize(
    "job",
    [
        "entry: mine.jobs.run, config: {anything: [1]}",
        "extends: web.clean, entry: mine.jobs.run, config: {anything: [1]}",
        "entry: tokenmill.alignment.dpo.run, config: {beta: 0.1}",
        PIPELINE + ", config: {blocks: [{kind: mine.Short, anything: 1}]}",
        TRAINER + ", config: {losses: [{kind: mine.Loss, weight: 1}], schedule: {shape: {kind: mine.Decay}}}",
        TRAINER + ", config: {num_steps: '20_000'}",
    ],
)
def test_recipe_schema_accepts_custom_code_old_names_and_numbers_as_editors_parse_them(job):
    VALIDATORS["recipe"].validate(recipe_with(job).mapping)


def test_recipe_schema_rejects_a_misspelt_key_in_model_changes():
    for key, is_valid in (("rope_theta", True), ("rope_teta", False)):
        values = recipe_with(f"{TRAINER}, config: {{model_changes: {{{key}: 1}}}}")
        assert VALIDATORS["recipe"].is_valid(values.mapping) is is_valid


@pytest.mark.not_quick
def test_copied_recipe_has_exactly_one_schema_comment_and_keeps_its_summary(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    invoke("recipes", "sft", "--copy", "a.yaml")
    Path("a.yaml").write_text(Path("a.yaml").read_text().replace("file://", "file:///colleague"))
    about = json.loads(invoke("recipes", "a.yaml", "--copy", "b.yaml", "--json"))
    assert about["summary"] == json.loads(invoke("recipes", "sft", "--json"))["summary"]
    text = Path("b.yaml").read_text()
    assert text.startswith(invoke("schema", "recipe", "--comment"))
    [uri] = re.findall(r"\$schema=(\S+)", text)
    assert Path(unquote(urlparse(uri).path)).read_text() == invoke("schema", "recipe")


def test_custom_schema_comment_in_a_recipe_is_not_replaced():
    text = "# yaml-language-server: $schema=ours.json\nname: a\n"
    assert schemas.with_schema_line(text, "recipe") == text


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_replacing_the_schema_comment_keeps_other_lines_with_any_line_ending(end):
    lines = [schemas.format_schema_line("recipe"), "name: a"]
    assert schemas.with_schema_line(end.join(lines), "recipe").splitlines() == lines


@pytest.mark.not_quick
@pytest.mark.parametrize(("name", "job"), [("sft", "examples"), ("export", "export")])
def test_documented_defaults_are_those_that_a_recipe_gives_its_job(name, job):
    [loaded] = [found for found in recipes.load_recipe(name, need_inputs=False).jobs if found.name == job]
    written = yaml_values.load_yaml(recipes.find_recipe(name)).mapping
    prefix = f"jobs.{job}.config."
    keys = {key.name.removeprefix(prefix): key for key in list_keys(schemas.load_schema("recipe"), written)}
    added = (loaded.config.keys() & keys.keys()) - written["jobs"][job].get("config", {}).keys()
    assert added
    assert {key: keys[key].default for key in added} == {
        key: format_yaml(loaded.config[key]) for key in added
    }


def test_record_of_a_job_that_omits_a_key_is_shown_with_the_default_of_its_class():
    assert list_defaults("tokenmill.alignment.prepare.run", {})["heldout_by"] == "first_question"
