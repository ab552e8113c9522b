"""A run folder as the input for a model, a tokenizer or token shards."""

import json
from pathlib import Path

import pytest
import yaml
from tools.compare.prompts.models import write_base

import tokenmill
from tokenmill.api.evaluation_models import name_inputs
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.resolving import resolve_model
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.graph import lay_out, write_run

pytestmark = pytest.mark.not_quick
TRAINING = """\
name: tiny
inputs: {tokens: null, heldout: null}
jobs:
  learn:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout}
    layout: gang
    resources: {tasks: 1}
    config:
      model: {vocab_size: 280, hidden_size: 16, num_layers: 1, num_heads: 2, num_kv_heads: 2, head_dim: 8,
        intermediate_size: 32}
      seq_len: 16
      batch_size: 2
      microbatch_size: 2
      num_steps: 2
      schedule: {warmup_steps: 0}
      keep_checkpoints_every_steps: 1
"""


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """A run that tokenizes, and another that trains on its folder."""
    folder = tmp_path_factory.mktemp("runs")
    rows = ({"text": f"The quick brown fox number {index} jumps over the lazy dog."} for index in range(60))
    (folder / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "tiny.yaml").write_text(TRAINING)
    settings = [f"documents={folder}/a.jsonl", "tokenizer.vocab_size=280", "heldout_share=0.2"]
    tokenmill.run("tokens", folder / "data", settings, executor="local", quiet=True)
    tokenmill.run(
        folder / "tiny.yaml", folder / "base", [f"tokens={folder}/data"], executor="local", quiet=True
    )
    return folder


@pytest.fixture(autouse=True)
def _in_folder(runs, monkeypatch):
    monkeypatch.chdir(runs)


def load(line):
    name, *overrides = line.split()
    return load_recipe(name, overrides)


SHARDS = "tokens=data:merge.tokens heldout=data:tokens.heldout jobs.train.config.vocab_size=0"
TOKENIZER = "tokenizer=data:tokenizer.tokenizer"


@pytest.mark.parametrize(
    ("recipe", "short", "full"),
    [
        ("llama-1.2b", "tokens=data/", SHARDS),
        ("llama-1.2b", "tokens=data heldout=data", SHARDS),
        ("llama-1.2b", "tokens=data:merge.tokens", SHARDS),
        ("tokens documents=a.jsonl", "tokenizer=data", TOKENIZER),
        ("tokens documents=a.jsonl", "tokenizer=base", TOKENIZER),
        ("export", "model=base", f"model=base:learn.checkpoint {TOKENIZER}"),
        ("export", "model=base:learn.checkpoint", f"model=base:learn.checkpoint {TOKENIZER}"),
        ("evaluate items=questions.csv", "model=base", f"model=base:learn.checkpoints {TOKENIZER}"),
    ],
)
def test_run_folder_input_equals_naming_its_outputs_explicitly(recipe, short, full):
    Path("questions.csv").write_text("prompt,completion\n1+1,2\n")
    assert load(f"{recipe} {short}") == load(f"{recipe} {full}")


def test_model_preset_takes_vocab_size_from_token_shards_unless_set_explicitly(caplog):
    options = {"executor": "slurm", "site": "example", "quiet": True}
    warn_once.cache_clear()
    for _ in range(2):  # as resume does
        load("llama-1.2b tokens=data")
    assert caplog.text.count("280 tokens, instead of the recipe's 128256") == 1
    tokenmill.plan("llama-1.2b", "large", ["tokens=data"], **options)
    with pytest.raises(ConfigError, match="vocab_size=0 fits the model"):
        tokenmill.plan(
            "llama-1.2b", "large", ["tokens=data", "jobs.train.config.vocab_size=128256"], **options
        )


def test_every_source_of_a_mixture_may_be_a_run(runs):
    inputs = load("smollm3 web=data code=data maths=data").inputs
    assert inputs["maths"] == (f"{runs}/data:merge.tokens",)
    assert inputs["heldout"] == (f"{runs}/data:tokens.heldout",)


def test_documents_given_as_token_shards_are_refused_with_advice_to_tokenize_first():
    with pytest.raises(InputError, match="takes token shards") as caught:
        load("llama-1.2b tokens=a.jsonl")
    assert caught.value.fix.split("; then ") == [
        "tokenmill run tokens --documents a.jsonl --run-dir runs/tokens",
        "repeat your command with --tokens runs/tokens as the input",
    ]


@pytest.mark.parametrize(
    ("name", "reader", "message"),
    [
        ("chat-model", "export model", "the job 'dpo' is not complete"),
        ("ablation", "export model", "has several final models"),
        ("tokens", "llama-1.2b tokens", "the job 'merge' is not complete"),
        ("web", "llama-1.2b tokens", "the job 'tokens' is not complete"),
        ("consent", "llama-1.2b tokens", "takes token shards"),
    ],
)
def test_run_folder_input_is_refused_without_exactly_one_finished_result(name, reader, message, tmp_path):
    recipe = load_recipe(name, need_inputs=False)
    write_run(recipe, str(tmp_path), lay_out(recipe, str(tmp_path)))
    with pytest.raises(InputError, match=message):
        load(f"{reader}={tmp_path}")


def test_evaluate_refuses_the_earlier_model_of_a_run_whose_later_training_is_incomplete(tmp_path):
    tokenmill.run("tiny.yaml", tmp_path / "two", ["tokens=data"], executor="local", quiet=True)
    values = yaml.safe_load(TRAINING)
    values["jobs"]["again"] = {**values["jobs"]["learn"], "after": ["learn"]}
    (tmp_path / "two.yaml").write_text(yaml.safe_dump(values))
    recipe = load(f"{tmp_path}/two.yaml tokens=data")
    write_run(recipe, f"{tmp_path}/two", lay_out(recipe, f"{tmp_path}/two"))
    with pytest.raises(InputError, match=r"(?s)later training job again.*two:learn\.checkpoint"):
        tokenmill.evaluate(tmp_path / "two", tasks="a.jsonl", executor="local", quiet=True)


def test_export_refuses_run_folder_that_has_no_model():
    with pytest.raises(InputError, match="name a run that has written a model"):
        load("export model=data")


def test_run_folder_resolves_to_trained_model_rather_than_later_imported_model(runs):
    rival = write_base(runs, "family")
    entry = "tokenmill.training.checkpointing.pretrained.run_import"
    text = TRAINING.replace("heldout: null", f"heldout: null, rival: {rival}")
    (runs / "both.yaml").write_text(f"{text}  other: {{entry: {entry}, inputs: {{model: rival}}}}\n")
    tokenmill.run("both.yaml", "both", ["tokens=data"], executor="local", quiet=True)
    model = resolve_model(f"{runs}/both")
    inputs = load("export model=both").inputs
    assert name_inputs(model, "") == (*inputs["model"], *inputs["tokenizer"])
    assert model.job == "learn"
    assert model.load_tokenizer().vocab_size == 280
    assert resolve_model("both:other").load_tokenizer().vocab_size > 280
