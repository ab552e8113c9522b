"""Find added tokens such as ``<think>`` for the fast encoder, exactly where ``tokenizers`` finds them.

``tokenizers`` first finds the added tokens that are not normalized and then the others, each time the
leftmost and longest. A special token is encoded as plain text, but still hides the tokens that it overlaps.
The fast encoder makes a single search, in the text as it is. The tokens for which that gives the same result
are *direct*, and the fast encoder gets them. In published tokenizers nearly all are direct.

A text with any other added token is split here, and the fast encoder gets the parts. For most tokenizers a
part gets the same ids as it would as a separate text. Otherwise ``tokenizers`` encodes the text.
"""

import functools
import re
import unicodedata
from collections.abc import Iterable, Mapping
from typing import Any

from tokenmill.tokens.gguf_sentencepiece import MARK_SPACES, SPACE

_MAX_CUT_CHARACTERS = 1 << 20
"""A longer text may have millions of parts, and ``windows`` encodes it in less memory."""
_NFC = {"type": "NFC"}
PREPEND = {"type": "Prepend", "prepend": SPACE}
_NOT_MADE_BY_NFC = re.compile(r"[^K;`\x80-\U0010ffff]+")
"""Characters that NFC never makes from others."""
_COMPOSABLE = re.compile(r"[A-Za-z<=>]")
"""The ASCII characters that NFC may join with a following combining mark."""


def list_steps(part: Mapping[str, Any] | None) -> list[Mapping[str, Any]]:
    """Return the steps of a normalizer or pre-tokenizer in a ``tokenizer.json``, without any nesting."""
    if part is None:
        return []
    if part.get("type") != "Sequence":
        return [{"type": "unnamed", **part}]  # very old files do not name a step's type
    children = part.get("normalizers") or part.get("pretokenizers") or ()
    return [step for child in children for step in list_steps(child)]


class AddedTokens:
    """Finds a tokenizer's added tokens in texts.

    Args:
        tokens: each ``AddedToken`` by its id.
        config: the parsed ``tokenizer.json``.

    Raises:
        ValueError: a token is matched after a normalizer whose result cannot be predicted here.

    Attributes:
        direct_ids: the id of each token that the fast encoder finds itself, by the token's text.
        num_words: the number of other tokens that do not start with a bracket. These make a search slow.
    """

    def __init__(self, tokens: Mapping[int, Any], config: Mapping[str, Any]) -> None:
        self._tokens = tokens
        self._normalizers = list_steps(config.get("normalizer"))
        self._pre_tokenizers = list_steps(config.get("pre_tokenizer"))
        ordinary = [token for token in tokens.values() if not token.special]
        unknown_steps = [step for step in self._normalizers if step not in (_NFC, MARK_SPACES, PREPEND)]
        if unknown_steps and any(token.normalized for token in ordinary):
            raise ValueError(f"its added tokens are matched after the normalizer {unknown_steps[0]['type']}")

        # Of two tokens that may overlap, and that one search would treat differently, one is not direct.
        candidates = [token for token in ordinary if self._matches_as_written(token)]
        early = [token.content for token in candidates if not token.normalized]
        late = [token.content for token in candidates if token.normalized]
        special = [token.content for token in tokens.values() if token.special]
        direct = {*early, *late} - _find_overlapping(late, early)
        self.direct_ids = {
            token.content: token_id for token_id, token in tokens.items() if token.content in direct
        }
        searched = {token.content for token in ordinary} - direct | _find_overlapping(special, direct)
        self.num_words = sum(not content.startswith(("<", "[")) for content in searched)

        self._searches_nfc = _NFC in self._normalizers and any(
            token.normalized and token.content in searched for token in tokens.values()
        )
        if self._searches_nfc:
            searched |= {unicodedata.normalize("NFC", content) for content in searched}
        # A normalizer may turn a space into its mark, so the pattern accepts either character.
        marked = _join_choices(content.replace(" ", SPACE) for content in searched)
        self._searched_pattern = marked.replace(SPACE, f"[ {SPACE}]")

    def _matches_as_written(self, token: Any) -> bool:
        """Return whether a token matches exactly where a text contains it before normalization."""
        content = token.content
        if token.lstrip or token.rstrip or token.single_word:
            return False
        # gigatoken also takes a word for an added token if a prefix space or NFC has made the two equal.
        if content.startswith(" ") and any(step.get("add_prefix_space") for step in self._pre_tokenizers):
            return False
        if _NFC in self._normalizers and not _NOT_MADE_BY_NFC.fullmatch(content):
            return False
        if not token.normalized or not self._normalizers:
            return True
        if self._normalizers == [_NFC]:
            return not _COMPOSABLE.match(content[-1])
        return self._normalizers == [MARK_SPACES] and " " not in content and SPACE not in content

    @property
    def needs_search(self) -> bool:
        """False if the fast encoder gets every added token right, so that ``occur_in`` is always False."""
        return bool(self._searched_pattern)

    def occur_in(self, *texts: str) -> bool:
        """Return whether some texts may contain an added token that the fast encoder would get wrong."""
        if not self._searched_pattern:
            return False
        joined = "\n".join(texts)
        if self._searches_nfc:
            joined += "\n" + unicodedata.normalize("NFC", joined)
        return re.search(self._searched_pattern, joined) is not None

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
        if any(step["type"] == "Metaspace" for step in self._pre_tokenizers):  # it may mark only the first
            return False
        is_nfc = all(unicodedata.is_normalized("NFC", token.content) for token in self._tokens.values())
        return is_nfc and self._normalizers in ([], [_NFC])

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


def _find_overlapping(contents: Iterable[str], others: Iterable[str]) -> set[str]:
    """Return the tokens of ``contents`` that may share characters with one of ``others`` in some text.

    >>> sorted(_find_overlapping(["a<t", "hi", "k>b", "<<think>>", "<b>"], ["<think>"]))
    ['<<think>>', 'a<t', 'hi', 'k>b']
    """
    spellings = {content: content.replace(" ", SPACE) for content in contents}
    whole = {other.replace(" ", SPACE) for other in others}
    if not spellings or not whole:
        return set()
    prefixes = {other[:end] for other in whole for end in range(1, len(other) + 1)}
    suffixes = {other[start:] for other in whole for start in range(len(other))}
    joined = "\0".join(whole)

    def overlaps(text: str) -> bool:
        if text in joined or any(text[:end] in suffixes for end in range(1, len(text))):
            return True
        starts = [start for start, character in enumerate(text) if character in prefixes]
        inner = (text[start:end] for start in starts for end in range(start + 1, len(text)))
        return any(text[start:] in prefixes for start in starts) or not whole.isdisjoint(inner)

    return {content for content, spelling in spellings.items() if overlaps(spelling)}


def _join_choices(contents: Iterable[str]) -> str:
    """Return a pattern that prefers the longest of several texts."""
    return "|".join(map(re.escape, sorted(contents, key=len, reverse=True)))
