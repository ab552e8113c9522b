"""Texts with added tokens get the ids of ``tokenizers``, and most of them get these from the fast encoder."""

import random

import pytest
import tokenizers
from tokenizers import AddedToken, normalizers, pre_tokenizers

from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import Tokenizer

ADDED = [
    *(AddedToken(" " * count, normalized=True) for count in (2, 5, 3)),
    AddedToken("<think>", normalized=False),
    AddedToken("a<th", normalized=True),  # it begins further left, but is searched later
    AddedToken("oftext", normalized=False),  # the special token hides it
    AddedToken("<strip>", lstrip=True, rstrip=True),
    AddedToken("word", single_word=True),
]
USUAL = [" ", " ", "  ", "a", "the", "\n", "é", "<think>", "<th", "oftext", "'s", "12"]
RARE = [END_TOKEN, "<strip>", "word", "e\u0301", "\u017f"]


def make_texts(pieces):
    rng = random.Random(0)
    return ["".join(rng.choices(pieces, k=rng.randrange(12))) for _ in range(500)]


def make_tokenizers(normalizer=None, add_prefix_space=False):
    oracle = tokenizers.Tokenizer(tokenizers.models.BPE())
    if normalizer:
        oracle.normalizer = normalizer
    oracle.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=add_prefix_space)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=300, special_tokens=[END_TOKEN], initial_alphabet=alphabet, show_progress=False
    )
    oracle.train_from_iterator(make_texts(USUAL), trainer)
    oracle.add_tokens(ADDED)
    oracle.encode_special_tokens = True
    return Tokenizer(oracle.to_str().encode()), oracle


@pytest.mark.parametrize("add_prefix_space", [False, True])
@pytest.mark.parametrize("normalizer", [None, normalizers.NFC(), normalizers.Lowercase()], ids=str)
def test_ids_of_text_with_added_tokens_match_the_tokenizers_library(normalizer, add_prefix_space):
    ours, oracle = make_tokenizers(normalizer, add_prefix_space)
    texts = make_texts(USUAL * 2 + RARE)
    assert ours.encode_batch(texts) == [oracle.encode(text).ids for text in texts]


def test_only_unusual_texts_fall_back_to_the_slow_tokenizer():
    ours, _ = make_tokenizers(normalizers.NFC())
    before = ours.num_slow_bytes
    ours.encode_flat([*make_texts(USUAL), "é <strip>"])
    assert ours.num_slow_bytes - before == len("é <strip>".encode())
