"""Tokenizers built from the metadata of a GGUF file."""

import hashlib
import json
from pathlib import Path
from typing import Any

import pytest

from tokenmill.errors import FormatError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.tokens.files import load_gguf_tokenizer
from tokenmill.tokens.gguf_rules import RULES
from tokenmill.tokens.gguf_tokenizer import tokenizer_files, tokenizer_json
from tokenmill.tokens.gguf_vocabulary import vocabulary
from tokenmill.tokens.origins import tokenizer_at
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

LETTERS = [chr(code) for code in (*range(33, 127), *range(161, 173), *range(174, 256))]
LETTERS += [chr(256 + place) for place in range(256 - len(LETTERS))]


def metadata(rule: str) -> dict[str, Any]:
    """A tokenizer of all bytes that joins digits and line ends."""
    merges = ["1 2", "Ċ Ċ", "ĊĊ 1", "a b"]
    tokens = ["<|endoftext|>", *LETTERS, *(merge.replace(" ", "") for merge in merges), "<user>"]
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": rule,
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [3, *([1] * (len(tokens) - 2)), 4],
        "tokenizer.ggml.merges": merges,
    }


def words(rule: str, text: str) -> list[str]:
    data = tokenizer_json(metadata(rule), where="m.gguf")
    tokens = list(json.loads(data)["model"]["vocab"])
    tokenizer = Tokenizer(data)
    ids = tokenizer.encode(text)
    assert tokenizer.decode(ids) == text
    return [tokens[index] for index in ids]


def test_gguf_pre_tokenizer_splits_digits_singly_only_for_smollm_and_qwen2() -> None:
    assert words("gpt-2", "ab 12") == ["ab", "Ġ", "12"]
    assert words("smollm", "ab 12") == ["ab", "Ġ", "1", "2"]
    assert words("qwen2", "ab 12") == ["ab", "Ġ", "1", "2"]
    assert words("llama-bpe", "ab 12") == ["ab", "Ġ", "12"]


def test_smollm_pre_tokenizer_keeps_newlines_before_a_digit_together() -> None:
    assert words("smollm", "\n\n1") == ["ĊĊ", "1"]


def test_gguf_tokenizer_has_expected_end_token_and_vocab_size() -> None:
    tokenizer = Tokenizer(tokenizer_json(metadata("smollm"), where="m.gguf"))
    assert tokenizer.end_id == 0
    assert tokenizer.vocab_size == 262


def test_gguf_tokenizer_imports_special_tokens_and_chat_template() -> None:
    values = {"bos_token_id": 5, "eos_token_id": 6}
    named = {f"tokenizer.ggml.{key}": value for key, value in values.items()}
    own = {**metadata("llama-bpe"), **named, "tokenizer.chat_template": "{{ messages }}"}
    for add, begin in ((None, (5,)), (True, (5,)), (False, ())):
        reported = {} if add is None else {"tokenizer.ggml.add_bos_token": add}
        files = tokenizer_files({**own, **reported}, where="m.gguf")
        found = Tokenizer(files["tokenizer.json"], files=files).special
        assert (found.end_id, found.stop_ids, found.begin_id, found.begin) == (6, (6, 0), 5, begin)
        assert found.chat_template == "{{ messages }}"
    plain = tokenizer_files(metadata("smollm"), where="m.gguf")
    assert plain["tokenizer.json"] == tokenizer_json(metadata("smollm"), where="m.gguf")
    assert Tokenizer(plain["tokenizer.json"], files=plain).special.begin == ()


def test_unknown_gguf_pre_tokenizer_or_tokenizer_model_is_refused() -> None:
    with pytest.raises(FormatError, match=r"unknown pre-tokenizer(.|\n)*smollm(.|\n)*got: next-year"):
        tokenizer_json(metadata("next-year"), where="m.gguf")
    with pytest.raises(FormatError, match=r"an unknown kind(.|\n)*got: t5"):
        tokenizer_json({**metadata("smollm"), "tokenizer.ggml.model": "t5"}, where="m.gguf")


