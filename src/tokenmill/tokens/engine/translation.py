"""Rewrite a ``tokenizer.json`` into one that ``gigatoken`` loads, and that gives the same ids.

    the tokenizer has                      gigatoken gets
    ordinary added tokens                  those that it finds as ``tokenizers`` does (see ``added_tokens``)
    a split at every digit (SmolLM2)       an added token for each digit of any script
    no token for some bytes (SmolLM2)      placeholders, which mark the texts that ``tokenizers`` must encode
    a pattern that prepends a space        the normalizer ``Prepend``

``gigatoken`` ignores the options and pre-tokenizer steps that it does not know. So this module accepts only
those that are known to give the same ids, and raises a ``ValueError`` with the reason for all others.
"""

import functools
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.tokens.byte_level import BYTE_OF
from tokenmill.tokens.engine.added_tokens import PREPEND, AddedTokens, list_steps
from tokenmill.tokens.gguf_sentencepiece import MARK_SPACES, SPACE

SEPARATOR = "\U0010ffff"
"""Separates the texts of a batch. Unicode never assigns it, so ``is_fast_safe`` texts lack it."""
_MAX_SEARCHED_WORDS = 1000
"""Maximum number of added words that ``AddedTokens`` searches for. More take longer than ``tokenizers``."""
_UTF8_BYTES = (*range(0xC0), *range(0xC2, 0xF5))
"""The bytes that occur in valid UTF-8."""


@dataclass(frozen=True, kw_only=True)
class Translation:
    """The additions that adapt a tokenizer to ``gigatoken``.

    Their ids follow the tokenizer's own: first the separator, then the missing bytes, then the digits.
    """

    added: AddedTokens
    """Finds the added tokens that ``gigatoken`` was not given."""
    separator_id: int | None = None
    """The id of ``SEPARATOR``. SentencePiece models have none, because they mark the start of a text."""
    missing_bytes: range = range(0)
    """The placeholder ids of the bytes that have no token."""
    digit_ids: Mapping[int, NDArray[np.uint32]] = field(default_factory=dict)
    """The real ids of each digit that is not a single token, by the digit's placeholder id."""


def translate(config: dict[str, Any], backend: Any) -> Translation:
    """Rewrite a parsed ``tokenizer.json`` in place. ``backend`` is its ``tokenizers.Tokenizer``.

    Raises:
        ValueError: ``gigatoken`` might give other ids. The message says why.
    """
    _check_model(config["model"], type(backend.model).__name__)
    tokens = backend.get_added_tokens_decoder()
    if config["model"].get("byte_fallback"):
        _check_byte_tokens(backend.model)
        _replace_prefix_pattern(config, tokens)
    added = AddedTokens(tokens, config)
    if added.num_words > _MAX_SEARCHED_WORDS:
        raise ValueError(f"gigatoken cannot match {added.num_words:,} of its added tokens")
    config |= {"truncation": None, "padding": None}
    if config["model"].get("byte_fallback"):
        config["added_tokens"] = _list_added(added.direct_ids)
        return Translation(added=added)
    return _translate_byte_level(config, backend, added)


def build_prefix_pattern(symbols: Sequence[str]) -> str:
    """Return a pattern that matches the start of any text that is neither empty nor one of ``symbols``."""
    any_symbol = "|".join(map(re.escape, symbols))
    unless_symbol = rf"(?!(?:{any_symbol})\z)" if symbols else ""
    return rf"\A{unless_symbol}(?=[\s\S])"


def _check_model(model: Mapping[str, Any], kind: str) -> None:
    """Refuse the models and options that ``gigatoken`` does not implement."""
    if kind != "BPE":
        raise ValueError(f"its model is {kind}, and gigatoken supports only BPE")
    options = ["dropout", "continuing_subword_prefix", "end_of_word_suffix"]
    if model.get("byte_fallback"):
        options.append("ignore_merges")
    for option in options:
        if model.get(option):
            raise ValueError(f"gigatoken does not support its option {option}")


def _check_byte_tokens(model: Any) -> None:
    """Refuse a byte fallback that lacks a byte, since ``gigatoken`` would drop the byte from a text."""
    for value in _UTF8_BYTES:
        name = f"<0x{value:02X}>"
        is_character = value < 0x80 and model.token_to_id(chr(value)) is not None  # such as Gemma's tab
        if not is_character and model.token_to_id(name) is None:
            raise ValueError(f"its byte fallback lacks the token {name}")


