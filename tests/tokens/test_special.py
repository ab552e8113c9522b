"""Special tokens as the files of a model name them."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from small_tokenizers import TEMPLATE, make

from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import SpecialTokens
from tokenmill.tokens.tokenizer import Tokenizer


def special(made: Any, end_token: str = "", **files: Any) -> SpecialTokens:
    """Special tokens of a tokenizer with files beside it, named without their endings."""
    data = {f"{name}.json": json.dumps(value).encode() for name, value in files.items()}
    return Tokenizer(made.to_str().encode(), files=data, end_token=end_token).special


@pytest.mark.parametrize("end", ["<|endoftext|>", "</s>", "<|end_of_text|>", "<eos>"])
def test_end_token_is_detected_by_common_name_without_config_files(end: str) -> None:
    found = special(make("<pad>", end))
    assert (found.end_id, found.stop_ids, found.begin, found.prefix) == (1, (1,), (), (1,))


def test_unidentifiable_end_token_is_refused_unless_specified() -> None:
    for names in (("<x>",), ("</s>", "<eos>")):
        with pytest.raises(ConfigError, match=r"end token is unknown(.|\n)*tokenizer_config\.json"):
            special(make(*names))
    assert special(make("<x>"), end_token="<x>").end_id == 0
    assert special(make("<x>"), tokenizer_config={"eos_token": "<x>"}).end_id == 0


def test_llama_3_config_files_give_several_stop_tokens() -> None:
    made = make("<bos>", "<|end_of_text|>", "<|eot_id|>", begin="<bos>")
    found = special(
        made,
        tokenizer_config={"eos_token": "<|eot_id|>", "bos_token": {"content": "<bos>", "lstrip": False}},
        generation_config={"eos_token_id": [1, 2]},
        config={"eos_token_id": 1},
    )
    assert (found.end_id, found.stop_ids) == (2, (2, 1))
    assert (found.begin_id, found.begin, found.prefix) == (0, (0,), (0,))


def test_add_bos_token_setting_decides_whether_texts_start_with_bos() -> None:
    made = make("<|im_start|>", "<|im_end|>")
    names = {"eos_token": "<|im_end|>", "bos_token": "<|im_start|>"}
    found = special(made, tokenizer_config=names)
    assert (found.begin, found.prefix) == ((), (0,))
    assert special(made, tokenizer_config={**names, "add_bos_token": True}).begin == (0,)
    begun = make("<|im_start|>", "<|im_end|>", begin="<|im_start|>")
    assert special(begun, tokenizer_config={**names, "add_bos_token": False}).begin == ()


@pytest.mark.parametrize(
    ("names", "files"),
    [
        ((), {"tokenizer_config": {"tokenizer_class": "GemmaTokenizer", "bos_token": "<bos>"}}),
        ((), {"tokenizer_config": {"tokenizer_class": "GemmaTokenizerFast", "add_bos_token": False}}),
        ((), {"config": {"model_type": "gemma4_text"}, "tokenizer_config": {"add_bos_token": False}}),
        (("<|turn>",), {}),
    ],
)
def test_gemma_begins_every_text_with_bos(names: tuple[str, ...], files: dict[str, Any]) -> None:
    assert special(make("<eos>", "<bos>", *names), **files).begin == (1,)
    assert special(make("<eos>", "<bos>"), config={"model_type": "llama", "bos_token_id": 1}).begin == ()


def test_eos_token_id_in_config_is_ignored_if_it_is_an_ordinary_token() -> None:
    found = special(make("<|endoftext|>"), config={"eos_token_id": 2, "bos_token_id": None})
    assert found.stop_ids == (0,)
    assert special(make("<x>", "<y>"), config={"eos_token_id": [1, 0]}).stop_ids == (1, 0)


def test_unknown_eos_token_or_malformed_generation_config_is_refused() -> None:
    with pytest.raises(FormatError, match=r"no such token(.|\n)*expected: <z>"):
        special(make("</s>"), tokenizer_config={"eos_token": "<z>"})
    with pytest.raises(FormatError, match=r"does not contain a JSON object(.|\n)*generation_config\.json"):
        special(make("</s>"), generation_config=[1])


def test_default_named_chat_template_is_used_unless_jinja_file_overrides_it() -> None:
    several = [{"name": "tool_use", "template": "a"}, {"name": "default", "template": "b"}]
    config = json.dumps({"eos_token": "</s>", "chat_template": several}).encode()
    data = make("</s>").to_str().encode()
    tokenizer = Tokenizer(data, files={"tokenizer_config.json": config})
    assert tokenizer.special.chat_template == "b"
    assert json.loads(tokenizer.companions()["tokenizer_config.json"])["chat_template"] == several
    newer = Tokenizer(data, files={"tokenizer_config.json": config, "chat_template.jinja": b"c"})
    assert newer.special.chat_template == "c"
    assert json.loads(newer.companions()["tokenizer_config.json"])["chat_template"] == "c"


def test_special_tokens_round_trip_through_exported_tokenizer_config_files() -> None:
    files = {
        "special_tokens_map.json": b'{"eos_token": "<|eot_id|>", "bos_token": "<bos>"}',
        "generation_config.json": b'{"eos_token_id": [2, 1], "top_p": 0.9}',
        "chat_template.jinja": TEMPLATE.encode(),
    }
    data = make("<bos>", "<|end_of_text|>", "<|eot_id|>", begin="<bos>").to_str().encode()
    first = Tokenizer(data, files=files)
    again = Tokenizer(data, files=first.companions())
    assert again.special == first.special
    assert again.companions() == first.companions()
    assert json.loads(again.companions()["generation_config.json"])["top_p"] == 0.9


def test_load_tokenizer_finds_tokenizer_and_config_among_input_files_by_name(tmp_path: Path) -> None:
    (tmp_path / "t").write_text(make("<x>", "</s>").to_str())
    (tmp_path / "c").write_text('{"eos_token": "<x>"}')

    def load(**urls: str) -> Tokenizer:
        names = {"tokenizer": "tokenizer/tokenizer.a0-12ab.json", "config": "port/tokenizer_config.json"}
        found: Any = [
            SimpleNamespace(name=names.get(key, key), url=str(tmp_path / url)) for key, url in urls.items()
        ]
        return load_tokenizer(found, where="tokenizer")

    assert load(tokenizer="t").end_id == 1
    assert load(config="c", tokenizer="t").end_id == 0
    with pytest.raises(InputError, match=r"the input contains no tokenizer(.|\n)*got: notes"):
        load(notes="c")
    with pytest.raises(InputError, match=r"SentencePiece file, rename it to tokenizer\.model"):
        load(**{"mistral.model.v3": "c"})
