"""Tokenizers with the traits of published ones take the fast encoder, and get the ids of ``tokenizers``."""

import json
import random
import sys
import unicodedata

import pytest
import tokenizers
from tokenizers import AddedToken, Regex, normalizers
from tokenizers import pre_tokenizers as pre

from tokenmill.tokens.engine import is_fast_safe
from tokenmill.tokens.engine.translation import build_prefix_pattern, list_digits
from tokenmill.tokens.gguf_rules import RULES
from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import Tokenizer

MARK = "\u2581"
PIECES = [
    " ",
    " ",
    "  ",
    "\n",
    "\t",
    "a",
    "the",
    "'s",
    ".",
    "é",
    "e\u0301",
    "\u0338",
    "1",
    "20",
    "²",
    "٣",
    "Ⅷ",
]
PIECES += ["一", "🙂", MARK, "<think>", "<b>", "|||IP|||", END_TOKEN]
BYTES = pre.ByteLevel(add_prefix_space=False)
ONLY_BYTES = pre.ByteLevel(add_prefix_space=False, use_regex=False)
DIGITS = pre.Digits(individual_digits=True)
GPT4 = Regex(RULES["llama-bpe"].parts[0]["pattern"]["Regex"])
MARK_SPACES = normalizers.Replace(" ", MARK)
THINK = AddedToken("<think>", normalized=False)
GEMMA_TOKENS = [AddedToken(text, normalized=False) for text in ("\n", "\n\n", "\t", MARK * 2, "<b>")]


def make_texts(pieces, seed=0):
    rng = random.Random(seed)
    return ["".join(rng.choices(pieces, k=rng.randrange(12))) for _ in range(500)]


def make_oracle(pre_tokenizer=None, normalizer=None, added=(), has_byte_fallback=False, missing=""):
    """Build a tokenizer whose merges cross the borders of words, so that a wrong split changes the ids."""
    oracle = tokenizers.Tokenizer(tokenizers.models.BPE())
    if has_byte_fallback:
        oracle.normalizer = MARK_SPACES
        alphabet = []
    else:
        oracle.pre_tokenizer = ONLY_BYTES
        alphabet = [name for name in pre.ByteLevel.alphabet() if name not in missing]
    trainer = tokenizers.trainers.BpeTrainer(vocab_size=500, initial_alphabet=alphabet, show_progress=False)
    oracle.train_from_iterator(make_texts([piece for piece in PIECES if piece != "🙂"], seed=1), trainer)
    config = json.loads(oracle.to_str()) | {"normalizer": None, "pre_tokenizer": None}
    if has_byte_fallback:
        vocabulary = config["model"]["vocab"]
        vocabulary |= {f"<0x{value:02X}>": len(vocabulary) + value for value in range(256)}
        for name in missing:
            del vocabulary[name]
        config["model"]["byte_fallback"] = True
    oracle = tokenizers.Tokenizer.from_str(json.dumps(config))
    oracle.normalizer = normalizer
    oracle.pre_tokenizer = pre_tokenizer
    oracle.add_special_tokens([END_TOKEN])
    oracle.add_tokens(list(added))
    oracle.encode_special_tokens = True
    return oracle


def assert_same_ids(ours, oracle, texts):
    expected = [oracle.encode(text).ids for text in texts]
    assert ours.encode_batch(texts) == expected
    assert [ours.encode(text) for text in texts] == expected
    for end in ([7], [7, 0]):
        assert ours.encode_flat(texts, end=end).ids.tolist() == [id_ for ids in expected for id_ in ids + end]


def like_sentencepiece(**options):
    return {"has_byte_fallback": True, "added": GEMMA_TOKENS, **options}


def like_tokenizer_model(*symbols):
    prefix = normalizers.Replace(Regex(build_prefix_pattern(symbols)), MARK)
    return like_sentencepiece(normalizer=normalizers.Sequence([MARK_SPACES, prefix]), added=symbols)


FAST = {
    "smollm": {"pre_tokenizer": pre.Sequence([DIGITS, BYTES]), "missing": "\u0104", "added": [THINK]},
    "digits after nfc": {"pre_tokenizer": pre.Sequence([DIGITS, BYTES]), "normalizer": normalizers.NFC()},
    "gpt-2 from gguf": {"pre_tokenizer": pre.Sequence([BYTES])},
    "olmo 1": {"pre_tokenizer": BYTES, "normalizer": normalizers.NFC(), "added": ["  ", "   ", "|||IP|||"]},
    "olmo 2": {"pre_tokenizer": pre.Sequence([pre.Split(GPT4, "removed", invert=True), ONLY_BYTES])},
    "qwen": {
        "pre_tokenizer": pre.Sequence([pre.Split(GPT4, "isolated"), ONLY_BYTES]),
        "normalizer": normalizers.NFC(),
        "added": [THINK],
    },
    "gemma": like_sentencepiece(normalizer=MARK_SPACES, pre_tokenizer=pre.Split(" ", "merged_with_previous")),
    "unused bytes": like_sentencepiece(normalizer=MARK_SPACES, missing=["<0x09>", "<0xFF>"]),
    "normalized symbols": like_sentencepiece(normalizer=MARK_SPACES, added=["\n", "<b>"]),
    "llama 2": like_sentencepiece(normalizer=normalizers.Sequence([normalizers.Prepend(MARK), MARK_SPACES])),
    "mistral": like_sentencepiece(pre_tokenizer=pre.Metaspace(prepend_scheme="first", split=False)),
    "metaspace": like_sentencepiece(pre_tokenizer=pre.Metaspace(prepend_scheme="always")),
    "tokenizer.model": like_sentencepiece(
        normalizer=normalizers.Sequence(
            [MARK_SPACES, normalizers.Replace(Regex(build_prefix_pattern([])), MARK)]
        )
    ),
}


