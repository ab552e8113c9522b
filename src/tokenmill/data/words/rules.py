"""The reference implementation of spaCy 3's English tokenizer rules, as regular expressions.

``splitting`` is the compiled version, which falls back to this one. The rules split one *chunk*, the text
between two whitespace characters. A *known form* (a contraction, abbreviation or emoticon) has a fixed split.
From any other chunk, prefixes and suffixes are stripped until nothing changes. The remaining core is a known
form or a URL, or else it is split at its infixes. Finally, adjacent words that make up a known form are
merged into it.

Honnibal et al., spaCy; its documentation, "Linguistic features: how spaCy's tokenizer works".
"""

import functools
import json
import re
from pathlib import Path
from typing import Any

MAX_CHUNK_BYTES = 1024
"""A chunk with more UTF-8 bytes than this is first cut into pieces of this size."""


SPACY: dict[str, Any] = json.loads(Path(__file__).with_name("english_words.json").read_text(encoding="utf-8"))
"""spaCy's character classes, units and exceptions."""
EXCEPTIONS: dict[str, tuple[str, ...]] = {chunk: tuple(words) for chunk, words in SPACY["exceptions"].items()}
"""Maps each known form to its fixed split into words."""

_LETTER = SPACY["letters"]
_LOWER = SPACY["lower"]
_UPPER = SPACY["upper"]
_QUOTES = SPACY["quotes"]
_PUNCTUATION = SPACY["punctuation"]
_ICONS = SPACY["icons"]
_UNITS = SPACY["units"]
_CURRENCY = SPACY["currency"]
_HYPHENS = SPACY["hyphens"]

PREFIX = rf"§|%|=|[—–]|\+(?![0-9])|{_PUNCTUATION}|\.\.+|[{_QUOTES}]|{_CURRENCY}|[{_ICONS}]"
SUFFIX = (
    rf"(?:{_PUNCTUATION}|[{_QUOTES}{_ICONS}—–]|\.\.+|['’][sS]|(?<=[0-9])\+|(?<=°[FfCcKk])\."
    rf"|(?<=[0-9])(?:{_CURRENCY})|(?<=[0-9])(?:{_UNITS})"
    rf"|(?<=[0-9{_LOWER}%²\-\+{_PUNCTUATION}(?:{_QUOTES})])\.|(?<=[{_UPPER}][{_UPPER}])\.)\Z"
)
INFIX = (
    rf"\.\.+|…|[{_ICONS}]|(?<=[0-9])[+\-*^](?=[0-9-])"
    rf"|(?<=[{_LOWER}{_QUOTES}])\.(?=[{_UPPER}{_QUOTES}])"
    rf"|(?<=[{_LETTER}]),(?=[{_LETTER}])|(?<=[{_LETTER}0-9])(?:{_HYPHENS})(?=[{_LETTER}])"
    rf"|(?<=[{_LETTER}0-9])[:<>=/](?=[{_LETTER}])"
)
_LABEL = r"(?:[A-Za-z0-9\u00a1-\uffff][A-Za-z0-9\u00a1-\uffff_-]{0,62})?[A-Za-z0-9\u00a1-\uffff]\."
_ADDRESS = (  # an IPv4 address outside the private networks
    r"(?!(?:10|127)(?:\.\d{1,3}){3})(?!(?:169\.254|192\.168)(?:\.\d{1,3}){2})"
    r"(?!172\.(?:1[6-9]|2\d|3[0-1])(?:\.\d{1,3}){2})(?:[1-9]\d?|1\d\d|2[01]\d|22[0-3])"
    r"(?:\.(?:1?\d{1,2}|2[0-4]\d|25[0-5])){2}\.(?:[1-9]\d?|1\d\d|2[0-4]\d|25[0-4])"
)
URL = (
    rf"(?:[\w+\-.]{{2,}}://)?(?:\S+@)?(?:{_ADDRESS}|(?:{_LABEL})+[{_LOWER}]{{2,63}})"
    r"(?::\d{2,5})?(?:[/?#]\S*)?\Z"
)
Span = tuple[int, int]
_MAX_SUFFIX_LENGTH = 12  # not counting dots


