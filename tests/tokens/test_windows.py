"""Long texts are encoded in windows, with the ids and spans that ``tokenizers`` gives the whole text."""

import itertools
import json
import random

import numpy as np
import pytest
import tokenizers
from tokenizers import AddedToken, models, normalizers, pre_tokenizers, trainers
from tools.lib.fuzzing.generators import CHARACTERS, PROSE
from tools.lib.fuzzing.texts import FRAGMENTS, draw_genes

from tokenmill.tokens import engine
from tokenmill.tokens.engine import windows
from tokenmill.tokens.gguf_rules import RULES
from tokenmill.tokens.tokenizer import Tokenizer, train

WINDOW = 4096
UNITS = [unit.decode(errors="replace") for unit in (*CHARACTERS, *FRAGMENTS)] + [
    "<left>",
    "<right>",
    "a b",
    PROSE,
]
RULE_NAMES = list({id(rule): name for name, rule in reversed(RULES.items())}.values())


def draw_text(seed, size=3 * WINDOW):
    draw = random.Random(seed)
    counts = draw.choice([(1,), (1, 1, 1, 7), (1, 1, 1, 40), (1, 1, 1, 1, 300), (1, 1, 5000)])
    text = ""
    while len(text) < size:
        text += draw.choice(UNITS) * draw.choice(counts)
    return text[:size]


def make(kind):
    made = tokenizers.Tokenizer(models.BPE())
    trainer = trainers.BpeTrainer(vocab_size=500, show_progress=False, max_token_length=12)
    if kind in RULES:
        parts = {"type": "Sequence", "pretokenizers": list(map(dict, RULES[kind].parts))}
        made = tokenizers.Tokenizer.from_str(json.dumps(json.loads(made.to_str()) | {"pre_tokenizer": parts}))
        made.normalizer = normalizers.NFC()
    elif kind == "llama2":
        made.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    elif kind == "digits_from_the_right":
        made.pre_tokenizer = pre_tokenizers.Split(tokenizers.Regex(r"\d{1,3}(?=(?:\d{3})*\b)| "), "isolated")
    else:
        made = tokenizers.Tokenizer(models.Unigram())
        made.pre_tokenizer = pre_tokenizers.Metaspace()
        trainer = trainers.UnigramTrainer(vocab_size=300, show_progress=False, unk_token="?")
    texts = [PROSE, draw_genes(0, 5, 50), *(unit * 8 for unit in UNITS), "\n  \n", draw_text(2, 1000)]
    made.train_from_iterator(texts, trainer)
    made.add_tokens(["<think>", "a b", AddedToken("<left>", lstrip=True), AddedToken("<right>", rstrip=True)])
    return made


class Watched:
    """A tokenizer that records the most characters that it got at once."""

    def __init__(self, backend):
        self.backend = backend
        self.model = backend.model
        self.max_characters = 0

    def encode(self, text, **options):
        self.max_characters = max(self.max_characters, len(text))
        return self.backend.encode(text, **options)

    def encode_batch_fast(self, texts, **options):
        self.max_characters = max(self.max_characters, sum(map(len, texts)))
        return self.backend.encode_batch_fast(texts, **options)


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_CHARACTERS", WINDOW)
    monkeypatch.setattr(windows, "_MARGINS_PER_WINDOW", 128)


@pytest.mark.slow_except("gpt-2", "llama-bpe", "llama2", "unigram")
@pytest.mark.parametrize("kind", [*RULE_NAMES, "llama2", "unigram", "digits_from_the_right"])
def test_windowed_encoding_gives_same_ids_and_spans_as_encoding_whole_text(kind):
    backend = make(kind)
    runs = ["a\n" + " " * 9000 + "\n", "a" + "\n" * 9000 + "<left>", "<right>" + "\n" * 9000, "7" * 9001, ""]
    for text in [*runs, *map(draw_text, range(12))]:
        whole = backend.encode(text)
        rows = windows.encode_in_windows(backend, text, with_spans=True)
        assert rows[:, 0].tolist() == whole.ids
        assert list(map(tuple, rows[:, 1:].tolist())) == whole.offsets
        assert windows.encode_texts(backend, [text])[0].tolist() == whole.ids