@pytest.mark.parametrize("name", FAST)
def test_fast_encoder_encodes_every_text_with_the_ids_of_tokenizers(name):
    oracle = make_oracle(**FAST[name])
    ours = Tokenizer(oracle.to_str().encode())
    assert_same_ids(ours, oracle, make_texts(PIECES))
    assert (ours.encoder, ours.num_slow_bytes, ours.find_slow_reason()) == ("gigatoken", 0, "")


@pytest.mark.parametrize(
    "options",
    [
        {"pre_tokenizer": BYTES, "normalizer": normalizers.NFC(), "added": ["éa", "<b>", "the"]},
        {
            "pre_tokenizer": BYTES,
            "normalizer": normalizers.NFC(),
            "added": [AddedToken("é", normalized=False)],
        },
        {"pre_tokenizer": pre.ByteLevel(add_prefix_space=True), "added": [" the"]},
        {"pre_tokenizer": pre.Sequence([DIGITS, BYTES]), "added": ["1", "a2", "²", "end", ">a", "a<"]},
        like_sentencepiece(normalizer=MARK_SPACES, added=["a ", MARK * 2]),
        like_tokenizer_model("<b>", f"a{MARK}"),
    ],
    ids=["nfc", "made by nfc", "prefix space", "overlaps", "marks", "symbols"],
)
def test_added_tokens_that_one_search_would_get_wrong_keep_their_ids(options):
    oracle = make_oracle(**options)
    ours = Tokenizer(oracle.to_str().encode())
    assert_same_ids(ours, oracle, make_texts(PIECES))
    assert ours.encoder == "gigatoken"


def test_nfc_orders_and_composes_combining_marks_as_in_tokenizers():
    characters = list(map(chr, range(0x20000)))
    marks = filter(unicodedata.combining, characters)
    texts = [text for mark in marks for text in (f"a{mark}\u0334", f"a\u0345{mark}")]
    composed = filter(unicodedata.decomposition, characters)
    texts += [unicodedata.normalize("NFD", character) for character in composed]
    oracle = make_oracle(**FAST["qwen"])
    ours = Tokenizer(oracle.to_str().encode())
    assert ours.encode_batch(texts) == [oracle.encode(text).ids for text in texts]
    assert ours.encoder == "gigatoken"


def test_only_texts_with_a_byte_that_has_no_token_are_encoded_slowly():
    oracle = make_oracle(**FAST["smollm"])
    ours = Tokenizer(oracle.to_str().encode())
    ours.encode_flat(["the 1", "", "\x04", "٣ a", ".\x04."])
    assert ours.num_slow_bytes == 4
    assert_same_ids(ours, oracle, make_texts([*PIECES, "\x04"]))


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"pre_tokenizer": ONLY_BYTES}, "pre-tokenizer (ByteLevel)"),
        ({"pre_tokenizer": pre.Whitespace()}, "neither byte-level nor has byte fallback"),
        ({"pre_tokenizer": pre.Sequence([pre.Digits(), BYTES])}, "(Digits, ByteLevel)"),
        ({"pre_tokenizer": pre.Sequence([pre.Split(GPT4, "isolated"), DIGITS, ONLY_BYTES])}, "Split, Digits"),
        ({"pre_tokenizer": pre.Sequence([pre.Split(GPT4, "contiguous"), ONLY_BYTES])}, "(Split, ByteLevel)"),
        ({"pre_tokenizer": pre.Sequence([pre.Split(Regex("a"), "isolated"), ONLY_BYTES])}, "Split regexes)"),
        ({"pre_tokenizer": BYTES, "normalizer": normalizers.NFKC()}, "NFKC"),
        (
            {"pre_tokenizer": BYTES, "added": [AddedToken(f"w{n}", single_word=True) for n in range(1001)]},
            "cannot match 1,001 of its added tokens",
        ),
        (like_sentencepiece(normalizer=normalizers.Replace("a", "b"), added=["b"]), "normalizer Replace"),
        (like_tokenizer_model(MARK * 2), "may match the space that is prepended"),
        (like_sentencepiece(normalizer=MARK_SPACES, missing=["<0x04>"]), "lacks the token <0x04>"),
        (like_sentencepiece(normalizer=MARK_SPACES, missing=["<0xD0>"]), "lacks the token <0xD0>"),
    ],
)
def test_unsupported_tokenizer_is_slow_and_gives_the_reason(options, reason):
    oracle = make_oracle(**options)
    ours = Tokenizer(oracle.to_str().encode())
    assert ours.encoder == "tokenizers"
    assert reason in ours.encoder_note
    assert ours.find_slow_reason() == ours.encoder_note


@pytest.mark.slow
def test_listed_digits_are_those_that_tokenizers_splits_off():
    characters = [character for character in map(chr, range(sys.maxunicode + 1)) if is_fast_safe(character)]
    characters = [character for character in characters if not "\ud800" <= character <= "\udfff"]
    split = [character for character in characters if len(DIGITS.pre_tokenize_str(f"a{character}")) == 2]
    assert split == list(filter(is_fast_safe, list_digits()))
    # Digits are found before NFC, so NFC must neither make nor change one.
    nfc = normalizers.NFC()
    changed = "".join(
        text + nfc.normalize_str(text) for text in characters if nfc.normalize_str(text) != text
    )
    assert set(changed).isdisjoint(split)