@pytest.mark.not_quick
@pytest.mark.parametrize("add_space_prefix", [True, False])
def test_gguf_llama_tokenizer_gives_same_ids_as_sentencepiece(tmp_path: Path, add_space_prefix: bool) -> None:
    sentencepiece = pytest.importorskip("sentencepiece")
    texts = Path(tokenizer_json.__code__.co_filename).read_text(encoding="utf-8").splitlines()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(texts),
        model_prefix=str(tmp_path / "m"),
        model_type="bpe",
        vocab_size=600,
        byte_fallback=True,
        normalization_rule_name="identity",
        remove_extra_whitespaces=False,
        add_dummy_prefix=add_space_prefix,
        user_defined_symbols=["<user>"],
        minloglevel=2,
    )
    pieces = sentencepiece.SentencePieceProcessor(model_file=str(tmp_path / "m.model"))
    kinds = ((pieces.is_unknown, 2), (pieces.is_control, 3), (pieces.is_byte, 6))
    places = range(pieces.get_piece_size())
    types = [next((kind for is_so, kind in kinds if is_so(place)), 1) for place in places]
    types[pieces.piece_to_id("<user>")] = 4
    values = {
        "model": "llama",
        "tokens": [pieces.id_to_piece(place) for place in places],
        "scores": [pieces.get_score(place) for place in places],
        "token_type": types,
        "bos_token_id": pieces.bos_id(),
        "eos_token_id": pieces.eos_id(),
        "add_space_prefix": add_space_prefix,
    }
    files = tokenizer_files({f"tokenizer.ggml.{key}": value for key, value in values.items()}, where="m.gguf")
    tokenizer = Tokenizer(files["tokenizer.json"], files=files)
    assert (tokenizer.end_id, tokenizer.special.begin) == (pieces.eos_id(), (pieces.bos_id(),))
    for text in (*texts, "  two  spaces\n\n\ttab", "Grüße, 東京 🚀!", "x", "type_type_type", ""):
        ids = tokenizer.encode(text)
        assert ids == pieces.encode(text), text
        assert tokenizer.decode(ids) == text


def with_tokens(types: dict[str, int], rule: str = "gpt-2", template: str = "", **ids: str) -> dict[str, Any]:
    """Metadata with further tokens of these types; ``ids`` names some of them, as eos="</s>"."""
    found = metadata(rule) | ({"tokenizer.chat_template": template} if template else {})
    found["tokenizer.ggml.tokens"] += types
    found["tokenizer.ggml.token_type"] += types.values()
    place = found["tokenizer.ggml.tokens"].index
    return found | {f"tokenizer.ggml.{name}_token_id": place(token) for name, token in ids.items()}


def of_characters(kind: str, types: dict[str, int], **values: Any) -> dict[str, Any]:
    """Metadata of a tokenizer with byte fallback."""
    types = {"<unk>": 2, "<s>": 3, **{f"<0x{byte:02X}>": 6 for byte in range(256)}, **types}
    own = {"model": kind, "tokens": list(types), "token_type": list(types.values()), "bos_token_id": 1}
    own |= {"scores": [0.0] * len(types), "eos_token_id": len(types) - 1, "unknown_token_id": 0, **values}
    return {f"tokenizer.ggml.{key}": value for key, value in own.items()}


def loaded(values: dict[str, Any], folder: Path | None = None) -> Tokenizer:
    beside = {path.name: str(path) for path in folder.iterdir()} if folder else {}
    return load_gguf_tokenizer(values, beside, where="m.gguf")


def stops(tokenizer: Tokenizer) -> list[str]:
    return [tokenizer.token(each) for each in tokenizer.special.stop_ids]


@pytest.mark.parametrize(
    ("rule", "wanted"),
    [
        ("olmo", "it|'s| myURL|:/|\n|12345| e|\u0301|t東京x"),
        ("refact", "it|'s| myURL|:/|\n|1|2|3|4|5| e|\u0301|t東京x"),
        ("dbrx", "it|'s| myURL|:/\n|123|45| e|\u0301t東京x"),
        ("qwen35", "it|'s| myURL|:/\n|1|2|3|4|5| e\u0301t東京x"),
        ("gpt-4o", "it's| my|URL|:/\n|123|45| e\u0301t東京x"),
        ("tekken", "it|'s| my|URL|:/\n|1|2|3|4|5| e\u0301t東京x"),
    ],
)
def test_gguf_pre_tokenizer_splits_text_into_expected_words(rule: str, wanted: str) -> None:
    assert split(rule, wanted.replace("|", "")) == wanted


