"""An existing tokenizer in ``inputs.tokenizer``, and mismatches that are found before submission."""

import json
import re
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import small_tokenizers
import yaml
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.api.estimates import fit_recipe
from tokenmill.backends.pool.preload import preload_inputs
from tokenmill.cli import app
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.models.presets import preset
from tokenmill.recipes.given_tokenizer import IMPORTER, TRAINER
from tokenmill.run_folder.files.checkpoint_index import FORMAT_VERSION, index_digest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.engine import FastEngine
from tokenmill.tokens.shards import ShardWriter, TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

FOLDER = Path(__file__).parents[2] / "configs/recipes"
TRAINING = sorted(path.stem for path in FOLDER.glob("*.yaml") if TRAINER in path.read_text())


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model's folder, shards of its tokenizer and of others, a checkpoint, and documents."""
    folder = tmp_path_factory.mktemp("given")
    (folder / "model/original").mkdir(parents=True)
    small_tokenizers.make("<|begin|>", "<|stop|>").save(str(folder / "model/tokenizer.json"))
    (folder / "model/tokenizer_config.json").write_text('{"eos_token": "<|stop|>"}')
    own = Tokenizer.load(str(folder / "model/tokenizer.json"), end_token="<|stop|>")
    config = {"vocab_size": own.vocab_size, "hidden_size": 32, "max_position_embeddings": 64}
    config |= {
        "model_type": "llama",
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "intermediate_size": 64,
        "num_key_value_heads": 2,
        "rms_norm_eps": 1e-05,
        "rope_theta": 10000.0,
        "tie_word_embeddings": True,
    }
    (folder / "model/config.json").write_text(json.dumps(config))
    for name in ("model.safetensors", "original/tokenizer.model"):
        (folder / "model" / name).write_text("not to be read")
    kinds = {"own": (own.vocab_size, own.sha256), "same-size": (own.vocab_size, "ab" * 32)}
    for name, (size, sha256) in (kinds | {"other": (320, "cd" * 32)}).items():
        writer = ShardWriter(vocab_size=size, tokenizer_sha256=sha256, end_id=0)
        writer.add([1, 2, 3])
        with (folder / f"{name}.tokens").open("wb") as file:
            writer.write(file)
    extra = {"tokenizer_sha256": own.sha256, "config": {"seq_len": 64}, "counters": {}}
    index = {"format_version": FORMAT_VERSION, "step": 1, "consumed_tokens": 1, "files": {}, "tensors": {}}
    index |= {"model": plain(preset("test", own.vocab_size)), "extra": extra}
    (folder / "index.json").write_text(json.dumps(index | {"sha256": index_digest(index)}))
    (folder / "text.jsonl").write_text('{"text": "the cat sat"}\n{"text": "on the mat"}\n')
    return folder


@pytest.mark.parametrize("name", TRAINING)
def test_every_recipe_that_trains_a_tokenizer_accepts_an_existing_tokenizer(
    name: str, files: Path, tmp_path: Path
) -> None:
    values = yaml.safe_load((FOLDER / f"{name}.yaml").read_text())
    [job] = [key for key, each in values["jobs"].items() if each["entry"] == TRAINER]
    given = recipes.load_recipe(name, [f"inputs.{job}={files}/model"], need_inputs=False)
    [importer] = [each for each in given.jobs if each.name == job]
    assert (importer.entry, given.parents(importer)) == (IMPORTER, ())
    [source] = importer.inputs.values()
    names = [Path(url).name for url in given.inputs[source]]
    assert names == ["config.json", "tokenizer.json", "tokenizer_config.json"]

    text = (FOLDER / f"{name}.yaml").read_text()
    (tmp_path / "without.yaml").write_text(re.sub(rf"\n  {job}: (\[\]|hf://.*)\n", "\n", text, count=1))
    assert (tmp_path / "without.yaml").read_text() != text
    identities = [
        [node.identity for node in lay_out(recipes.load_recipe(*each, need_inputs=False), "/none").values()]
        for each in ((name, [f"inputs.{job}=[]"]), (str(tmp_path / "without.yaml"), []))
    ]
    assert identities[0] == identities[1]