@pytest.mark.parametrize("kind", ["gpt-2", "llama-bpe", "llama2"])
def test_encoding_windows_stay_bounded_for_text_without_spaces(kind):
    watched = Watched(make(kind))
    for text in (PROSE * 200, draw_genes(1, 1, 20_000), "語한,<think>" * 2000):
        assert windows.encode_texts(watched, [text])[0].tolist() == watched.backend.encode(text).ids
    assert watched.max_characters == WINDOW


@pytest.mark.parametrize("rare", ["\U0010fffe", "<think>"])
def test_slow_tokenizer_receives_large_batches_in_bounded_pieces(rare):
    backend = train([PROSE], vocab_size=300).backend()
    backend.add_tokens(["<think>"])
    tokenizer = Tokenizer(backend.to_str().encode())
    watched = tokenizer._tokenizer = Watched(backend)
    texts = ["", PROSE * 400 + rare, "", *[PROSE + rare] * 400, PROSE]
    assert tokenizer.encode_batch(texts) == [backend.encode(text).ids for text in texts]
    assert tokenizer.find_token_ends(texts[1]).tolist() == [
        end for _, end in backend.encode(texts[1]).offsets
    ]
    assert 0 < watched.max_characters <= 2 * WINDOW


def test_has_huge_word_detects_unbroken_run_but_not_long_punctuated_text():
    assert engine.has_huge_word("> a gene\n" + "acgt" * 600_000)
    assert not engine.has_huge_word("語語語。" * 600_000)


@pytest.mark.parametrize(("growth_per_character", "num_encoders"), [(0, 1), (1, 2), (5, 10)])
def test_fast_encoder_is_recreated_when_process_memory_grows(monkeypatch, growth_per_character, num_encoders):
    monkeypatch.setattr(engine, "_BLOCK_CHARACTERS", len(PROSE))
    monkeypatch.setattr(engine, "_MIN_CACHE_BYTES", 2 * len(PROSE))
    monkeypatch.setattr(engine, "_MAX_CACHE_BYTES", 8 * len(PROSE))
    encoders = []
    monkeypatch.setattr(
        engine, "read_private_bytes", lambda: len(encoders) * len(PROSE) * growth_per_character
    )
    tokenizer = train([PROSE], vocab_size=300)
    fast = engine.FastEngine.load_translated(tokenizer.data, tokenizer.backend())
    for _ in range(10):
        assert fast.encode([PROSE]).ids.tolist() == tokenizer.backend().encode(PROSE).ids
        encoders.append(fast._encoder)
    assert len(set(map(id, encoders))) == num_encoders


@pytest.mark.parametrize("block_bytes", [1, 2, 7, 1 << 20])
def test_stripping_common_characters_keeps_every_character_that_may_be_unsafe(monkeypatch, block_bytes):
    monkeypatch.setattr(engine, "_BLOCK_CHARACTERS", block_bytes)
    common = "".join(map(chr, [*range(0x80), *range(0x2000, 0x2040)]))
    assert engine.is_fast_safe(common)
    text = "\u2065".join(common) + "\u212a\u1000\u3000\x80\U00022000\u017f\u2040\u201c"
    kept = engine.strip_common(text.encode())
    rare = [character for character in text if character not in common]
    assert [character for character in kept if character not in common] == rare
    assert block_bytes < len(text) or list(kept) == rare


@pytest.mark.parametrize("length", [2, 3000])
def test_selecting_encoded_texts_gives_their_ids_for_every_mask(length):
    texts = [list(range(start, start + length * (start % 3))) for start in range(1, 6)]  # one is empty
    for chosen in itertools.product([False, True], repeat=len(texts)):
        selected = engine.Encoded.of(texts).select(np.array(chosen))
        found = [selected.text(index).tolist() for index in range(len(selected))]
        assert found == list(itertools.compress(texts, chosen))
        assert (selected.ids.dtype, len(selected.ids)) == (np.uint32, sum(map(len, found)))