class RegexRules:
    """Splits chunks into words with the regular expressions of spaCy's English rules."""

    def __init__(self) -> None:
        self._prefix = re.compile(PREFIX)
        self._suffix = re.compile(SUFFIX)
        self._infix = re.compile(INFIX)
        self._url = re.compile(URL)
        self.joined = {
            self._cut(known, {}): words for known, words in EXCEPTIONS.items() if self._would_split(known)
        }
        """Maps the words that the affix rules would make of a known form to that form's proper split."""
        self._max_joined = max(map(len, self.joined))

    def split(self, chunk: str) -> tuple[str, ...]:
        """Split a chunk of at most ``MAX_CHUNK_BYTES`` bytes into words."""
        if chunk in EXCEPTIONS:
            return EXCEPTIONS[chunk]
        return self._join(self._cut(chunk, EXCEPTIONS))

    def _would_split(self, known: str) -> bool:
        """Return whether the prefix, infix or suffix rules match in a known form."""
        return bool(self._prefix.match(known) or self._infix.search(known) or self._suffix.search(known))

    def _cut(self, chunk: str, known: dict[str, tuple[str, ...]]) -> tuple[str, ...]:
        """Split a chunk at its prefixes, suffixes and infixes. A core in ``known`` gets its fixed split."""
        core, prefixes, suffixes = self._take_affixes(chunk, known)
        middle = self._split_core(core, known) if core else ()
        return (*prefixes, *middle, *reversed(suffixes))

    def _take_affixes(self, core: str, known: dict[str, tuple[str, ...]]) -> tuple[str, list[str], list[str]]:
        """Strip prefixes and suffixes from a chunk until none is left or the core is a known form."""
        prefixes: list[str] = []
        suffixes: list[str] = []
        while core and core not in known:
            prefix = self._prefix.match(core)
            prefix_end = prefix.end() if prefix else 0
            if prefix_end and core[prefix_end:] in known:
                prefixes.append(core[:prefix_end])
                return core[prefix_end:], prefixes, suffixes
            rest = core[prefix_end:]
            suffix = self._suffix.search(rest, max(len(rest.rstrip(".")) - _MAX_SUFFIX_LENGTH, 0))
            suffix_start = prefix_end + suffix.start() if suffix else len(core)
            if suffix and core[:suffix_start] in known:
                suffixes.append(core[suffix_start:])
                return core[:suffix_start], prefixes, suffixes
            if not prefix_end and not suffix:
                break
            if prefix_end:
                prefixes.append(core[:prefix_end])
            if suffix:
                suffixes.append(core[suffix_start:])
            core = core[prefix_end:suffix_start]
        return core, prefixes, suffixes

    def _split_core(self, core: str, known: dict[str, tuple[str, ...]]) -> tuple[str, ...]:
        """Split a chunk's core: as a known form, as one URL, or else at its infixes."""
        if core in known:
            return known[core]
        if "." in core and self._url.match(core):
            return (core,)
        words: list[str] = []
        start = 0
        for infix in self._infix.finditer(core):
            if infix.start() == 0:
                continue
            words += [part for part in (core[start : infix.start()], infix.group()) if part]
            start = infix.end()
        return (*words, core[start:]) if start < len(core) else tuple(words)

    def _join(self, words: tuple[str, ...]) -> tuple[str, ...]:
        """Merge adjacent words into known forms: longest first, then leftmost."""
        # Find each run of words [start, end) that makes up a known form.
        spans = [
            (start, end)
            for start in range(len(words))
            for end in range(start + 1, min(start + self._max_joined, len(words)) + 1)
            if words[start:end] in self.joined
        ]
        if not spans:
            return words
        # Choose a run unless its first or last word is in a run that was considered earlier.
        chosen: dict[int, int] = {}
        taken: set[int] = set()
        for start, end in sorted(spans, key=lambda span: (span[0] - span[1], span[0])):
            if start not in taken and end - 1 not in taken:
                chosen[start] = end
            taken.update(range(start, end))
        # Replace each chosen run with the fixed split of its form.
        merged: list[str] = []
        index = 0
        while index < len(words):
            end = chosen.get(index, index + 1)
            merged += self.joined[words[index:end]] if index in chosen else words[index:end]
            index = end
        return tuple(merged)


@functools.lru_cache(maxsize=1)
def rules() -> RegexRules:
    """Return the shared ``RegexRules``, which are built on first use."""
    return RegexRules()


def split_chunk(chunk: str) -> tuple[str, ...]:
    """Split a text that has no whitespace into English words.

    >>> split_chunk("(don't:)")
    ('(', 'do', "n't", ':)')
    """
    if chunk in EXCEPTIONS:
        return EXCEPTIONS[chunk]
    if len(chunk) == 1 or (chunk.isascii() and chunk.isalpha()):
        return (chunk,)
    data = chunk.encode("utf-8", "surrogatepass")
    if len(data) <= MAX_CHUNK_BYTES:
        return rules().split(chunk)
    return tuple(word for piece in pieces(data) for word in rules().split(piece))


def pieces(data: bytes) -> list[str]:
    """Cut UTF-8 every MAX_CHUNK_BYTES bytes, rounding up to a character boundary."""
    parts: list[str] = []
    start = 0
    while start < len(data):
        end = min(start + MAX_CHUNK_BYTES, len(data))
        while end < len(data) and data[end] & 0xC0 == 0x80:
            end += 1
        parts.append(data[start:end].decode("utf-8", "surrogatepass"))
        start = end
    return parts
