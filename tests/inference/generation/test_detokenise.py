"""Text that comes token by token: what was given never changes, and what ends a text is no part of it."""

import pytest

from tokenmill.inference.generation.detokenise import TextStream
from tokenmill.tokens.tokenizer import TrainOptions, train

TEXT = "A word, größer 東京 🚀 Question: and more. Questions"
TOKENIZER = train([TEXT], options=TrainOptions(vocab_size=260))  # nearly every byte is a token


def pieces(stops: tuple[str, ...]) -> tuple[list[str], TextStream]:
    stream = TextStream(TOKENIZER, stops)
    found = []
    for token in TOKENIZER.encode(TEXT):
        found.append(stream.add(token))
        if stream.is_over:
            break
    return [*found, stream.finish()], stream


def test_characters_come_whole() -> None:
    found, stream = pieces(())
    assert "".join(found) == stream.text == TEXT
    assert not any("\ufffd" in piece for piece in found)


@pytest.mark.parametrize(
    ("stops", "text"),
    [
        (("Question:",), "A word, größer 東京 🚀 "),
        (("Questions!", "京"), "A word, größer 東"),
        (("never",), TEXT),
    ],
)
def test_a_stop_is_never_shown(stops: tuple[str, ...], text: str) -> None:
    found, stream = pieces(stops)
    assert "".join(found) == stream.text == text
    assert stream.is_over == (text != TEXT)


def test_bytes_that_are_no_character_are_shown_at_last() -> None:
    stream = TextStream(TOKENIZER)
    rocket = TOKENIZER.encode("🚀")
    assert stream.add(rocket[0]) == ""
    assert stream.finish() == "\ufffd"