def split(rule: str, text: str) -> str:
    found = loaded(metadata(rule)).backend().pre_tokenizer.pre_tokenize_str(text)
    return "|".join(text[start:end] for _, (start, end) in found)


def test_deepseek_pre_tokenizers_split_chinese_characters_from_other_text() -> None:
    assert split("deepseek-v3", "a東京x.com 12345") == "a|東京|x|.com| |123|45"
    assert split("deepseek-llm", "a東京x.com 12345") == "a|東京|x|.|com| |12345"
    assert split("deepseek-coder", "a東京x.com 12") == "a|東京|x|.|com| |1|2"


def test_every_gguf_pre_tokenizer_is_lossless_and_round_trips_through_export() -> None:
    text = "It's 12345 Grüße,\r\n\n  東京 🚀 e\u0301 ab "
    for name in {id(rule): name for name, rule in RULES.items()}.values():
        tokenizer = loaded(metadata(name))
        decoded = tokenizer.decode(tokenizer.encode(text))
        assert decoded == (text.replace("e\u0301", "\u00e9") if name == "qwen35" else text), name
        assert RULES[vocabulary(tokenizer, 262, where="t")["tokenizer.ggml.pre"]].parts == RULES[name].parts


def test_gpt_neox_tokenizer_from_gguf_normalizes_to_nfc() -> None:
    values = metadata("olmo")
    values["tokenizer.ggml.tokens"].insert(1, "<|padding|>")
    values["tokenizer.ggml.token_type"].insert(1, 3)
    tokenizer = loaded(values)
    assert tokenizer.encode("e\u0301") == tokenizer.encode("\u00e9")


def test_legacy_tokenizer_json_with_nfc_normalizer_exports_to_gguf() -> None:
    content = json.loads(tokenizer_json(metadata("qwen2"), where="m.gguf")) | {"normalizer": {"type": "NFC"}}
    del content["model"]["type"]
    assert (
        vocabulary(Tokenizer(json.dumps(content).encode()), 262, where="t")["tokenizer.ggml.pre"] == "qwen2"
    )


def test_tokenizers_imported_from_gguf_match_golden_hash() -> None:
    rules = ("gpt-2", "smollm", "llama-bpe", "smaug-bpe", "qwen2")
    data = b"".join(tokenizer_json(metadata(rule), where="m.gguf") for rule in rules)
    assert hashlib.sha256(data).hexdigest()[:16] == "195ec5f7a1ffec1a"


def test_stop_tokens_are_derived_from_gguf_metadata() -> None:
    harmony = dict.fromkeys(("<|end|>", "<|return|>", "<|call|>"), 3)
    found = loaded(with_tokens(harmony, "gpt-4o", eos="<|return|>", eot="<|end|>"))
    assert stops(found) == ["<|return|>", "<|endoftext|>", "<|call|>"]
    assert stops(loaded(with_tokens({"<|end|>": 3, "<|file_sep|>": 3}))) == [
        "<|endoftext|>",
        "<|end|>",
        "<|file_sep|>",
    ]
    for kind in (1, 4):
        assert stops(loaded(with_tokens({"</s>": kind, "<EOT>": 1}))) == ["<|endoftext|>"]
    undeclared = with_tokens({"<|im_end|>": 1, "<end_of_turn>": 4}, template="<|im_end|>")
    assert stops(loaded(undeclared)) == ["<|endoftext|>", "<|im_end|>", "<end_of_turn>"]


@pytest.mark.parametrize(
    ("architecture", "name", "spaces"),
    [("phi3", "Phi 3.5", []), ("llama", "My-Phi-3", []), ("llama", "Zephyr", ["▁", "<0x0A>"])],
)
def test_phi3_special_tokens_absorb_following_whitespace(
    architecture: str, name: str, spaces: list[str]
) -> None:
    values = of_characters("llama", {"▁": 1, "i": 1, "<|user|>": 3, "<|end|>": 3})
    values |= {"general.architecture": architecture, "general.name": name}
    tokenizer = loaded(values | {"tokenizer.chat_template": "<|user|>\n{{ messages[0].content }}<|end|>"})
    ids = prompt_ids(tokenizer, [{"role": "user", "content": "i"}])
    assert [tokenizer.token(each) for each in ids] == ["<|user|>", *(spaces or ["▁"]), "i", "<|end|>"]


