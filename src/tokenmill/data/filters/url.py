"""Drops documents by their URL, before any work on their text.

Penedo et al. 2023, "The RefinedWeb Dataset for Falcon LLM", arXiv 2306.01116, appendix G.1.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal
from urllib.parse import urlsplit

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.url_lists import WORDS, list_of, open_list, plain_url, read_lines
from tokenmill.errors import ConfigError

__all__ = ["Url", "UrlConfig"]

_WORDS = re.compile(r"[^\w]+|_")


@dataclass(frozen=True, kw_only=True)
class UrlConfig:
    """Settings of the URL filter; all names in lower case."""

    kind: Literal["url"] = "url"
    """Block type."""
    list_path: str = ""
    """Compiled list of domains, URLs and words, shared by all processes of a node; see ``data.url_lists``."""
    domains: tuple[str, ...] = ()
    """Banned domains; their subdomains are banned too."""
    domains_path: str = ""
    """File of more banned domains, one per line; lines that begin with # are comments."""
    urls: tuple[str, ...] = ()
    """Banned URLs, without protocol and leading www."""
    hard_words: tuple[str, ...] = ()
    """Words that each suffice to drop a URL."""
    soft_words: tuple[str, ...] = ()
    """Words that drop a URL if several occur together."""
    min_soft_words: int = 2
    """Number of distinct soft words that drops a URL."""
    substrings: tuple[str, ...] = ()
    """Banned substrings of a URL reduced to its letters and digits."""


class Url(Filter):
    """Drops documents with a banned URL."""

    def __init__(self, config: UrlConfig) -> None:
        super().__init__(config.kind)
        if config.min_soft_words < 1:
            raise ConfigError("min_soft_words must be positive", got=str(config.min_soft_words))
        self._config = config
        domains = read_lines(config.domains_path) if config.domains_path else ()
        self._lists = [
            list_of((*config.domains, *domains), config.urls),
            *([open_list(config.list_path)] if config.list_path else []),
        ]
        self._hard_words, self._soft_words, self._substrings = (
            frozenset(getattr(config, kind)).union(*(item.words.get(kind, ()) for item in self._lists))
            for kind in WORDS
        )

    def judge(self, document: Document) -> str | None:
        """Apply the rules in order of domain, URL, hard words, soft words, substrings."""
        url = document.url.lower()
        plain = plain_url(url)
        if self._holds("domains", _domains_of(url)):
            return "domain"
        if self._holds("urls", [plain]):
            return "url"
        words = _WORDS.split(plain)
        if not self._hard_words.isdisjoint(words):
            return "hard_word"
        if sum(word in self._soft_words for word in set(words)) >= self._config.min_soft_words:
            return "soft_words"
        letters = "".join(words)
        return "substring" if any(part in letters for part in self._substrings) else None

    def _holds(self, kind: str, names: Iterable[str]) -> bool:
        return any(item.holds(kind, name) for name in names for item in self._lists)


def _domains_of(url: str) -> Iterable[str]:
    """The host of a URL and every domain it belongs to, the longest first."""
    try:
        host = urlsplit(url if "://" in url else f"http://{url}").hostname or ""
    except ValueError:  # not a URL by any standard, so it has no domain
        return []
    labels = host.rstrip(".").split(".")
    return [".".join(labels[start:]) for start in range(len(labels))]