def test_plan_names_a_slow_tokenizer_and_the_reason(files: Path, tmp_path: Path) -> None:
    def plan(tokenizer: Path) -> str:
        flags = [f"--data={files}/text.jsonl", f"--tokenizer={tokenizer}", f"--run-dir={tmp_path}/run"]
        result = CliRunner().invoke(app, ["plan", "tokens", "--executor=local", *flags])
        assert result.exit_code == 0, result.output
        return " ".join(result.output.split())

    shutil.copytree(files / "model", tmp_path / "slow")
    content = json.loads((files / "model/tokenizer.json").read_text()) | {"normalizer": {"type": "NFKC"}}
    (tmp_path / "slow/tokenizer.json").write_text(json.dumps(content))
    assert re.search("the tokenizer of .* is slow, .*NFKC", plan(tmp_path / "slow"))
    assert "is slow" not in plan(files / "model")


def test_tokens_recipe_encodes_shards_with_the_given_tokenizer(files: Path, tmp_path: Path) -> None:
    settings = [f"--set=inputs.documents={files}/text.jsonl", f"--set=inputs.tokenizer={files}/model"]
    command = ["run", "tokens", "--executor=local", f"--run-dir={tmp_path}", *settings]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    [shard] = [TokenShard(str(path)) for path in (tmp_path / "latest/merge/tokens").iterdir()]
    own = Tokenizer.load(str(files / "model/tokenizer.json"), end_token="<|stop|>")
    assert (shard.tokenizer_sha256, shard.end_id) == (own.sha256, 1)
    assert sorted(own.decode(shard.document(k)[:-1].tolist()) for k in (0, 1)) == [
        "on the mat",
        "the cat sat",
    ]
    again = [f"inputs.documents={files}/text.jsonl", f"inputs.tokenizer={tmp_path}:tokenizer.tokenizer"]
    fit_recipe(recipes.load_recipe("tokens", again), "tokens", str(tmp_path / "again"))


@pytest.mark.not_quick
def test_only_merged_flag_suggested_by_plan_stores_token_ids_once(files, tmp_path):
    def invoke(command, *more):
        flags = [f"--data={files}/text.jsonl", f"--tokenizer={files}/model", f"--run-dir={tmp_path}"]
        result = CliRunner().invoke(app, [command, "tokens", "--executor=local", *flags, *more])
        assert result.exit_code == 0, result.output
        return result.output

    def list_stored():
        ports = ("tokens/train", "tokens/heldout", "merge/tokens", "megatron/megatron")
        return [port for port in ports if any((tmp_path / "latest" / port).glob("0*"))]

    # The plan suggests the flag only while it is not given.
    assert "--only-merged keeps one copy" in invoke("plan")
    assert "keeps one copy" not in invoke("plan", "--only-merged")

    # The run keeps the merged and the held-out tokens, and a training recipe can read both.
    invoke("run", "--only-merged")
    assert list_stored() == ["tokens/heldout", "merge/tokens"]
    training = recipes.load_recipe("llama-1.2b", [f"inputs.tokens={tmp_path}"])
    assert {name.rpartition(":")[2] for name in training.results} >= {"merge.tokens", "tokens.heldout"}

    # An output that `keep` names is stored too.
    invoke("run", "--only-merged", "--set=jobs.megatron.keep=[megatron]")
    assert list_stored() == ["tokens/heldout", "merge/tokens", "megatron/megatron"]


