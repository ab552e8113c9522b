"""The block ``url``, which drops documents by their URL, before any work on their text.

Penedo et al. 2023, "The RefinedWeb Dataset for Falcon LLM", arXiv 2306.01116, appendix G.1.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Literal
from urllib.parse import quote, unquote

from tokenmill.config.values import Place, added
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.list_entries import (
    WORD_BREAKS,
    list_domains,
    list_pages,
    normalize_entry,
    read_entries,
    split_url,
)
from tokenmill.data.table_rows import TableRows
from tokenmill.data.url_lists import HASHED, WORDS, build_list, open_list, plain_url
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Piece


@dataclass(frozen=True, kw_only=True)
class UrlConfig:
    """Settings of the URL filter. Letter case is ignored."""

    kind: Literal["url"] = "url"
    """Block type."""
    list_path: str = ""
    """Path of a compiled list of domains, URLs and words, which the processes of a node share.

    See ``data.url_lists``.
    """
    domains: tuple[str, ...] = ()
    """Banned domains. Their subdomains are banned too."""
    domains_path: str = ""
    """Path of a file with more banned domains, one per line. Lines that begin with # are comments."""
    urls: tuple[str, ...] = ()
    """Banned URLs. Their subpages and queries are banned too. Scheme, port and leading www are ignored."""
    hard_words: tuple[str, ...] = ()
    """Words that drop a document if its URL has any one of them."""
    soft_words: tuple[str, ...] = ()
    """Words that drop a document if its URL has at least ``min_soft_words`` of them."""
    min_soft_words: int = 2
    """Number of distinct soft words that drops a URL."""
    substrings: tuple[str, ...] = ()
    """Banned substrings. They are searched in the URL with everything but letters and digits removed."""
    missing_url: Literal["stop", "keep"] = added("stop")
    """Whether to fail the job, or to keep the documents, if the input or one file of rows has no URLs."""

    def check_files(self, place: Place) -> None:
        """Raise ConfigError for an entry that can never match. This runs when a recipe is loaded."""
        for kind in (*HASHED, *WORDS):
            for index, text in enumerate(getattr(self, kind)):
                normalize_entry(kind, text, str(place.at(kind, index)))


class Url(Filter, takes_batches=True):
    """Drops documents with a banned URL.

    Args:
        config: the block's settings.
        pieces: the parts of the input files that are read. Their formats show which documents are table rows.
    """

    def __init__(self, config: UrlConfig, pieces: Iterable[Piece] = ()) -> None:
        super().__init__(config.kind)
        if config.min_soft_words < 1:
            raise ConfigError("min_soft_words must be positive", got=str(config.min_soft_words))
        self._config = config
        self._rows = TableRows(pieces)
        self._has_url_by_file: dict[int, bool] = {}
        entries = {
            kind: [normalize_entry(kind, text, f"url.{kind}") for text in getattr(config, kind)]
            for kind in (*HASHED, *WORDS)
        }
        lists = [build_list(entries)]
        if config.domains_path:
            lists.append(build_list({"domains": list(read_entries("domains", config.domains_path))}))
        if config.list_path:
            lists.append(open_list(config.list_path))
        self._lists = {kind: [item for item in lists if len(item.hashes[kind])] for kind in HASHED}
        self._words = {kind: frozenset[str]().union(*(item.words[kind] for item in lists)) for kind in WORDS}
        self._is_empty = not any(self._lists.values()) and not any(self._words.values())
        self._has_ascii_words = all(word.isascii() for words in self._words.values() for word in words)
        # Each entry of a short list has its own counter. It starts at 0, so that the report also shows
        # entries without hits.
        self._events = {
            (kind, entry): f"{kind}/{quote(entry, safe='', errors='replace')}/entry_hits"
            for item in lists
            for kind, names in item.counted.items()
            for entry in names
        }
        for event in self._events.values():
            self.tally.event(event, 0)

    def judge(self, document: Document) -> str | None:
        """Check the URL's domain, page, hard words, soft words and substrings, in this order."""
        url = document.url.strip().lower()
        if not self._is_empty:
            self._count_files_without_url(document, has_url=bool(url))
        if self._is_empty or not url:
            self.tally.event("unjudged/no_entries" if self._is_empty else "unjudged/no_url")
            return None
        bare_url = plain_url(url)
        host, rest = split_url(url)
        domains = list_domains(host)
        # A stored list may have its entries as they were typed, so also compare the URL in
        # its unnormalized form.
        if not bare_url.isascii():
            domains += list_domains(bare_url.partition("/")[0])
        if self._holds("domains", domains):
            return "domain"
        if self._lists["urls"] and self._holds("urls", {bare_url, *list_pages(host, rest)}):
            return "url"
        return self._judge_words(bare_url)

    def _count_files_without_url(self, document: Document, *, has_url: bool) -> None:
        """Keep the counter ``files_without_url`` at the number of files of rows without a URL so far."""
        had_url = self._has_url_by_file.get(document.file_index)
        if has_url:
            self._has_url_by_file[document.file_index] = True
            if had_url is False:
                self.tally.event("files_without_url", -1)
        elif had_url is None and document in self._rows:
            self._has_url_by_file[document.file_index] = False
            self.tally.event("files_without_url")

    def _judge_words(self, plain: str) -> str | None:
        # With an ASCII-only list, percent escapes are not decoded, as in the filter that made FineWeb.
        words = WORD_BREAKS.split(plain if self._has_ascii_words else unquote(plain).lower())
        if self._count_hits("hard_words", self._words["hard_words"].intersection(words)):
            return "hard_word"
        num_soft = self._count_hits("soft_words", self._words["soft_words"].intersection(words))
        if num_soft >= self._config.min_soft_words:
            return "soft_words"
        letters = "".join(words)
        found = [part for part in self._words["substrings"] if part in letters]
        return "substring" if self._count_hits("substrings", found) else None

    def _holds(self, kind: str, names: Collection[str]) -> bool:
        """Return whether any list of banned domains or URLs, by ``kind``, has one of ``names``.

        The hits are counted.
        """
        found = {name for item in self._lists[kind] for name in names if item.holds(kind, name)}
        return bool(self._count_hits(kind, found))

    def _count_hits(self, kind: str, entries: Collection[str]) -> int:
        """Count a hit for each matched entry that has its own counter, and return the number of entries."""
        for entry in entries:
            if event := self._events.get((kind, entry)):
                self.tally.event(event)
        return len(entries)
