"""A cached word and sentence splitter with the same results as datatrove's English tokenizer.

datatrove calls spaCy in a memory zone, which turns spaCy's cache off. So in every block, every word passes
all regular expressions and gets attributes that nobody reads. Here the installed spaCy splits each distinct
*chunk*, the text between white space, once per process. Simple chunks are split without spaCy.

A chunk's words depend on its neighbours in one case. spaCy looks for special cases such as ``:)`` among
adjacent words, also across a single space, and such a match suppresses those that overlap it. Chunks are
therefore kept together wherever a special case could span the space between them.
"""

import functools
import importlib
import re
import unicodedata
from collections import defaultdict
from itertools import filterfalse, pairwise
from typing import Any

MAX_CACHE_BYTES = 64 * 2**20
"""Estimated size beyond which the cache is emptied before the next text."""
_CHUNK_BYTES = 200  # estimated overhead of a cache entry and its two strings
_CHARACTER_BYTES = 12  # up to 4 bytes each for the character in the key, in the value, and a space after it
_MAX_CHARACTERS = 2**30  # spaCy refuses a text of this length
_RESERVED = "IS_ALPHA"
"""A word on which spaCy fails if it has seen it before. datatrove then removes it from the text.

A text with this word goes to the block's original tokenizer, so that the outcome stays the same.
"""
_SIMPLE = re.compile(
    r'(["“„«]|\((?=\w\w))?'
    r"([^\W\d_]++|[0-9]++)"
    r"(?:(?<=[a-z0-9]{2})(-)([A-Za-z]{2,}+))?"
    r"([,:;?!)]|(?<=[0-9a-z\u0430-\u044f])\.)?"
    r'(["”»])?'
)
"""Matches most chunks: letters or a number, optionally with a hyphenated word, a suffix and quotes.

Each group is a word, unless one of spaCy's special cases applies.
"""
_GLUE = "\ud800"
"""Replaces a space in order to keep two chunks together. No ordinary text has a lone surrogate."""
_SUFFIX_START = r"(?:(?=[\W_])|(?<=[0-9]))"
_INFIX_START = r"(?=\W)"
"""Positions at which spaCy's English affixes can start. Their patterns are not tried elsewhere."""


class CachedSplitter:
    """A datatrove ``WordTokenizer`` that gives the results of ``stock``, mostly from a cache.

    ``stock`` is datatrove's English ``SpaCyTokenizer``. It handles the texts that the cache cannot.
    """

    language = "en"

    def __init__(self, stock: Any, cache: "WordCache") -> None:
        self._stock = stock
        self._cache = cache

    def word_tokenize(self, text: str) -> list[str]:
        """Return the words of a text."""
        words = self._cache.split(text)
        return list(self._stock.word_tokenize(text) if words is None else words)

    def sent_tokenize(self, text: str) -> list[str]:
        """Return the sentences of a text, without the white space around them."""
        words = self._cache.split(text)
        if words is None:
            return list(self._stock.sent_tokenize(text))
        sentences = (text[start:end].strip() for start, end in self._cache.find_sentences(text, words))
        return list(filter(None, sentences))

    def span_tokenize(self, text: str) -> list[tuple[int, int]]:
        """Return the start and the end of each sentence."""
        words = self._cache.split(text)
        return (
            list(self._stock.span_tokenize(text))
            if words is None
            else self._cache.find_sentences(text, words)
        )


