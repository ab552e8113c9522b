"""Parsers of a document's text: words, filters, personal data and the tokenizer."""

import dataclasses
import random
from pathlib import Path

import numpy as np
from tools.lib.fuzzing.generators import PROSE, Target, repeat, split_fragments

from tokenmill.data.builtin_blocks import BLOCKS
from tokenmill.data.dedup import minhash
from tokenmill.data.document import Document, to_line
from tokenmill.data.filters.pii import Pii, PiiConfig
from tokenmill.data.words import lexicon, split_words, word_hash
from tokenmill.tokens.tokenizer import Tokenizer, train

_PERSONAL = "Write to ann.lee@valley.net, call +49 30 1234567 or ask 8.8.4.4 and 2a00:1450::8a.\n"
_MARKDOWN = "# Title\n\n- one [1]\n\n```py\nkey = 'a'\n```\n\n| a | b |\n|---|---|\n| 1 | $x^2$ |\n\n"
_EXAMPLES = [
    text.encode()
    for text in (PROSE * 6, _PERSONAL + _MARKDOWN + PROSE * 4, "Grüße, 河流经过老城。 U.S. (e.g.)")
]
FRAGMENTS = split_fragments(
    "the ¦n't¦'s¦U.S.¦...¦--¦(¦)¦[¦]¦{¦!¦?¦@¦a@b.org¦1."
    "¦1,5¦::¦a:¦+1 ¦4111 1111 1111 1111¦8.8.8.8¦http://¦www.¦`¦```"
    "¦\n```\n¦$¦$$¦|¦\n|a|¦\n- ¦\n> ¦#¦*¦\n\n¦    ¦•¦…¦[1]"
    "¦&amp;¦Ã©¦<¦>¦<think>¦<|endoftext|>¦password=¦-----BEGIN "
)
_UNITS = {"word": b"a", "dots": b"a.", "at_signs": b"a@", "digits": b"1 ", "brackets": b"(", "lines": b" \n"}
_SHAPES = {name: repeat(_PERSONAL.encode(), unit) for name, unit in _UNITS.items()}
_BLOCKS = (
    *("gopher_repetition", "gopher_quality", "c4_quality", "c4_paragraphs", "fineweb_quality", "citations"),
    *("code_quality", "secrets", "structure_quality", "symbol_lines", "web_lines"),
)
"""The blocks that parse a text with tokenmill's own code and need no model."""
_MAX_COMPARED_CHARACTERS = 60
"""The kernels divide very long chunks first, which the rules in Python do not."""


def words(folder: Path) -> Target:
    """The kernels find the words that the rules in Python find."""

    def parse(data: bytes) -> None:
        text = data.decode(errors="replace")
        hashes = lexicon().words(text).hashes
        if len(text) < 500 and all(len(chunk) <= _MAX_COMPARED_CHARACTERS for chunk in text.split()):
            assert hashes.tolist() == list(map(word_hash, split_words(text)))
        other = lexicon("unicode").words(text)
        assert len(other.hashes) <= len(text)

    return Target(parse=parse, examples=_EXAMPLES, fragments=FRAGMENTS, shapes=_SHAPES)


def filters(folder: Path) -> Target:
    """Each filter keeps a document that can be written, or counts it as dropped; MinHash takes any text."""
    configs = {dataclasses.fields(config)[0].default: config for config in BLOCKS}
    blocks = [BLOCKS[configs[kind]](configs[kind]()) for kind in _BLOCKS]
    hasher = minhash.MinHasher(minhash.SignaturesConfig())

    def parse(data: bytes) -> None:
        text = data.decode(errors="replace")
        hasher.hash(Document("a", text), (0, 0), np.zeros(hasher.num_bands, np.uint64))
        for block in blocks:
            block.tally.dropped.clear()
            lines = list(map(to_line, block.process(iter([Document("a.py", text)]))))
            assert len(lines) + sum(block.tally.dropped.values()) == 1

    return Target(parse=parse, examples=_EXAMPLES, fragments=FRAGMENTS, shapes=_SHAPES)


def pii(folder: Path) -> Target:
    """No text that follows an address keeps it from being replaced, and no line is lost."""
    blocks = [Pii(PiiConfig(version=version, phones=True)) for version in (1, 4)]

    def parse(data: bytes) -> None:
        text = "Write to kim.novak@valley.net today.\n\n" + data.decode(errors="replace")
        for block in blocks:
            document = Document("a", text)
            assert block.judge(document) is None
            assert "kim.novak" not in document.text
            assert document.text.count("\n") == text.count("\n")

    return Target(parse=parse, examples=_EXAMPLES, fragments=FRAGMENTS, shapes=_SHAPES)


def draw_genes(seed: int, num_words: int, num_letters: int) -> str:
    """Return distinct long words."""
    draw = random.Random(seed)
    return " ".join(draw.randbytes(num_letters).translate(b"acgt" * 64).decode() for _ in range(num_words))


def tokenizer(folder: Path) -> Target:
    """Any text has the ids that ``tokenizers`` gives it, in bounded memory."""
    reference = train([example.decode() for example in _EXAMPLES], vocab_size=400).backend()
    reference.add_tokens(["<think>"])
    reference.encode_special_tokens = True
    ours = Tokenizer(reference.to_str().encode())

    def parse(data: bytes) -> None:
        text = data.decode(errors="replace")
        assert ours.encode(text) == reference.encode(text).ids

    def encode_genes() -> None:
        for seed in range(40):
            ours.encode_flat([draw_genes(seed, 1000, 1000)])

    return Target(
        parse=parse,
        examples=_EXAMPLES,
        fragments=FRAGMENTS,
        shapes={"added_tokens": repeat(b"", b"<think> a")},
        memory={
            "new_emoji": (lambda: ours.encode_flat([PROSE * 15_000 + "\U0001fae8"]), 70),
            "distinct_words": (encode_genes, 140),
        },
    )