@pytest.mark.not_quick
def test_preloading_job_inputs_loads_the_tokenizer_once_for_all_jobs(files, tmp_path, monkeypatch):
    flags = [f"--data={files}/text.jsonl", f"--tokenizer={files}/model", f"--run-dir={tmp_path}"]
    assert CliRunner().invoke(app, ["run", "tokens", "--executor=local", *flags]).exit_code == 0
    load = mock.Mock(wraps=FastEngine.load_translated)
    monkeypatch.setattr(FastEngine, "load_translated", load)
    monkeypatch.setattr("gc.freeze", lambda: None)
    for folder in folders_of(str(tmp_path)).values():
        preload_inputs(folder)
        assert load.call_count == 1
    Tokenizer.load(str(files / "model/tokenizer.json"), end_token="<|stop|>")
    assert load.call_count == 1


@pytest.mark.parametrize(
    ("setting", "error", "message"),
    [
        ("inputs.tokenizer=none", InputError, r"the input 'tokenizer' does not exist"),
        ("inputs.tokenizer=text.jsonl", InputError, r"the input contains no tokenizer"),
        ("inputs.tokenizer=index.json", TokenmillError, r"not a valid tokenizer\.json"),
        ("inputs.tokenizer=model/tokenizer.json", ConfigError, r"end token is unknown(.|\n)*whole folder"),
        ("jobs.tokenizer.config.vocab_size=300", ConfigError, r"but an existing tokenizer is given"),
    ],
)
def test_invalid_tokenizer_is_refused_before_submission(
    files: Path, monkeypatch: pytest.MonkeyPatch, setting: str, error: type[Exception], message: str
) -> None:
    monkeypatch.chdir(files)
    settings = ["inputs.documents=text.jsonl", "inputs.tokenizer=model", setting]
    with pytest.raises(error, match=message):
        fit_recipe(recipes.load_recipe("tokens", settings), "tokens", "run")


@pytest.mark.parametrize("command", ["plan", "run"])
def test_llama_recipe_refuses_token_shards_with_different_vocab_size(
    files: Path, tmp_path: Path, command: str
) -> None:
    settings = [f"--set=inputs.{name}={files}/other.tokens" for name in ("tokens", "heldout")]
    result = CliRunner().invoke(app, [command, "llama-1.2b", f"--run-dir={tmp_path}/run", *settings])
    assert result.exit_code == 1
    for text in ("vocab_size 128256", "vocab_size 320", "--set jobs.train.config.vocab_size=0"):
        assert text in " ".join(result.output.split())
    assert not (tmp_path / "run/jobs").exists()


TOKENIZE = {
    "entry": "tokenmill.data.tokenize.run",
    "inputs": {"documents": "text", "tokenizer": "new.tokenizer"},
}
JOBS = {
    "new": {"entry": TRAINER, "inputs": {"documents": "text"}, "config": {"vocab_size": 300}},
    "made": TOKENIZE,
    "merged": {"entry": "tokenmill.tokens.merge.run", "inputs": {"tokens": "made.train"}},
    "of-model": TOKENIZE | {"inputs": {"documents": "text", "tokenizer": "model"}},
}
INPUTS = {"text": "text.jsonl", "model": "model", "saved": "index.json"}
INPUTS |= {name: f"{name}.tokens" for name in ("own", "same-size", "other")}
TRAIN, WRITE = "tokenmill.training.trainer.run", "tokenmill.inference.writing.run"