class WordCache:
    """Caches how ``stock``, an English ``SpaCyTokenizer``, splits each chunk into words."""

    def __init__(self, stock: Any) -> None:
        self.stock = stock
        self._cache: dict[str, str] = {}  # chunk -> its words, with spaces between them
        self._num_bytes = 0
        self._latest: tuple[str, list[str]] = ("", [])  # the next block often asks for the same text

    def split(self, text: Any) -> list[str] | None:
        """Return the words of a text, or None if the original tokenizer must handle the text."""
        if not is_ordinary(text):
            return None
        latest_text, words = self._latest
        if text == latest_text:
            return words
        if self._num_bytes > MAX_CACHE_BYTES:
            self._cache = {}
            self._num_bytes = 0
        cache = self._cache
        chunks = self._joining_space.sub(_GLUE, text).split()
        special_cases = self._special_cases
        # A chunk of only letters is one word and needs no cache entry, unless it is a special case.
        chunks_to_split = special_cases.intersection(chunks).union(filterfalse(str.isalpha, chunks))
        chunks_for_spacy = []
        for chunk in chunks_to_split.difference(cache):
            self._num_bytes += _CHUNK_BYTES + _CHARACTER_BYTES * len(chunk)
            if spaced_words := _split_simple(chunk, special_cases):
                cache[chunk] = spaced_words
            else:
                chunks_for_spacy.append(chunk)
        if chunks_for_spacy and not self._learn(chunks_for_spacy, cache):
            return None
        # A chunk without a cache entry is a single word, so ``get`` falls back to the chunk itself.
        words = " ".join(map(cache.get, chunks, chunks)).split()
        self._latest = (text, words)
        return words

    def _learn(self, chunks: list[str], cache: dict[str, str]) -> bool:
        """Split chunks with spaCy and cache their words.

        Returns False, and caches nothing, if spaCy's tokens do not add up to the original characters.
        """
        text = "\n".join(chunks).replace(_GLUE, " ")  # a line end is a token, so no special case spans it
        with self._tokenizer.vocab.memory_zone():
            spaced = " ".join([token.text for token in self._tokenizer(text)])
        if spaced.replace(" ", "") != text.replace(" ", ""):
            return False
        cache.update(zip(chunks, spaced.split("\n"), strict=True))
        return True

    def find_sentences(self, text: str, words: list[str]) -> list[tuple[int, int]]:
        """Return the character spans of a text's sentences, as spaCy's sentencizer finds them.

        After a terminator, the next token that is not punctuation begins a sentence. White space is a token
        too, except for one space after a word.
        """
        terminators = self._terminators
        if words and text == text.strip() and terminators.isdisjoint(words[:-1]):
            return [(0, len(text))]
        spans = []
        start = 0
        end = 0
        is_closed = False  # whether the current sentence has had its terminator
        for word in words:
            position = text.index(word, end)
            if is_closed:
                next_token_start = end + 1 if text[end] == " " else end
                if position > next_token_start or not (word in terminators or _is_punctuation(word)):
                    spans.append((start, end))
                    start = next_token_start
                    is_closed = False
            if word in terminators:
                is_closed = True
            end = position + len(word)
        # Any white space after the last word, other than a single space, is one more token.
        next_token_start = end + 1 if end > 0 and text.startswith(" ", end) else end
        if next_token_start == len(text):
            return [*spans, (start, end)] if text else []
        if is_closed:
            return [*spans, (start, end), (next_token_start, len(text))]
        return [*spans, (start, len(text))]

    @functools.cached_property
    def _terminators(self) -> frozenset[str]:
        return frozenset(self.stock.tokenizer.get_pipe("sentencizer").punct_chars)

    @functools.cached_property
    def _special_cases(self) -> frozenset[str]:
        return frozenset(self._tokenizer.rules)

    @functools.cached_property
    def _tokenizer(self) -> Any:
        return self._copy_tokenizer(self.stock.tokenizer.tokenizer.rules)

    def _copy_tokenizer(self, special_cases: dict[str, Any]) -> Any:
        """Copy spaCy's tokenizer with an empty vocabulary, so that it computes no word attributes."""
        original = self.stock.tokenizer.tokenizer
        return type(original)(
            importlib.import_module("spacy.vocab").Vocab(),
            special_cases,
            prefix_search=original.prefix_search,
            suffix_search=_restrict(original.suffix_search, _SUFFIX_START).search,
            infix_finditer=_restrict(original.infix_finditer, _INFIX_START).finditer,
            url_match=original.url_match,
        )

    @functools.cached_property
    def _joining_space(self) -> re.Pattern[str]:
        """A pattern that matches each space that one of spaCy's special cases could span."""
        tokenizer = self._copy_tokenizer({})
        # For each character, collect the characters that follow it across a word boundary within a special
        # case.
        followers: dict[str, set[str]] = defaultdict(set)
        for special_case in self._tokenizer.rules:
            with tokenizer.vocab.memory_zone():
                for left, right in pairwise([token.text for token in tokenizer(special_case)]):
                    followers[left[-1]].add(right[0])
        # One alternative for all letters and digits joins a little more than needed, but is much faster.
        alphanumerics = "".join(filter(str.isalnum, followers))
        after_alphanumerics = "".join({right for left in alphanumerics for right in followers.pop(left)})
        mark_patterns = "|".join(
            _match_neighbours(left, "".join(rights)) for left, rights in followers.items()
        )
        marks = re.escape("".join(followers))
        alphanumeric_pattern = _match_neighbours(alphanumerics, after_alphanumerics)
        return re.compile(f" (?:{alphanumeric_pattern}|(?<=[{marks}] )(?:{mark_patterns}))")


def is_ordinary(text: Any) -> bool:
    """Return whether the original tokenizer can split a text without an error or a change of state."""
    if type(text) is not str or _RESERVED in text or len(text) >= _MAX_CHARACTERS:
        return False
    try:
        text.encode()
    except UnicodeEncodeError:  # a lone surrogate
        return False
    return True


def _split_simple(chunk: str, special_cases: frozenset[str]) -> str:
    """Return the words of a simple chunk joined by spaces, or "" if spaCy must split the chunk."""
    simple = _SIMPLE.fullmatch(chunk)
    if not simple:
        return ""
    words = simple.groups("")
    _, first, _, second, suffix, _ = words
    # No special case of these forms has a quote, or a bracket or hyphen before two letters.
    last = second or first
    if first in special_cases or last in special_cases or last + suffix in special_cases:
        return ""
    return " ".join(words)


def _restrict(method: Any, start: str) -> re.Pattern[str]:
    """Return the pattern behind a bound regex method, restricted to where ``start`` matches."""
    return re.compile(f"{start}(?:{method.__self__.pattern})")


def _match_neighbours(before: str, after: str) -> str:
    """Build a pattern that matches after a space between a ``before`` and an ``after`` character."""
    return f"(?=[{re.escape(after)}])(?<=[{re.escape(before)}] )"


def _is_punctuation(word: str) -> bool:
    return all(unicodedata.category(character)[0] == "P" for character in word)
