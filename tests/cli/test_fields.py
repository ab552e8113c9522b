"""tokenmill fields: the options of a recipe."""

import json
import sys
import typing

import pytest
from typer.testing import CliRunner, Result

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.cli.editing.keys import list_keys
from tokenmill.cli.editing.schema_builder import SchemaBuilder
from tokenmill.data.builtin_blocks import BlockConfig


def invoke(*words: str) -> Result:
    return CliRunner().invoke(app, ["fields", *words])


def test_fields_command_lists_all_blocks_with_descriptions() -> None:
    blocks = json.loads(invoke("--json").stdout)
    assert len(blocks) == len(typing.get_args(BlockConfig))
    assert {"language", "regex", "lambda"} < blocks.keys()
    assert all(len(sentence) > 10 for sentence in blocks.values())
    assert invoke("--quiet").stdout.split() == sorted(blocks)
    assert "regex " in invoke().stdout


def test_fields_command_shows_type_default_and_meaning_of_block_options() -> None:
    found = {one["name"]: one for one in json.loads(invoke("regex", "--json").stdout)}
    assert list(found) == ["pattern", "target", "drop", "min_matches", "reason"]
    assert found["pattern"]["default"] == ""
    assert found["min_matches"] == {
        "name": "min_matches",
        "type": "int",
        "default": "1",
        "meaning": "Number of non-overlapping matches needed to count as found.",
    }
    reported = invoke("regex").stdout
    assert "pattern: str, must be given" in reported
    assert "drop: Literal['found', 'not_found'] = 'found'\n      Whether a document is dropped" in reported


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "kind", [cls.__dataclass_fields__["kind"].default for cls in typing.get_args(BlockConfig)]
)
def test_every_field_of_every_block_has_a_description(kind: str) -> None:
    found = json.loads(invoke(kind, "--json").stdout)
    assert [one["name"] for one in found if not one["meaning"]] == []


def test_fields_command_shows_nested_options_inputs_and_outputs_of_an_entry() -> None:
    names = invoke("tokenmill.data.pipeline.run", "--quiet").stdout.split()
    assert {"reader.text_key", "writer.rejected_port", "blocks"} <= {*names}
    assert "reader" not in names
    assert (
        "inputs, by default: one of any name\n  ports: documents, rejected\n"
        in invoke("tokenmill.data.pipeline.run").stdout
    )
    together = invoke("tokenmill.data.dedup.minhash.run_together").stdout
    assert "one of any name\n  optional inputs: index\n  ports: clusters, leaving\n" in together
    assert (
        "ports" not in invoke("tokenmill.data.dataset_folder.run_folder").stdout
    )  # the folder has no default


def test_fields_command_shows_inherited_fields_once_with_the_subclass_default() -> None:
    found = json.loads(invoke("tokenmill.alignment.preferences.dpo.run", "--json").stdout)
    by_name = {one["name"]: one for one in found}
    assert len(by_name) == len(found)
    assert {"dtype", "lora", "beta"} <= by_name.keys()
    assert "base_learning_rate" not in by_name
    assert by_name["learning_rate"]["default"] == "'auto'"
    assert "1e-6" in by_name["learning_rate"]["meaning"]


@pytest.mark.not_quick
def test_fields_command_rejects_an_unknown_block_or_entry_name() -> None:
    assert "did you mean 'regex'?" in invoke("regexx").stderr
    assert "no function 'rum'" in invoke("tokenmill.data.pipeline.rum").stderr
    assert invoke("regexx").exit_code == 1


def keys_of(*words: str) -> dict[str, dict[str, str]]:
    result = invoke(*words, "--json")
    assert result.exit_code == 0, result.output
    return {one["name"]: one for one in json.loads(result.stdout)}


@pytest.mark.not_quick
def test_fields_command_shows_full_keys_of_a_job_with_recipe_values_and_defaults() -> None:
    key = keys_of("own-model", "clean")["jobs.clean.config.blocks.gopher_repetition.max_duplicate_lines"]
    assert (key["value"], key["default"], key["type"]) == ("0.6", "0.3", "number")
    assert f"  {key['name']}=0.6  (number; default 0.3)\n" in invoke("own-model", "clean").stdout
    assert "instead of using their defaults" in invoke("own-model", "train").stdout


