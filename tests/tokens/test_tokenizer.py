"""Tokenizers: deterministic training, lossless encoding, and equal ids from both encoders."""

import hashlib
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest
import tokenizers

from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.tokens.engine import Encoded, FastEngine, is_fast_safe
from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import MAX_TRAINED_WORD, Tokenizer, TrainOptions, train

ODD = [
    "",
    " ",
    "\n\n \t\r\n",
    "Grüße, 你好世界! ١٢٣ ½ ⅷ 🙂🏽 e\u0301",
    f"a {END_TOKEN} b",
    "x" * 5000,
    "\u200b\u2028\ufeff\u00a0",
    "\x00\x01\x7f",
]


def texts() -> list[str]:
    draw = random.Random(0)
    sources = sorted(Path(train.__code__.co_filename).parent.glob("*.py"))
    vocabulary = " ".join(source.read_text(encoding="utf-8") for source in sources).split()
    return [" ".join(draw.choices(vocabulary, k=80)) + f" {index * 37}" for index in range(300)]


@pytest.fixture(scope="module")
def tokenizer() -> Tokenizer:
    return train(texts(), vocab_size=600)


def test_added_tokens_that_are_not_special_are_found_in_texts(tokenizer: Tokenizer) -> None:
    made = tokenizers.Tokenizer.from_str(tokenizer.data.decode())
    made.add_tokens([tokenizers.AddedToken("<think>", normalized=False)])
    found = Tokenizer(made.to_str().encode())
    assert found.encoder == "gigatoken"
    ids = found.encode_batch(["a <think> b", "a b"])
    assert ids == [[*found.encode("a "), found.vocab_size - 1, *found.encode(" b")], tokenizer.encode("a b")]


@pytest.mark.not_quick
def test_tokenizer_training_does_not_depend_on_order_of_texts(tokenizer: Tokenizer) -> None:
    assert train(reversed(texts()), vocab_size=600).data == tokenizer.data
    assert tokenizer.vocab_size == 600
    assert tokenizer.sha256 == hashlib.sha256(tokenizer.data).hexdigest()


