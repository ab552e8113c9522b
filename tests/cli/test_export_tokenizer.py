"""transformers tokenizes text for an exported model in the same way as training did."""

import json

import pytest
import tokenizers
from tokenizers.pre_tokenizers import ByteLevel, Digits, Sequence
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.exported_prompt import build_tokenizer_files
from tokenmill.training.checkpointing.tokenizer_class import with_exact_class


def build_files(*, has_digits=True, name="GPT2Tokenizer"):
    made = tokenizers.Tokenizer(tokenizers.models.BPE({"Ċ": 0, "1": 1, "ĊĊ": 2}, [("Ċ", "Ċ")]))
    split = ByteLevel(add_prefix_space=False)
    made.pre_tokenizer = Sequence([Digits(individual_digits=True), split]) if has_digits else split
    made.add_special_tokens(["<|endoftext|>"])
    config = json.dumps({"tokenizer_class": name})
    return {"tokenizer.json": made.to_str().encode(), "tokenizer_config.json": config.encode()}


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("family", "given", "name"),
    [("llama", "LlamaTokenizerFast", "PreTrainedTokenizerFast"), ("phi3", "GPT2Tokenizer", "GPT2Tokenizer")],
)
def test_exported_tokenizer_gives_the_ids_of_tokenizer_json_in_transformers(tmp_path, family, given, name):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(family, vocab_size=4, pad_token_id=3, eos_token_id=3, **sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "in")
    for file, data in build_files(name=given).items():
        (tmp_path / "in" / file).write_bytes(data)
    done = CliRunner().invoke(app, ["export", f"{tmp_path}/in", f"{tmp_path}/out"])
    assert done.exit_code == 0, done.output
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "out").encode("\n\n1") == [2, 1]
    assert json.loads((tmp_path / "out/tokenizer_config.json").read_text())["tokenizer_class"] == name


@pytest.mark.parametrize(("options", "is_exact"), [({}, False), ({"has_digits": False}, True)])
def test_tokenizer_files_are_exported_unchanged_for_older_jobs_and_unaffected_classes(options, is_exact):
    files = build_files(**options)
    tokenizer = Tokenizer(files.pop("tokenizer.json"), files=files)
    written = build_tokenizer_files(tokenizer, PromptDefaults(), is_exact=is_exact)
    assert written == {"tokenizer.json": tokenizer.data, **tokenizer.companions()}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["GPT2Tokenizer", "Qwen2Tokenizer", "GemmaTokenizer"])
def test_tokenizer_class_is_kept_only_for_the_steps_that_it_builds(name):
    transformers = pytest.importorskip("transformers", minversion="5")
    config = {"tokenizer_class": name}
    own_file = getattr(transformers, name)().backend_tokenizer.to_str().encode()
    assert with_exact_class(config, own_file) == config
    assert with_exact_class(config, build_files()["tokenizer.json"]) != config


def test_begin_token_that_only_llamas_class_adds_is_written_into_the_tokenizer_file():
    config = {"tokenizer_class": "LlamaTokenizerFast", "bos_token": "<|endoftext|>", "add_bos_token": True}
    files = {"tokenizer_config.json": json.dumps(config).encode()}
    tokenizer = Tokenizer(build_files()["tokenizer.json"], files=files)
    written = build_tokenizer_files(tokenizer, PromptDefaults(), is_exact=True)
    assert tokenizers.Tokenizer.from_buffer(written["tokenizer.json"]).encode("1").ids == [3, 1]
