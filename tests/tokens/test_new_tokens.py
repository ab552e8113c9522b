"""A tokenizer with new tokens keeps its old ids, and transformers reads the new ones."""

import json

import pytest
import tokenizers
import transformers
from packaging.version import Version
from small_tokenizers import make

from tokenmill.errors import ConfigError, VersionError
from tokenmill.tokens.new_tokens import NewTokens, add_tokens
from tokenmill.tokens.tokenizer import Tokenizer

DATA = make("<|endoftext|>", added=("<think>",)).to_str().encode()
OLD = Tokenizer(DATA)
FIRST = OLD.vocab_size


def read_by_transformers(tokenizer, folder):
    for name, data in {"tokenizer.json": tokenizer.data, **tokenizer.companions()}.items():
        (folder / name).write_bytes(data)
    return transformers.AutoTokenizer.from_pretrained(folder)


def test_extended_tokenizer_encodes_and_decodes_the_same_in_transformers(tmp_path):
    new = NewTokens(tokens=(" Größe", "猫", "<calc>"), special_tokens=("<|a|>",), stop_tokens=("<|b|>",))
    grown = add_tokens(OLD, new)
    ours = grown.tokenizer
    theirs = read_by_transformers(ours, tmp_path)
    text = "the Größe of 猫<calc>"
    assert ours.encode(text) == theirs.encode(text)
    assert {FIRST, FIRST + 1, FIRST + 2} < set(ours.encode(text))
    assert theirs.decode(theirs.encode(f"{text}<|a|><|b|>"), skip_special_tokens=True) == text
    assert ours.encode("the cat <|a|>") == OLD.encode("the cat <|a|>")
    assert grown.pieces == {FIRST + place: OLD.encode(text) for place, text in enumerate(new.is_special)}
    stops = transformers.GenerationConfig.from_pretrained(tmp_path).eos_token_id
    assert stops == [OLD.end_id, FIRST + 4]


def test_adding_tokens_keeps_ids_declared_only_in_tokenizer_config(tmp_path):
    declared = {"added_tokens_decoder": {str(FIRST): {"content": "<|audio|>", "special": True}}}
    old = Tokenizer(DATA, files={"tokenizer_config.json": json.dumps(declared).encode()})
    grown = add_tokens(old, NewTokens(tokens=("<calc>",))).tokenizer
    assert read_by_transformers(grown, tmp_path).encode("<|audio|><calc>") == [FIRST, FIRST + 1]
    assert grown.encode("<calc>") == [FIRST + 1]


def test_adding_token_to_llama_2_style_tokenizer_introduces_no_extra_spaces():
    vocab = {token: place for place, token in enumerate(["</s>", *"▁abc,"])}
    made = tokenizers.Tokenizer(tokenizers.models.BPE(vocab, []))
    normalizers, decoders = tokenizers.normalizers, tokenizers.decoders
    made.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    made.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1, 0)])
    old = Tokenizer(made.to_str().encode())
    if Version(tokenizers.__version__) < Version("0.23"):
        with pytest.raises(VersionError, match=r"tokenizers>=0\.23"):
            add_tokens(old, NewTokens(tokens=("abc",)))
        pytest.skip("tokenizers 0.22 decodes an added token without the space that its normalizer prepends")
    grown = add_tokens(old, NewTokens(tokens=("abc",)))
    assert grown.tokenizer.encode("a abc, b") == [1, 2, 6, 5, 1, 3]
    assert grown.tokenizer.decode([1, 2, 6, 5, 1, 3]) == "a abc, b"
    assert grown.warnings == ()


@pytest.mark.not_quick
def test_thousands_of_added_tokens_keep_the_fast_encoder():
    grown = add_tokens(OLD, NewTokens(tokens=tuple(f" w{number}" for number in range(2000)))).tokenizer
    assert (grown.encoder, grown.encode(" w1999")) == ("gigatoken", [FIRST + 1999])


def test_add_tokens_warns_about_skipped_and_suspicious_tokens():
    new = NewTokens(tokens=("dog", " cat", "<think>", "dog", "owl "), special_tokens=("<|a|>",))
    grown = add_tokens(OLD, new)
    assert [grown.tokenizer.token(each) for each in grown.pieces] == ["dog", "owl ", "<|a|>"]
    named = [warning.rpartition(": ")[2] for warning in grown.warnings]
    assert named == ["' cat', '<think>'", "'dog'", "'owl '", "'<|a|>'"]


@pytest.mark.parametrize(
    ("listed", "words"),
    [
        ({"tokens": ("dog", "")}, "an empty token"),
        ({"tokens": ("dog",), "stop_tokens": ("dog",)}, "as both an ordinary and a special"),
        ({"tokens": (" cat",)}, "already has all the tokens"),
        ({"tokens": ("<|endoftext|>",)}, "this token, as a special token"),
        ({"special_tokens": ("<think>",)}, "this token, as an ordinary token"),
        ({"tokens": ("Größe",)}, "needs its leading space: ' Größe'"),
        ({"tokens": ("Ġcat",)}, "cannot decode"),
    ],
)
def test_add_tokens_refuses_unusable_tokens(listed, words):
    with pytest.raises(ConfigError, match=words):
        add_tokens(OLD, NewTokens(**listed))


@pytest.mark.parametrize(
    ("tokens", "named"),
    [
        (("dog", "owl", "<calc>"), ["'dog', 'owl'"]),
        (("dog", "<calc>", "</calc>"), []),
        (("dog", " dog", "owl"), []),
        (("猫", "犬"), []),
    ],
)
def test_add_tokens_warns_about_word_list_without_leading_spaces(tokens, named):
    warnings = add_tokens(OLD, NewTokens(tokens=tokens)).warnings
    assert [warning.partition("leading space: ")[2] for warning in warnings] == named