@pytest.mark.parametrize(
    ("entry", "inputs", "config", "outcome"),
    [
        (TRAIN, {"tokens": "merged.tokens", "heldout": "made.heldout"}, {"vocab_size": 300}, ""),
        (TRAIN, {"tokens": "merged.tokens"}, {"vocab_size": 400}, "refused.*jobs.new.config.vocab_size=400"),
        (TRAIN, {"tokens": "of-model.train"}, {"vocab_size": 400}, "refused.*expected: vocab_size 400"),
        (TRAIN, {"tokens": "of-model.train", "heldout": "own"}, {}, ""),
        (TRAIN, {"tokens": "own", "heldout": "same-size"}, {}, "refused.*input heldout.*abababab"),
        (TRAIN, {"tokens": "made.train", "heldout": "own"}, {}, "refused.*job new trains"),
        (TRAIN, {"tokens": "text"}, {}, "refused.*takes token shards"),
        (TRAIN, {"tokens": "own", "checkpoint": "saved"}, {"start": "state"}, ""),
        (TRAIN, {"tokens": "same-size", "checkpoint": "saved"}, {"start": "state"}, "refused.*abababab"),
        (TRAIN, {"tokens": "same-size", "checkpoint": "saved"}, {}, "refused.*allow_other_tokenizer"),
        (TRAIN, {"tokens": "same-size", "checkpoint": "saved"}, {"allow_other_tokenizer": True}, ""),
        (TRAIN, {"tokens": "made.train", "checkpoint": "saved"}, {}, "refused.*another tokenizer"),
        (TRAIN, {"tokens": "own", "checkpoint": "saved"}, {"preset": "pico"}, "refused.*hidden_size 32"),
        (TRAIN, {"tokens": "own", "checkpoint": "saved"}, {"seq_len": 128}, "last: seq_len is 128.*64 pos"),
        (TRAIN, {"tokens": "of-model.train", "checkpoint": "model"}, {}, ""),
        (TRAIN, {"tokens": "other", "checkpoint": "model"}, {}, "refused.*another tokenizer"),
        (TRAIN, {"tokens": "own", "checkpoint": "model"}, {"seq_len": 128}, "last: seq_len is 128.*64 pos"),
        (WRITE, {"checkpoint": "saved", "tokenizer": "model"}, {}, ""),
        (WRITE, {"checkpoint": "saved", "tokenizer": "new.tokenizer"}, {}, "refused.*input tokenizer"),
    ],
)
def test_mismatches_between_jobs_and_inputs_are_reported_before_submission(
    files: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    entry: str,
    inputs: dict[str, str],
    config: dict[str, Any],
    outcome: str,
) -> None:
    config = ({"preset": "test", "seq_len": 64} if entry == TRAIN else {"prompts": ["a"]}) | config
    jobs = JOBS | {"last": {"entry": entry, "inputs": inputs, "config": config}}
    path = tmp_path / "recipe.yaml"
    given = {name: str(files / file) for name, file in INPUTS.items()}
    path.write_text(yaml.safe_dump({"name": "r", "inputs": given, "jobs": jobs}))
    try:
        assert fit_recipe(recipes.load_recipe(str(path)), str(path), str(tmp_path / "run"))[1] == {}
        found = capsys.readouterr().err
    except TokenmillError as error:
        found = f"refused: {error}"
    assert re.match(outcome, found, re.DOTALL) if outcome else not found, found


def test_hub_tokenizer_is_fetched_without_weights_and_gated_repo_asks_for_token(
    files: Path, tmp_path: Path, hub: Any
) -> None:
    contents = {path.name: path.read_bytes() for path in (files / "model").iterdir() if path.is_file()}
    hub.commit("team/llama", contents)
    settings = [f"inputs.documents={files}/text.jsonl", "inputs.tokenizer=hf://team/llama"]
    recipes.load_recipe("tokens", settings, need_inputs=False)
    assert not hub.requests
    recipe = recipes.load_recipe("tokens", settings)
    fit_recipe(recipe, "tokens", str(tmp_path / "run"))
    assert len(recipe.inputs["given-tokenizer"]) == 3
    assert "tokenizer.json" in str(hub.requests)
    assert "safetensors" not in str(hub.requests)
    hub.commit("team/llama", contents | {"README.md": b"A commit that is not cached."})
    hub.gated.add("team/llama")
    with pytest.raises(InputError, match=r"gated(.|\n)*HF_TOKEN"):
        fit_recipe(recipes.load_recipe("tokens", settings), "tokens", str(tmp_path / "run"))