@pytest.mark.not_quick
@pytest.mark.slow_except("web", "sft")
@pytest.mark.parametrize("name", ["web", "sft", "dpo", "dclm", "own-model"])
def test_setting_every_key_to_the_value_shown_by_fields_changes_no_config(name: str) -> None:
    before = recipes.load_recipe(name, need_inputs=False)
    keys = {key: one for key, one in keys_of(name, "jobs").items() if ".config." in key}
    values = {key: one["value"] or one["default"] for key, one in keys.items() if not one["part_of"]}
    # Its value depends on --earlier, so loading sets it, as its description says.
    values = {key: value for key, value in values.items() if not key.endswith(".exact_words")}
    after = recipes.load_recipe(name, [f"{key}={value}" for key, value in values.items()], need_inputs=False)
    assert len(values) > 40
    for old, new in zip(before.jobs, after.jobs, strict=True):
        assert "size" in old.inputs or new.config == old.config  # a sized training records what was written


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("words", "shown", "left_out"),
    [
        ("own-model", "jobs.size.config.minutes", "jobs.train.config.seed"),
        ("own-model train.schedule", "jobs.train.config.schedule.warmup_steps", "jobs.train.config.seed"),
        ("own-model learning_rate", "jobs.train.config.schedule.peak_learning_rate", "inputs.items"),
        ("chat-model budget", "budget.gpus", "inputs.documents"),
        ("train", "jobs.train.config.schedule.peak_learning_rate", "jobs.train.sized"),
        ("jobs.train.config", "jobs.train.config.seq_len", "jobs.train.resources.gpus"),
        ("resources", "jobs.JOB.resources.gpus", "jobs.JOB.layout"),
        ("site", "container.image", "jobs"),
        ("ScheduleConfig", "warmup_steps", "seed"),
    ],
)
def test_fields_command_selects_keys_by_recipe_job_or_section_name(
    words: str, shown: str, left_out: str
) -> None:
    assert keys_of(*words.split()).keys() & {shown, left_out} == {shown}


@pytest.mark.not_quick
def test_fields_command_suggests_the_correct_name_for_a_misspelt_recipe_job_or_key() -> None:
    assert "did you mean 'own-model'" in invoke("own-modl").stderr
    assert "budget" not in invoke("own-model", "trian").stderr
    assert "did you mean 'train'" in invoke("own-model", "trian").stderr
    assert "did you mean 'train.schedule'" in invoke("own-model", "train.shedule").stderr


@pytest.mark.parametrize(
    "block", [{"kind": "pii"}, {"kind": "extract", "extractor": "fast"}, {"kind": "extract"}]
)
def test_fields_command_shows_the_block_version_that_a_new_run_would_use(block: dict[str, str]) -> None:
    override = f"jobs.clean.config.blocks=[{json.dumps(block)}]"
    jobs = {job.name: job for job in recipes.load_recipe("own-model", [override], need_inputs=False).jobs}
    version = str(jobs["clean"].config["blocks"][0]["version"])
    builder = SchemaBuilder(has_references=False)
    [cls] = [each for each in typing.get_args(BlockConfig) if each.kind == block["kind"]]
    keys = list_keys({**builder.build(cls), "definitions": builder.definitions}, block)
    assert [key.default for key in keys if key.name == "version"] == [version]
    assert keys_of(block["kind"])["version"]["default"] == version


OWN_CODE = """
from dataclasses import dataclass

@dataclass(frozen=True, kw_only=True)
class Resources:
    min_words: int = 3
    "Shorter texts are dropped."

    def judge(self, document): ...

def train(config: Resources, task): ...
"""
OWN_RECIPE = """
name: mine
jobs:
  count: {entry: jobs.train, config: {min_word: 4}}
  clean: {entry: tokenmill.data.pipeline.run, config: {blocks: [{kind: jobs.Resources}]}}
"""


def test_fields_command_describes_custom_entries_and_blocks_named_like_built_in_ones(
    tmp_path, monkeypatch, request
) -> None:
    (tmp_path / "jobs.py").write_text(OWN_CODE)
    (tmp_path / "mine.yaml").write_text(OWN_RECIPE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("jobs", None))
    keys = keys_of("mine.yaml", "count")
    assert keys["jobs.count.config.min_words"]["meaning"] == "Shorter texts are dropped."
    assert keys["jobs.count.config.min_word"]["meaning"] == "Unknown key; did you mean 'min_words'?"
    assert "jobs.count.resources.gpus" in keys
    assert keys_of("mine.yaml", "clean")["jobs.clean.config.blocks.0.min_words"]["default"] == "3"
    assert list(keys_of("jobs.train")) == ["min_words"]
