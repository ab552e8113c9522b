"""DCLM's variant of the Gopher and RefinedWeb rules, which blocks apply with ``variant: dclm``.

Li et al. 2024, "DataComp-LM", arXiv 2406.11794. The papers of Gopher and RefinedWeb leave open what a word, a
repeat or a URL is, and DCLM's code decides differently from FineWeb's. Its oddities are kept, since they
shaped the published corpus. ``tools.compare.dclm`` runs this module and DCLM's code side by side.
"""

import functools
import re
import string
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.data.words.chunks import ngram_hashes
from tokenmill.data.words.languages import unicode_words

_WORD_START = lazy_pattern(r"(?<![^ \t-\r\0])[^\W_]")
_HOST_CHARACTERS = string.ascii_letters + string.digits + "#%+-.:=@_~"
_PATH = lazy_pattern(f"[{re.escape(_HOST_CHARACTERS)}&()/?]*")
_LABEL = lazy_pattern(rf"\.(?<=[{re.escape(_HOST_CHARACTERS)}].)(\w+)")
"""Matches a dot inside a host name, and captures the label after it."""
_OCTET = "[012]?[0-9][0-9]?"
_IP_ADDRESS = lazy_pattern(r"\b" + r"\.".join([_OCTET] * 4))
_SCHEMES = ("http://", "https://", "ftp://")
_MAX_HOST_CHARACTERS = 256
_MAX_BLANKS_BEFORE_URL = 10
_RETIRED_COUNTRY_CODES = ("an", "bl", "bq", "eh", "mf", "tp", "um")
"""Top-level domains that IANA's root zone database, which DCLM uses, adds to the Public Suffix List."""
_COUNTER = lazy_pattern(
    r"\W*\d[\d.,]*[bkm]?\s+"
    r"(?:bookmark|comment|download|(?:down|up)vote|follower|like|quote|repost|retweet|share|view)s\W*"
)
_FLAGS = lazy_pattern("[\U0001f1e6-\U0001f1ff]+")
"""Matches flag emoji.

They are not words, and finding word boundaries in a run of them takes quadratic time.
"""
_word_splitter = functools.cache(unicode_words)


def clean(text: str) -> str:
    """Return a text without URLs, IP addresses and runs of empty lines.

    DCLM looks for URLs only in a text that begins with the letters of a top-level domain, as most do.

    >>> clean("The map is at https://mill.org/map today."), clean("A map is at mill.org, or 10.0.0.1 today.")
    ('The map is at today.', 'A map is at mill.org, or today.')
    """
    domains = _top_level_domains()
    head = text[:_MAX_HOST_CHARACTERS].lower()
    if any(head[: end + 1] in domains for end in range(len(head))):
        text = _without_addresses(text, _find_hosts(text))
    text = _without_addresses(text, (match.span() for match in _IP_ADDRESS.finditer(text)))
    return re.sub(r"\n\n\n+", "\n\n", text)


@functools.cache
def _top_level_domains() -> frozenset[str]:
    # Read the list of the package ``tld`` directly. Its functions would download the list if the file were
    # missing.
    file = Path(optional("tld", "DCLM's removal of URLs").__file__).parent / "res/effective_tld_names.dat.txt"
    rules = [line for line in file.read_text("utf-8").splitlines() if line and not line.startswith("//")]
    return frozenset(rule.rpartition(".")[2] for rule in rules).union(_RETIRED_COUNTRY_CODES)


