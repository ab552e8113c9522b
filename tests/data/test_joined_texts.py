"""Joining packed texts marks those that the fast tokenizer must check."""

import pytest

from tokenmill.data.joined_texts import join_texts
from tokenmill.data.packed_texts import pack_texts
from tokenmill.data.text.html_detection import is_html
from tokenmill.tokens.engine import is_fast_safe
from tokenmill.tokens.engine.translation import SEPARATOR

pytestmark = pytest.mark.not_quick  # the kernel must be compiled


def test_only_texts_of_safe_characters_are_left_out_of_the_rare_texts():
    characters = [chr(code) for code in (*range(0x3000), 0xFFFF, 0x1F600, 0x10FFFF)]
    common = [*characters[:0x100], *characters[0x2000:0x2040]]
    assert is_fast_safe("".join(common))
    texts = ["a" * (index % 70) + character for index, character in enumerate(characters)]
    joined = join_texts(pack_texts(texts))
    parts = [part.decode() for part in joined.parts]
    assert "".join(parts) == "".join(text + SEPARATOR for text in texts)
    assert len(parts) > 2
    assert all(part.endswith(SEPARATOR) for part in parts)
    assert joined.rare_utf8.decode() == "".join(text for text in texts if text[-1] not in common)


def test_texts_with_a_tag_are_listed_unless_their_first_character_rules_out_html():
    texts = ["<p>", "", "A <p>", "\ufeff <html>", "No tag", "z<p>", " " * 90 + "<p>", "“<p>", "1<p>"]
    assert join_texts(pack_texts(texts)).with_tags == [0, 3, 6]


def test_every_text_that_is_html_is_listed():
    texts = [chr(code) + "<html>" for code in (*range(0x3100), 0xFEFF)]
    pages = {index for index, text in enumerate(texts) if is_html(text)}
    assert len(pages) > 20
    assert pages <= set(join_texts(pack_texts(texts)).with_tags)
