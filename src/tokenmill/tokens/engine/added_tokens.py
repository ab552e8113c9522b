"""Split texts at added tokens such as ``<think>``, which the fast encoder does not know.

``Tokenizer`` encodes the parts between these tokens with the fast encoder. The split must match that of
``tokenizers``, which first finds the added tokens that are not normalized and then the others, each time the
leftmost and longest. It then encodes the parts one by one. For most tokenizers a part gets the same ids as it
would as a separate text.
"""

import functools
import json
import re
import unicodedata
from collections.abc import Iterable, Mapping
from typing import Any

__all__: list[str] = []

_MAX_CUT_CHARACTERS = 1 << 20
"""A longer text may have millions of parts, and ``windows`` encodes it in less memory."""
_NEUTRAL_NORMALIZERS = (None, {"type": "NFC"}, {"type": "Sequence", "normalizers": []})
"""The normalizers that do not change any part of a text that is already in NFC."""


class AddedTokens:
    """Finds a tokenizer's added tokens in texts. ``tokens`` maps each id to its ``AddedToken``.

    Attributes:
        num_words: the number of added tokens that are not special and do not start with a bracket. These make
            a search slow.
    """

    def __init__(self, tokens: Mapping[int, Any], tokenizer_json: bytes) -> None:
        self._tokens = tokens
        self._tokenizer_json = tokenizer_json
        ordinary_texts = [token.content for token in tokens.values() if not token.special]
        # U+2581 represents a space, so the pattern accepts either character.
        self._ordinary_pattern = _join_choices(ordinary_texts).replace("\u2581", "[ \u2581]")
        self.num_words = sum(not content.startswith(("<", "[")) for content in ordinary_texts)

    def occur_in(self, *texts: str) -> bool:
        """Return whether some texts may contain an added token that is not special."""
        return (
            bool(self._ordinary_pattern) and re.search(self._ordinary_pattern, "\n".join(texts)) is not None
        )

    def cut(self, text: str) -> list[str | int] | None:
        """Split a text into plain strings and the ids of its added tokens.

        Returns None if the split might differ from that of ``tokenizers``.
        """
        if len(text) > _MAX_CUT_CHARACTERS or not self._are_parts_independent:
            return None
        if not unicodedata.is_normalized("NFC", text):
            return None
        parts: list[str | int] = [text]
        for pattern in self._patterns:
            finer: list[str | int] = []
            for part in parts:
                pieces: list[Any] = pattern.split(part) if isinstance(part, str) else [part]
                # The split puts the matched tokens at the odd indices. A token with other matching rules
                # gives None.
                pieces[1::2] = map(self._simple_ids.get, pieces[1::2])
                if None in pieces:
                    return None
                finer += pieces
            parts = finer
        return parts

    @functools.cached_property
    def _are_parts_independent(self) -> bool:
        """Whether each part between added tokens gets the same ids as it would as a separate text."""
        config = json.loads(self._tokenizer_json)
        if "Metaspace" in json.dumps(config.get("pre_tokenizer")):  # it may mark only the first part
            return False
        is_nfc = all(unicodedata.is_normalized("NFC", token.content) for token in self._tokens.values())
        return is_nfc and config.get("normalizer") in _NEUTRAL_NORMALIZERS

    @functools.cached_property
    def _patterns(self) -> list[re.Pattern[str]]:
        """A pattern for each of the two searches. Special tokens are included, as they may hide others."""
        patterns = []
        for is_normalized in (False, True):
            contents = [token.content for token in self._tokens.values() if token.normalized == is_normalized]
            if contents:
                patterns.append(re.compile(f"({_join_choices(contents)})"))
        return patterns

    @functools.cached_property
    def _simple_ids(self) -> dict[str, int]:
        """The ids of the tokens that match wherever they occur, and absorb no white space."""
        return {
            token.content: token_id
            for token_id, token in self._tokens.items()
            if not (token.special or token.lstrip or token.rstrip or token.single_word)
        }


def _join_choices(contents: Iterable[str]) -> str:
    """Return a pattern that prefers the longest of several texts."""
    return "|".join(map(re.escape, sorted(contents, key=len, reverse=True)))