def _find_hosts(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets of each host name that ends in a top-level domain."""
    domains = _top_level_domains()
    for match in _LABEL.finditer(text):
        if match[1] in domains:
            search_start = max(0, match.start() - _MAX_HOST_CHARACTERS)
            yield search_start + len(text[search_start : match.start()].rstrip(_HOST_CHARACTERS)), match.end()


def _without_addresses(text: str, hosts: Iterable[tuple[int, int]]) -> str:
    """Return the text without the given hosts, and without their schemes, paths and leading blanks."""
    kept = []
    position = 0
    for start, end in hosts:
        if end <= position:  # this host is inside the path of the previous one
            continue
        before = text[position:start]
        before = before.removesuffix(next(filter(before.endswith, _SCHEMES), ""))
        kept.append(before[: max(len(before.rstrip()), len(before) - _MAX_BLANKS_BEFORE_URL)])
        path = _PATH.match(text, end)
        position = path.end() if path else end
    return "".join(kept) + text[position:]


def count_words(text: str) -> int:
    """Count the words between ASCII white space that begin with a letter or a digit.

    >>> count_words('"No," she said - twice.')
    3
    """
    return len(_WORD_START.findall(text))


def segments(text: str, separator: str) -> list[str]:
    """Return the stripped lines or paragraphs of a text that are not blank."""
    return list(filter(None, map(str.strip, text.split(separator))))


def repeated_shares(pieces: Sequence[str]) -> tuple[float, float]:
    """Return the share of lines or paragraphs that occur more than once, and their share of characters.

    The first occurrence of a repeated piece counts as repeated too.
    """
    counts = Counter(pieces)
    repeated = [piece for piece in pieces if counts[piece] > 1]
    return len(repeated) / len(pieces), sum(map(len, repeated)) / sum(map(len, pieces))


class Ngrams:
    """Measures how much the word n-grams of a text repeat.

    Words are split at Unicode word boundaries, and punctuation is left out.
    """

    def __init__(self, text: str) -> None:
        words = [word for word in _word_splitter()(_FLAGS.sub(" ", text)) if word[0].isalnum()]
        ids = {word: index for index, word in enumerate(words)}
        self._ids = np.array([ids[word] for word in words], np.uint64)
        self._ends = np.cumsum([0, *map(len, words)])

    def top_share(self, n: int) -> float:
        """Return the share of characters in all occurrences of the most frequent n-gram.

        Returns 0 if no n-gram repeats. The longest n-gram wins a tie.
        """
        counts = self._count(n)
        max_count = counts.max(initial=0)
        if max_count < 2:
            return 0.0
        lengths = self._ends[n:] - self._ends[:-n]
        return float(max_count * lengths[counts == max_count].max() / self._ends[-1])

    def repeated_share(self, n: int) -> float:
        """Return the share of characters within any n-gram that occurs more than once."""
        is_repeated = self._count(n) > 1
        if not is_repeated.any():
            return 0.0
        is_covered = np.convolve(is_repeated, np.ones(n)) > 0
        return float(np.diff(self._ends)[is_covered].sum() / self._ends[-1])

    def _count(self, n: int) -> npt.NDArray[np.intp]:
        """Return for each position how often the text has the n-gram that begins there."""
        _, inverse, counts = np.unique(ngram_hashes(self._ids, n), return_inverse=True, return_counts=True)
        return counts[inverse]


def line_fault(line: str, max_upper_share: float, min_words: int) -> str:
    """Return the reason for which DCLM's rules remove a non-empty line, or "" to keep it."""
    if sum(map(str.isupper, line)) / len(line) > max_upper_share:
        return "upper_case"
    if line.isdigit():
        return "numbers"
    if _COUNTER.fullmatch(line.lower()):
        return "counter"
    return "one_word" if len(line.split()) < min_words else ""


def phrase_patterns(
    starts: Sequence[str], ends: Sequence[str], holds: Sequence[str]
) -> list[re.Pattern[str]]:
    """Return the patterns of the phrases to cut out of short lines, in the order to apply them.

    ``holds`` match anywhere in a line, ``ends`` at its end and ``starts`` at its start. A dot in a phrase
    matches any character.
    """
    templates = ((r"\s?(?:{})", holds), (r"\s?(?:{})\Z", ends), (r"\A(?:{})\s?", starts))
    return [
        re.compile(form.format("|".join(map(re.escape, phrases)).replace(r"\.", ".")), re.IGNORECASE)
        for form, phrases in templates
        if phrases
    ]
