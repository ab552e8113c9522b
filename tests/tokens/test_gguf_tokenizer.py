"""Tokenizers out of the metadata of a GGUF file."""

import json
from pathlib import Path
from typing import Any

import pytest

from tokenmill.errors import FormatError
from tokenmill.tokens.gguf_tokenizer import tokenizer_files, tokenizer_json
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


def test_digits_stand_alone_where_the_model_was_trained_so() -> None:
    assert words("gpt-2", "ab 12") == ["ab", "Ġ", "12"]
    assert words("smollm", "ab 12") == ["ab", "Ġ", "1", "2"]
    assert words("qwen2", "ab 12") == ["ab", "Ġ", "1", "2"]
    assert words("llama-bpe", "ab 12") == ["ab", "Ġ", "12"]


def test_line_ends_before_a_digit_are_one_token() -> None:
    assert words("smollm", "\n\n1") == ["ĊĊ", "1"]


def test_special_tokens_are_known() -> None:
    tokenizer = Tokenizer(tokenizer_json(metadata("smollm"), where="m.gguf"))
    assert tokenizer.end_id == 0
    assert tokenizer.vocab_size == 262


def test_special_tokens_and_the_template_come_along() -> None:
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


def test_unknown_kinds_are_refused() -> None:
    with pytest.raises(FormatError, match=r"unknown rule(.|\n)*smollm(.|\n)*got: tekken"):
        tokenizer_json(metadata("tekken"), where="m.gguf")
    with pytest.raises(FormatError, match=r"an unknown kind(.|\n)*got: t5"):
        tokenizer_json({**metadata("smollm"), "tokenizer.ggml.model": "t5"}, where="m.gguf")


@pytest.mark.parametrize("add_space_prefix", [True, False])
def test_pieces_are_joined_as_sentencepiece_joins_them(tmp_path: Path, add_space_prefix: bool) -> None:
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