@pytest.mark.not_quick
def test_tokenizer_training_does_not_depend_on_thread_count_or_hash_seed(
    tokenizer: Tokenizer, tmp_path: Path
) -> None:
    (tmp_path / "texts.txt").write_text("\x1e".join(texts()), encoding="utf-8")
    script = (
        "import sys, pathlib; from tokenmill.tokens.tokenizer import train;"
        "t = pathlib.Path(sys.argv[1]).read_text(encoding='utf-8').split('\\x1e');"
        "print(train(t, vocab_size=600).sha256)"
    )
    for threads, hash_seed in (("1", "1"), ("2", "2")):
        result = subprocess.run(
            [sys.executable, "-c", script, str(tmp_path / "texts.txt")],
            env={**os.environ, "RAYON_NUM_THREADS": threads, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert result.stdout.strip() == tokenizer.sha256


@pytest.mark.not_quick
@pytest.mark.parametrize("byte_fallback", [False, True])
@pytest.mark.parametrize("letters", ["e", "acgt", "\u4f60\u597d\u4e16\u754c"])
def test_tokenizer_training_splits_overlong_word_into_pieces(letters: str, byte_fallback: bool) -> None:
    options = TrainOptions(vocab_size=700, byte_fallback=byte_fallback)
    word = "".join(random.Random(0).choices(letters, k=30 * MAX_TRAINED_WORD))
    pieces = [word[start : start + MAX_TRAINED_WORD] for start in range(0, len(word), MAX_TRAINED_WORD)]
    whole = train([*texts(), word], options=options)
    assert whole.data == train([*texts(), *pieces], options=options).data
    assert whole.decode(whole.encode(word)) == word


@pytest.mark.not_quick
@pytest.mark.parametrize("byte_fallback", [False, True])
def test_tokenizer_training_does_not_split_words_up_to_the_length_limit(
    byte_fallback: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = TrainOptions(vocab_size=700, byte_fallback=byte_fallback)
    everything = [*texts(), "ab" * (MAX_TRAINED_WORD // 2), "=" * MAX_TRAINED_WORD]
    cut = train(everything, options=options).data
    monkeypatch.setattr("tokenmill.tokens.tokenizer.MAX_TRAINED_WORD", 10 * MAX_TRAINED_WORD)
    assert train(everything, options=options).data == cut


def test_interrupted_tokenizer_training_stops_consuming_texts() -> None:
    asked = 0

    def endless() -> Iterator[str]:
        nonlocal asked
        while True:
            asked += 1
            yield "a text"

    def check() -> None:
        raise InterruptedError

    with pytest.raises(InterruptedError):
        train(endless(), vocab_size=300, check=check)
    before = asked
    time.sleep(0.2)
    assert asked == before


def test_gigatoken_encodes_and_agrees_with_tokenizers(tokenizer: Tokenizer) -> None:
    import tokenizers

    assert tokenizer.encoder == "gigatoken"
    plain = tokenizers.Tokenizer.from_str(tokenizer.data.decode())
    plain.encode_special_tokens = True
    samples = texts() + ODD
    expected = [plain.encode(text, add_special_tokens=False).ids for text in samples]
    assert tokenizer.encode_batch(samples) == expected


def test_without_gigatoken_the_ids_are_the_same(
    tokenizer: Tokenizer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "gigatoken", None)
    slow = Tokenizer(tokenizer.data)
    assert slow.encoder == "tokenizers"
    assert slow.encode_batch(ODD) == tokenizer.encode_batch(ODD)


@pytest.mark.parametrize("adds_space", [False, True])
def test_token_ids_of_a_text_do_not_depend_on_other_texts_in_the_batch(tokenizer, adds_space):
    file = json.loads(tokenizer.data)
    file["pre_tokenizer"] = {"type": "ByteLevel", "add_prefix_space": adds_space, "trim_offsets": True}
    file["normalizer"] = {"type": "NFC"}
    fresh = Tokenizer(json.dumps(file).encode())
    assert adds_space or fresh._fast._may_join
    parts = ["", " ", "the", " the  ", "\n", "e", "\u0301", "'", "s", "12"]
    pairs = [text for first in parts for second in parts for text in (first, second)]
    for batch in ([], [""], ODD, pairs, ["a", "b\U0010ffffc", "ü"]):
        for end in ([], [0], [7, 0]):
            encoded = fresh.encode_flat(batch, utf8=[text.encode() for text in batch], end=end)
            expected = [ids + end for ids in fresh._encode_exact(batch)]
            assert [encoded.text(index).tolist() for index in range(len(encoded))] == expected


def test_fast_encoder_is_disabled_on_load_if_it_disagrees_with_tokenizers(
    tokenizer: Tokenizer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FastEngine, "encode", lambda self, inputs, *_: Encoded.of([[1]] * len(inputs)))
    slow = Tokenizer(tokenizer.data)
    assert slow.encoder == "tokenizers"
    assert "give different ids for 7 of 7 texts" in slow.encoder_note
    assert slow.encode_batch(ODD) == slow._encode_exact(ODD)


def test_fast_encoder_is_disabled_when_check_finds_a_mismatching_text(
    tokenizer: Tokenizer, monkeypatch: pytest.MonkeyPatch
) -> None:
    fresh = Tokenizer(tokenizer.data)
    assert fresh.check(texts()) == 0
    assert fresh.encoder == "gigatoken"
    fast = FastEngine.encode

    def wrong_on_numbers(self: FastEngine, inputs: Sequence[str], *_: object) -> Encoded:
        return fast(self, [text.replace("37", "38") for text in inputs])

    monkeypatch.setattr(FastEngine, "encode", wrong_on_numbers)
    assert fresh.check(["37 and", "none"]) == 1
    assert fresh.encoder == "tokenizers"
    assert fresh.check(["37 and"]) == 0
    assert fresh.encode("137") == tokenizer._encode_exact(["137"])[0]


def test_characters_that_gigatoken_classifies_differently_are_encoded_by_tokenizers(
    tokenizer: Tokenizer,
) -> None:
    assert not is_fast_safe("a\u017f")
    assert not is_fast_safe("\u0cdc")  # a letter since Unicode 17
    assert is_fast_safe("Grüße, 你好 ☃ 🙂")
    assert not is_fast_safe("ß" * (1 << 20) + "\u0cdc")
    odd = ["a'\u017f b", "\U00011dc4.a", "plain", "", "\u0c5c'b", "'\u212a"]
    assert tokenizer.encode_batch(odd) == tokenizer._encode_exact(odd)


def seeing() -> Tokenizer:
    """A tokenizer whose merges show where words are cut: marks, blanks and letters join what follows them."""
    value = json.loads(train(["a"], vocab_size=257).data)
    vocabulary = value["model"]["vocab"]
    names = _byte_names()
    pairs = [(names[ord(first)], names[ord(second)]) for first, second in (".a", "'s", "'b")]
    pairs += [(names[ord(first)], names[lead]) for first in ". '1a" for lead in range(0xC2, 0xF5)]
    for left, right in pairs:
        vocabulary[left + right] = len(vocabulary)
    value["model"]["merges"] = [list(pair) for pair in pairs]
    return Tokenizer(json.dumps(value).encode())


def _byte_names() -> dict[int, str]:
    """Byte -> the letter by which byte-level vocabularies name it."""
    plain = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [value for value in range(256) if value not in plain]
    return {value: chr(value) for value in plain} | {
        value: chr(256 + place) for place, value in enumerate(others)
    }


@pytest.mark.slow
def test_gigatoken_and_tokenizers_agree_on_characters_marked_fast_safe() -> None:
    tokenizer = seeing()
    assert tokenizer.encoder == "gigatoken"
    alike = [(0x3400, 0xA000), (0xAC00, 0xD800), (0xD800, 0xF900), (0x20000, 0x110000)]
    codes = [code for code in range(128, 0x20000) if not any(low <= code < high for low, high in alike)]
    codes += [code for low, high in alike for code in range(low, high, 997) if not 0xD800 <= code < 0xE000]
    sure = [letter for letter in map(chr, codes) if is_fast_safe(letter)]
    assert len(sure) > 20_000
    samples = [f"{x}.a .{x} {x}'{x}'s{x}'b1{x}a{x}\n{x} " for x in sure]
    assert tokenizer.check(samples) == 0


def test_gigatoken_and_tokenizers_disagree_on_letters_new_in_unicode_17() -> None:
    tokenizer = seeing()
    assert tokenizer._fast is not None
    for letter in ("\u0c5c", "\U00011dc4"):  # letters since Unicode 17
        text = f"{letter}.a '{letter} x"
        assert tokenizer._fast.encode([text]).ids.tolist() != tokenizer._encode_exact([text])[0]


@pytest.mark.not_quick
@pytest.mark.parametrize("digits", ["triples", "whole"])
def test_digits_option_groups_digits_in_triples_or_whole_numbers(digits: str) -> None:
    options = TrainOptions(vocab_size=600, digits=digits)  # type: ignore[arg-type]  # one of the literals
    trained = train([*texts(), *["20242024 " * 50] * 20], options=options)
    tokens = [trained.token(token_id) for token_id in trained.encode("20242024")]
    assert tokens == (["202", "420", "24"] if digits == "triples" else ["20242024"])


@pytest.mark.not_quick
def test_byte_fallback_tokenizer_is_lossless_and_encodes_unknown_characters_as_bytes(tmp_path: Path) -> None:
    options = TrainOptions(vocab_size=700, byte_fallback=True, special_tokens=("</s>", "<pad>"))
    trained = train([*texts(), "größer"], options=options)
    assert train(reversed([*texts(), "größer"]), options=options).data == trained.data
    for text in (*ODD, "<0x41>", "</s>", "größer", "龘"):
        assert trained.decode(trained.encode(text)) == text
    assert [trained.token(token_id) for token_id in trained.encode("龘")] == ["<0xE9>", "<0xBE>", "<0x98>"]
    assert "ö" in [trained.token(token_id) for token_id in trained.encode("ö")]
    assert (trained.token(0), trained.token(1), trained.token(2)) == ("</s>", "<pad>", "<0x00>")


def test_invalid_tokenizer_training_options_are_refused() -> None:
    with pytest.raises(ConfigError, match="invalid tokenizer options"):
        TrainOptions(vocab_size=600, digits="none")  # type: ignore[arg-type]  # what is tested
    with pytest.raises(ConfigError, match="invalid tokenizer options"):
        TrainOptions(vocab_size=600, special_tokens=())


def test_encode_spans_returns_ids_with_character_offsets_from_start_to_end_of_text(
    tokenizer: Tokenizer,
) -> None:
    text = "Grüße 🙂 the"
    ids, places = tokenizer.encode_spans(text)
    assert ids == tokenizer.encode(text)
    assert (places[0][0], places[-1][1]) == (0, len(text))
    assert all(start <= end for start, end in places)


def test_encoded_batch_supports_adding_begin_and_end_tokens_and_selecting_texts() -> None:
    begun = Encoded.of([[1, 2], [], [3]]).with_end(9, (7, 8))
    assert (begun.ids.tolist(), begun.ends.tolist()) == ([7, 8, 1, 2, 9, 7, 8, 9, 7, 8, 3, 9], [5, 8, 12])
    encoded = Encoded.of([[1, 2], [], [3]]).with_end(9)
    assert encoded.ids.tolist() == [1, 2, 9, 9, 3, 9]
    assert [encoded.text(index).tolist() for index in range(3)] == [[1, 2, 9], [9], [3, 9]]
    some = encoded.select(np.array([True, False, True]))
    assert (some.ids.tolist(), some.ends.tolist()) == ([1, 2, 9, 3, 9], [3, 5])
    none = Encoded.of([])
    assert (len(none), len(none.with_end(1).ids)) == (0, 0)


@pytest.mark.parametrize("text", ODD)
def test_decoding_encoded_text_returns_the_original(tokenizer: Tokenizer, text: str) -> None:
    assert tokenizer.decode(tokenizer.encode(text)) == text


def test_tokenizer_encodes_each_digit_as_its_own_token_by_default(tokenizer: Tokenizer) -> None:
    tokens = [tokenizer.token(token_id) for token_id in tokenizer.encode("in 2024 and 1999")]
    digits = [token for token in tokens if any(letter.isdigit() for letter in token)]
    assert digits == list("20241999")


def test_end_token_string_in_text_is_not_encoded_as_the_end_token(tokenizer: Tokenizer) -> None:
    assert tokenizer.end_id == 0
    assert tokenizer.token(0) == END_TOKEN
    assert tokenizer.end_id not in tokenizer.encode(f"{END_TOKEN} before {END_TOKEN}")


def test_decode_with_skip_special_omits_special_tokens(tokenizer: Tokenizer) -> None:
    ids = [*tokenizer.encode("word"), tokenizer.end_id]
    assert tokenizer.decode(ids) == f"word{END_TOKEN}"
    assert tokenizer.decode(ids, skip_special=True) == "word"


def test_tokenizer_loads_from_file_and_missing_file_raises_input_error(
    tokenizer: Tokenizer, tmp_path: Path
) -> None:
    path = tmp_path / "tokenizer.json"
    path.write_bytes(tokenizer.data)
    assert Tokenizer.load(str(path)).sha256 == tokenizer.sha256
    with pytest.raises(InputError, match="not found"):
        Tokenizer.load(str(tmp_path / "none.json"))


@pytest.mark.parametrize("data", [b"", b"{}", b"\xff\xfe", b'{"model": 1}'])
def test_invalid_tokenizer_json_raises_format_error(data: bytes) -> None:
    with pytest.raises(FormatError, match=r"not a valid tokenizer\.json"):
        Tokenizer(data)


def test_end_token_missing_from_vocabulary_is_refused(tokenizer: Tokenizer) -> None:
    with pytest.raises(ConfigError, match=r"no such token(.|\n)*</s>(.|\n)*endoftext"):
        Tokenizer(tokenizer.data, end_token="</s>")


def test_looking_up_token_id_outside_vocabulary_raises_config_error(tokenizer: Tokenizer) -> None:
    with pytest.raises(ConfigError, match="no such token id"):
        tokenizer.token(600)


def test_tokenizer_training_refuses_vocab_size_below_257() -> None:
    with pytest.raises(ConfigError, match="at least 257"):
        train(["text"], vocab_size=256)


def test_tokenizer_training_refuses_empty_input() -> None:
    with pytest.raises(InputError, match="no texts"):
        train([], vocab_size=300)
