"""A byte-level tokenizer decodes any ids to the text that ``tokenizers`` gives."""

import random

import numpy as np
import pytest
import tokenizers
from tokenizers import AddedToken, decoders, normalizers, pre_tokenizers

from tokenmill.tokens.byte_level import BYTE_OF
from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import Tokenizer

ADDED = ["<think>", "  ", "é", "Ġx", "一 \ufffd", AddedToken("UPPER", normalized=True)]


def make_oracle():
    oracle = tokenizers.Tokenizer(tokenizers.models.BPE())
    oracle.normalizer = normalizers.Lowercase()
    oracle.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    oracle.decoder = decoders.ByteLevel()
    trainer = tokenizers.trainers.BpeTrainer(
        special_tokens=[END_TOKEN, "<|é|>"], initial_alphabet=list(BYTE_OF), show_progress=False
    )
    oracle.train_from_iterator(["grüße 一二三 🙂🙂 \ufffd the end"], trainer)
    oracle.add_tokens(ADDED)
    return oracle


def test_alphabet_is_that_of_tokenizers():
    assert set(BYTE_OF) == set(pre_tokenizers.ByteLevel.alphabet())
    assert sorted(BYTE_OF.values()) == list(range(256))


@pytest.mark.parametrize("skip_special", [False, True])
def test_random_ids_with_partial_characters_and_unknown_ids_decode_as_in_tokenizers(skip_special):
    oracle = make_oracle()
    tokenizer = Tokenizer(oracle.to_str().encode(), is_lazy=True)
    rng = random.Random(0)
    for _ in range(2000):
        ids = rng.choices(range(tokenizer.vocab_size + 3), k=rng.randrange(12))
        expected = oracle.decode(ids, skip_special_tokens=skip_special)
        assert tokenizer.decode(ids, skip_special=skip_special) == expected
        assert tokenizer.decode(np.array(ids, np.uint32), skip_special=skip_special) == expected
