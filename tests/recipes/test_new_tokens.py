"""The section ``new_tokens``: the job that it adds, and what a plan knows before that job has run."""

import json
from pathlib import Path

import pytest
from tools.lib.alignment_jobs import ROWS, run_job, write_model, write_rows
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.checkpoint.tensor_files import open_pieces
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.checkpointing.exporting import export_model
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig

SFT = ("inputs.model=hf", "inputs.conversations=rows.jsonl")
NEW = "new_tokens.tokens=[<calc>, '${inputs.model}']"


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = write_model(tmp_path)
    opened = open_pieces(model["checkpoint"])
    export_model(ModelExportConfig(), opened, load_tokenizer(model["tokenizer"]), str(tmp_path / "hf"))
    write_rows(tmp_path / "rows.jsonl", [row | {"text": row["prompt"]} for row in ROWS])
    return model


def load(name, *overrides):
    return {job.name: job for job in recipes.load_recipe(name, overrides).jobs}


def plan(name, *overrides):
    words = [
        "plan",
        name,
        "--run-dir",
        "run",
        "--executor",
        "local",
        *(f"--set={each}" for each in overrides),
    ]
    result = CliRunner().invoke(app, words)
    return result.exit_code, " ".join(f"{result.output} {result.exception or ''}".split())


@pytest.mark.usefixtures("model")
@pytest.mark.parametrize(
    ("given", "sources"),
    [
        (["inputs.model=hf"], ["import-model.checkpoint", "import-model.tokenizer"]),
        (["inputs.model=model", "inputs.tokenizer=tokenizer.json"], ["model", "tokenizer"]),
    ],
)
def test_new_tokens_makes_later_jobs_read_extended_model_and_tokenizer(given, sources):
    jobs = load("dpo", *given, "inputs.preferences=rows.jsonl", NEW, "jobs.dpo.config.lora.rank=2")
    assert list(jobs["add-tokens"].inputs.values()) == sources
    assert list(jobs["add-tokens"].config["tokens"]) == ["<calc>", "${inputs.model}"]
    assert jobs["examples"].inputs["tokenizer"] == "add-tokens.tokenizer"
    assert {jobs[name].inputs["checkpoint"] for name in ("reference", "dpo")} == {"add-tokens.checkpoint"}
    assert list(jobs["dpo"].config["lora"]["modules_to_save"]) == ["embed", "head"]


@pytest.mark.usefixtures("model")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_new_tokens_file_is_read_as_one_token_per_line(encoding):
    Path("terms.txt").write_bytes(" Größe\r\n\r\n<b>\na\u2028b".encode(encoding))
    jobs = load("sft", *SFT, "new_tokens.tokens_path=terms.txt")
    assert list(jobs["add-tokens"].config["tokens"]) == [" Größe", "<b>", "a\u2028b"]


@pytest.mark.usefixtures("model")
@pytest.mark.parametrize(
    ("name", "data", "words"),
    [
        ("terms.txt", b"a\n" + "Größe".encode("latin-1"), "terms.txt:2"),
        ("terms.txt", b"\xef\xbb\xbf\r\n", "is empty"),
        ("terms.txt", "word".encode("utf-16-le"), "not plain text"),
        ("terms.json", b'["a"]', "not plain text"),
        ("terms.csv", b"term,count\nfirmament,3", "terms.csv . cut -d, -f1"),
        ("terms.TSV", b"term\tcount", "terms.TSV . cut -f1"),
        ("other.txt", b"a", "no such file"),
    ],
)
def test_invalid_or_missing_new_tokens_file_is_refused(name, data, words):
    Path(name).write_bytes(data)
    with pytest.raises(TokenmillError, match=words):
        load("sft", *SFT, f"new_tokens.tokens_path={name.replace('other', 'missing')}")


@pytest.mark.parametrize(
    ("name", "override", "words"),
    [("own-model", NEW, "starts from one model"), ("sft", "new_tokens.tokens=[]", "lists no tokens")],
)
def test_new_tokens_section_without_effect_is_refused(name, override, words):
    with pytest.raises(ConfigError, match=words):
        recipes.load_recipe(name, [override], need_inputs=False)


def test_plan_shows_vocab_size_including_new_tokens(model):
    size = load_tokenizer(model["tokenizer"]).vocab_size
    code, text = plan("continue-pretraining", "inputs.model=hf", "inputs.documents=rows.jsonl", NEW)
    assert code == 0
    assert "2 new ('<calc>', '${inputs.model}')" in text
    assert f"vocab_size grows from {size} to {size + 2}" in text
    assert f"layers, width, vocabulary 2, 32, {size + 2}" in text


def refusal(name, *overrides):
    code, text = plan(name, *overrides)
    assert code == 1, text
    return text


def test_plan_refuses_new_token_settings_that_would_fail_at_run_time(model, tmp_path):
    assert "cannot decode" in refusal("sft", *SFT, "new_tokens.tokens=[Größe]")
    fix = "jobs.sft.config.lora.modules_to_save=[embed, head]"
    assert fix in refusal("sft", *SFT, NEW, "jobs.sft.config.lora.modules_to_save=[]")
    entry = "tokenmill.training.checkpointing.new_tokens.run"
    grown = run_job(entry, {"tokens": ["<calc>"]}, tmp_path / "add", **model)
    Path("larger.json").write_bytes(load_tokenizer(grown["tokenizer"]).data)
    assert "new_tokens.tokens=" in refusal("sft", *SFT, "inputs.tokenizer=larger.json")
    earlier = [f"inputs.model={Path(grown['checkpoint'][0].url).parent}", "inputs.tokenizer=larger.json"]
    assert fix in refusal("sft", SFT[1], *earlier, "jobs.sft.config.lora.rank=2")


def test_plan_checks_new_tokens_against_tokenizer_of_gguf_model(model):
    opened = open_pieces(model["checkpoint"])
    export_model(ModelExportConfig(format="gguf"), opened, load_tokenizer(model["tokenizer"]), "one")
    assert "cannot decode" in refusal("export", "inputs.model=one/model.gguf", "new_tokens.tokens=[Größe]")


@pytest.mark.slow
@pytest.mark.usefixtures("model")
def test_tensor_parallel_training_exports_model_with_new_tokens():
    options = ["inputs.model=hf", "inputs.documents=rows.jsonl", "new_tokens.tokens=[say river]"]
    options += ["jobs.train.resources.tasks=2", "jobs.train.resources.memory_bytes=2000000000"]
    options += ["jobs.train.config.trainer+={seq_len: 16, parallel: {tp: 2}}"]
    words = ["run", "continue-pretraining", "--run-dir", "run", "--executor", "local"]
    result = CliRunner().invoke(app, [*words, *(f"--set={each}" for each in options)])
    assert result.exit_code == 0, result.output
    [exported] = Path("run").glob("jobs/export-*/**/model/tokenizer.json")
    token = json.loads(exported.read_text())["added_tokens"][-1]
    assert token["content"] == "say river"
    assert json.loads(exported.with_name("config.json").read_text())["vocab_size"] == token["id"] + 1