def _replace_prefix_pattern(config: dict[str, Any], tokens: Mapping[int, Any]) -> None:
    """Use ``Prepend`` for the pattern with which a converted ``tokenizer.model`` prepends a space.

    The two differ only for a text that is one of the symbols, and ``tokenizers`` encodes such a text.
    """
    symbols = [token.content for _, token in sorted(tokens.items()) if token.normalized and not token.special]
    prefix = {"type": "Replace", "pattern": {"Regex": build_prefix_pattern(symbols)}, "content": SPACE}
    steps = list_steps(config.get("normalizer"))
    if steps != [MARK_SPACES, prefix]:
        return
    # Such a symbol can begin with the prepended space, where a search of the text itself would miss it.
    if spaced := [symbol for symbol in symbols if symbol.startswith((SPACE, " "))]:
        raise ValueError(f"its added token {spaced[0]!r} may match the space that is prepended to a text")
    config["normalizer"] = {"type": "Sequence", "normalizers": [PREPEND, steps[0]]}


def _translate_byte_level(config: dict[str, Any], backend: Any, added: AddedTokens) -> Translation:
    """Rewrite the pre-tokenizer, the vocabulary and the added tokens of a byte-level BPE."""
    steps = list_steps(config.get("pre_tokenizer"))
    splits_digits = _check_pre_tokenizer(steps)
    if splits_digits or len(steps) == 1:
        config["pre_tokenizer"] = steps[-1]

    vocabulary = config["model"]["vocab"]
    tokens = backend.get_added_tokens_decoder()
    separator_id = max([*vocabulary.values(), *tokens], default=0) + 1
    # gigatoken would take an added token such as "  " for the token of the same bytes, here "ĠĠ".
    for token in tokens.values():
        if not BYTE_OF.keys() >= set(token.content):
            vocabulary.pop(token.content, None)

    missing_names = sorted(name for name in BYTE_OF if name not in vocabulary)
    missing_bytes = range(separator_id + 1, separator_id + 1 + len(missing_names))
    vocabulary.update(zip(missing_names, missing_bytes, strict=True))

    # The text on each side of an added token is encoded on its own, which is what ``Digits`` asks for.
    added_ids = {SEPARATOR: separator_id}
    digit_ids: dict[int, NDArray[np.uint32]] = {}
    split_digits = list_digits() if splits_digits else ""
    for digit in split_digits:
        ids = backend.encode(digit, add_special_tokens=False).ids
        if len(ids) == 1 and digit.isascii():
            added_ids[digit] = ids[0]
        else:
            added_ids[digit] = missing_bytes.stop + len(digit_ids)
            digit_ids[added_ids[digit]] = np.array(ids, np.uint32)
    config["added_tokens"] = _list_added(added_ids | added.direct_ids)
    return Translation(
        added=added, separator_id=separator_id, missing_bytes=missing_bytes, digit_ids=digit_ids
    )


def _check_pre_tokenizer(steps: Sequence[Mapping[str, Any]]) -> bool:
    """Refuse a byte-level pre-tokenizer that ``gigatoken`` would misread, with a ``ValueError``.

    Returns whether it splits digits. ``gigatoken`` itself refuses an unknown pattern of ``Split``.
    """
    if not steps or steps[-1]["type"] != "ByteLevel":
        raise ValueError("its BPE is neither byte-level nor has byte fallback")
    *splitters, byte_level = steps
    uses_gpt2_pattern = byte_level.get("use_regex", True)
    if not splitters and uses_gpt2_pattern:
        return False
    if splitters and not byte_level.get("add_prefix_space"):
        if uses_gpt2_pattern and splitters == [{"type": "Digits", "individual_digits": True}]:
            return True
        modes = [(step.get("behavior"), step.get("invert")) for step in splitters]
        has_patterns = all("Regex" in step.get("pattern", ()) for step in splitters)
        # A known single pattern matches every character, so keeping only its matches loses nothing.
        keeps_matches = set(modes) == {("Isolated", False)} or modes == [("Removed", True)]
        if has_patterns and keeps_matches and not uses_gpt2_pattern:
            return False
    names = ", ".join(step["type"] for step in steps)
    raise ValueError(f"gigatoken does not support the steps or options of its pre-tokenizer ({names})")


@functools.cache
def list_digits() -> str:
    """Return the characters that the pre-tokenizer ``Digits`` splits off. All are in the first two planes."""
    numeric = filter(str.isnumeric, map(chr, range(0x20000)))
    return "".join(character for character in numeric if unicodedata.category(character).startswith("N"))


def _list_added(ids: Mapping[str, int]) -> list[dict[str, Any]]:
    """Return the ``added_tokens`` of a ``tokenizer.json``, for tokens that match wherever they occur."""
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
    return [{"id": token_id, "content": content, **flags} for content, token_id in ids.items()]