def test_gemma4_gguf_tokenizer_encodes_and_round_trips_through_export() -> None:
    types = {"▁": 1, "a": 1, "▁a": 1, '<|"|>': 4, "<|tool_response>": 4, "</s>": 1, "<turn|>": 3}
    tokenizer = loaded(of_characters("gemma4", types, merges=["▁ a"], add_bos_token=False))
    assert [tokenizer.token(each) for each in prompt_ids(tokenizer, "a a!")] == ["<s>", "a", "▁a", "<0x21>"]
    assert stops(tokenizer) == ["<turn|>", "<|tool_response>"]
    assert len(tokenizer.encode('<|"|>')) == 5
    assert tokenizer.decode(tokenizer.encode(" a ü")) == " a ü"
    again = loaded(vocabulary(tokenizer, tokenizer.vocab_size, where="t"))
    assert (again.encode("a a ü"), again.special) == (tokenizer.encode("a a ü"), tokenizer.special)


def test_damaged_gguf_tokenizer_metadata_is_refused() -> None:
    with pytest.raises(FormatError, match=r"damaged(.|\n)*eos_token_id = 999"):
        loaded(metadata("gpt-2") | {"tokenizer.ggml.eos_token_id": 999})
    with pytest.raises(FormatError, match="has no merges"):
        loaded({key: value for key, value in metadata("gpt-2").items() if "merges" not in key})


@pytest.mark.parametrize("rule", ["qwen2", "next-year"])
def test_matching_tokenizer_json_next_to_gguf_is_used_with_gguf_template_and_stop_tokens(
    tmp_path: Path, rule: str
) -> None:
    original = tokenizer_json(with_tokens({"<|im_end|>": 3, "<stop>": 3}), where="t")
    (tmp_path / "tokenizer.json").write_bytes(original)
    (tmp_path / "chat_template.jinja").write_text("of the base model")
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": 263}')
    values = with_tokens({"<|im_end|>": 3, "<stop>": 3, "[PAD264]": 4}, rule, "own", eos="<|im_end|>")
    found = loaded(values, tmp_path)
    assert (found.data, found.special.chat_template) == (original, "own")
    assert stops(found) == ["<|im_end|>", "<|endoftext|>", "<stop>"]


@pytest.mark.parametrize("kind", ["other ids", "fewer tokens", "more tokens", "no JSON"])
def test_mismatched_tokenizer_json_next_to_gguf_is_ignored_with_warning(
    tmp_path: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    own = with_tokens({"ba": 1})
    foreign = {
        "other ids": own | {"tokenizer.ggml.tokens": own["tokenizer.ggml.tokens"][::-1]},
        "fewer tokens": metadata("gpt-2"),
        "more tokens": with_tokens({"ba": 1, "<new>": 3}),
    }
    data = tokenizer_json(foreign[kind], where="t") if kind in foreign else b"<html>"
    (tmp_path / "tokenizer.json").write_bytes(data)
    assert loaded(own, tmp_path).sha256 == loaded(own).sha256
    assert "has different tokens than m.gguf" in caplog.text
    if kind != "more tokens":
        with pytest.raises(
            FormatError, match=r"unknown pre-tokenizer, and the tokenizer\.json in its folder belongs to"
        ):
            loaded(own | {"tokenizer.ggml.pre": "next-year"}, tmp_path)


def test_plan_does_not_assume_tokenizer_json_next_to_gguf_belongs_to_the_model(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_bytes(tokenizer_json(metadata("gpt-2"), where="t"))
    for weights, is_known in (("model.safetensors", True), ("model.gguf", False)):
        files = {name: str(tmp_path / name) for name in (weights, "tokenizer.json")}
        entry = "tokenmill.training.checkpointing.pretrained.run_import"
        origin = InputOrigin(entry=entry, inputs={"model": InputOrigin(files=files.copy)})
        assert (tokenizer_at(origin) is not None) == is_known
