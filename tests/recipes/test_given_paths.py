"""Inputs and options with ``~``, ``$VAR``, or the name of a data set on the Hub."""

from pathlib import Path

import pytest

import tokenmill
from tokenmill import storage
from tokenmill.api.saved_command import load_changed, read_command
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.references.data_names import resolve_dataset
from tokenmill.executors.references.shell_paths import expand_path
from tokenmill.recipes import load_recipe

RECIPE = """\
name: read
inputs: {documents: $DATA/a.jsonl}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: documents}}
"""
ROW = b'{"text": "one"}\n'


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DATA", str(tmp_path / "data"))
    monkeypatch.delenv("UNSET", raising=False)
    Path("read.yaml").write_text(RECIPE)
    Path("data").mkdir()
    Path("data/a.jsonl").write_bytes(ROW)
    return tmp_path / "data"


def load(text):
    return load_recipe("read.yaml", [f"inputs.documents={text}"])


@pytest.mark.parametrize("text", ["$DATA/a.jsonl", "${DATA}/a.jsonl", "~/data/a.jsonl", "[$DATA/a.jsonl]"])
def test_variable_tilde_and_relative_forms_of_input_path_give_same_recipe(text):
    assert load(text) == load("data/a.jsonl") == load_recipe("read.yaml")


@pytest.mark.parametrize("text", ["$DATA.jsonl", "$DATA*", "$UNSET/b.jsonl", "$UNSET#first=1"])
def test_dollar_sign_in_existing_file_name_is_not_expanded(text, data):
    (data / "$UNSET").mkdir()
    for name in ("$DATA.jsonl", "$UNSET/b.jsonl"):
        (data / name).write_bytes(ROW)
    assert load(f"$DATA/{text}").inputs["documents"] == (f"{data}/{text}",)


@pytest.mark.parametrize(("text", "fix"), [("$UNSET/a", "export UNSET="), ("~no-one/a", "write ~/no-one/a")])
def test_input_path_that_cannot_be_expanded_is_refused(text, fix):
    with pytest.raises(InputError, match=fix):
        load(text)


def test_variables_are_expanded_in_bucket_urls_but_not_in_http_urls(monkeypatch):
    monkeypatch.setenv("NAME", "mine")
    assert expand_path("memory://$NAME/$NAME", "") == "memory://mine/mine"
    assert expand_path("http://127.0.0.1/a?key=$NAME", "") == "http://127.0.0.1/a?key=$NAME"


def test_only_options_that_hold_paths_are_expanded(data):
    options = "{reader: {text_key: $DATA}, blocks: [{kind: toxic_words, list_path: ~/data/a.jsonl}]}"
    [job] = load_recipe("read.yaml", [f"jobs.read.config={options}"], need_inputs=False).jobs
    assert job.config["reader"]["text_key"] == "$DATA"
    assert job.config["blocks"][0]["list_path"] == "~/data/a.jsonl"  # as in released identities
    assert storage.read_bytes(job.config["blocks"][0]["list_path"]) == ROW
    jobs = load_recipe("publish", ["jobs.publish.config.folder=$DATA/out"], need_inputs=False).jobs
    assert {job.config["folder"] for job in jobs[-3:]} == {f"{data}/out"}


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "overrides", [[], ["documents=$DATA/a.jsonl"], ["inputs+={documents: [$DATA/a.jsonl]}"]]
)
def test_saved_run_command_reloads_after_environment_variable_is_unset(overrides, data, monkeypatch):
    tokenmill.run("read.yaml", "run", overrides, executor="local", quiet=True)
    monkeypatch.delenv("DATA")
    assert "$" not in "".join(read_command("run").overrides)
    recipe, _, _ = load_changed("run", ["jobs.read.resources.tasks=2"])
    assert recipe.inputs["documents"] == (f"{data}/a.jsonl",)


def test_hub_dataset_name_and_web_address_give_same_recipe_as_hf_url(hub):
    hub.commit("datasets/team/rows", {"train.jsonl": ROW})
    assert load("team/rows#split=train") == load("hf://datasets/team/rows#split=train")
    assert load("hf.co/datasets/team/rows") == load("team/rows") == load("hf://datasets/team/rows")
    assert [each.text for each in tokenmill.read_documents("team/rows")] == ["one"]


@pytest.mark.parametrize(
    ("page", "ending"),
    [
        ("/?row=3", ""),
        ("/tree/main", ""),
        ("/tree/v2/sample/10BT/", "@v2/sample/10BT"),
        ("/blob/main/a%20b.jsonl", "/a b.jsonl"),
        ("/viewer/main/test?p=2#first=1", "#config=main#split=test#first=1"),
        ("/resolve/main/a.jsonl", None),
    ],
)
def test_hub_dataset_browser_urls_are_converted_to_hf_urls(page, ending, tmp_path):
    text = f"https://huggingface.co/datasets/team/rows{page}"
    expected = text if ending is None else f"hf://datasets/team/rows{ending}"
    assert resolve_dataset(text, "rows", "", tmp_path) == expected


@pytest.mark.parametrize("text", ["team/sums#config=main", "team/sums#split=train"])
def test_hub_dataset_name_with_subset_resolves_when_inputs_are_not_checked(text):
    recipe = load_recipe("read.yaml", [f"inputs.documents={text}"], need_inputs=False)
    assert recipe.inputs["documents"] == (f"hf://datasets/{text}",)


def test_hub_dataset_with_several_subsets_requires_choosing_one(hub):
    card = b"---\nconfigs: [{config_name: main}, {config_name: socratic}]\n---\n"
    hub.commit("datasets/team/sums", {"README.md": card, "train.jsonl": ROW})
    with pytest.raises(
        ConfigError, match=r"(?s)main, socratic.*subsets: hf://datasets/team/sums#config=main"
    ):
        load("team/sums")
    assert load("team/sums#config=main")


@pytest.mark.parametrize(
    "text", ["data/trian", "mine/trian", "runs/web", "dta/train.jsonl", "./dta/train", "dta/en/train"]
)
def test_missing_input_that_looks_like_local_path_is_not_looked_up_on_hub(text, hub):
    Path("mine").mkdir()
    hub.commit("datasets/data/trian", {"train.jsonl": ROW})
    with pytest.raises(InputError, match=r"(?s)does not exist.*check the path"):
        load(text)
    assert not hub.requests


@pytest.mark.parametrize(("is_offline", "answer"), [(False, "no such data set"), (True, "HF_HUB_OFFLINE")])
def test_input_found_neither_locally_nor_on_hub_is_reported_as_missing_path(
    is_offline, answer, hub, monkeypatch, waits
):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", is_offline)
    with pytest.raises(InputError, match=rf"(?s)does not exist.*/dta/train.*{answer}.*check the path"):
        load("dta/train")
    assert not waits
