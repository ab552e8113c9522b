"""Validate the entries of a removal request, and convert them to the form in which they are stored.

``tokenmill remove`` builds a ``Request`` from its options and list files. An entry is a domain, a URL, an id,
a regular expression or a text. Texts are stored only as fingerprints, so that the record of the removal does
not repeat what was removed.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.data.copy_ids import original_id
from tokenmill.data.filters.regex import compile_pattern
from tokenmill.data.list_entries import normalize_entry, normalize_line
from tokenmill.data.removal.lists import read_list
from tokenmill.data.removal_rules.record import Removal
from tokenmill.data.removal_rules.rules import Rules, anchor_text, escape_undecoded, fingerprint_text
from tokenmill.errors import ConfigError

_LITERAL_PATTERN = re.compile(r"(?:[^\\.^$*+?{}\[\]|()]|\\[^A-Za-z0-9])+")
"""Matches a regular expression that is just a literal text, with no unescaped special characters."""
_CONTROL = re.compile(r"[\x00-\x08\x0e-\x1b]")


@dataclass(kw_only=True)
class Request:
    """The entries of a removal request in their stored form, in the order in which they were given."""

    entries: dict[tuple[str, str], str] = field(default_factory=dict)
    """Maps the kind and the stored form of each entry to the text that is shown to the user."""
    reason: str = ""
    anchors: dict[str, int] = field(default_factory=dict)
    """For each text fingerprint, a hash that speeds up the search (see ``rules.anchor_text``)."""
    earlier_ids: set[str] = field(default_factory=set)
    """Ids that were generated for rows of an earlier run. In this run they name other rows, which stay."""
    notes: list[str] = field(default_factory=list)
    """Notes for the user about the list files, such as which columns were ignored."""

    @classmethod
    def of(cls, removal: Removal) -> "Request":
        """Rebuild the request from the stored record of a removal."""
        lists = {
            "domain": removal.domains,
            "url": removal.urls,
            "pattern": removal.patterns,
            "id": removal.ids,
        }
        entries = {(kind, entry): entry for kind, listed in lists.items() for entry in listed}
        entries |= {("text", entry): f"number {number}" for number, entry in enumerate(removal.texts, 1)}
        return cls(
            entries=entries,
            reason=removal.reason,
            anchors=dict(removal.anchors),
            earlier_ids=set(removal.earlier_ids),
        )

    def list_entries(self, kind: str) -> tuple[str, ...]:
        """Return the stored entries of one kind: ``domain``, ``url``, ``pattern``, ``text`` or ``id``."""
        return tuple(entry for entry_kind, entry in self.entries if entry_kind == kind)

    def list_rules(self) -> dict[str, Any]:
        """Return the keyword arguments for the ``Rules`` that match these entries.

        Texts appear only as fingerprints.
        """
        kinds = ("domain", "url", "pattern", "text")
        ids = tuple(name for name in self.list_entries("id") if name not in self.earlier_ids)
        return {f"{kind}s": self.list_entries(kind) for kind in kinds} | {"ids": ids, "anchors": self.anchors}

    def add_addresses(self, domains: Sequence[str], urls: Sequence[str], files: Sequence[str]) -> None:
        """Add domains, URLs, and list files that may contain both.

        Raises:
            ConfigError: an entry could never match.
        """
        addresses = [("domain", normalize_entry("domains", text, "--domain")) for text in domains]
        addresses += [("url", normalize_entry("urls", text, "--url")) for text in urls]
        for list_url in files:
            # ``normalize_line`` returns a line's domain, and passes the URL of a single page to ``on_page``.
            page_urls: list[str] = []
            lines = read_list(list_url, ("url", "domain"), self.notes)
            names = [
                normalize_line("domains", line, where, on_page=page_urls.append) for where, line in lines
            ]
            listed = [("domain", name) for name in names if name] + [("url", url) for url in page_urls]
            _refuse_empty(list_url, len(listed))
            addresses += listed
        for kind, address in addresses:
            stored = escape_undecoded(address)
            self.entries[kind, stored] = stored

    def add_ids(self, ids: Sequence[str], files: Sequence[str]) -> None:
        """Add document ids or id prefixes, given directly or in list files.

        Raises:
            ConfigError: an id is empty.
        """
        for text in _chain_entries(ids, files, "id", self.notes):
            name = original_id(text.strip()).rstrip("/")
            if not name:
                raise ConfigError(
                    "an id to remove is empty",
                    where="--id",
                    expected="an id or its prefix, such as REPO or REPO/PATH",
                    got=repr(text),
                )
            self.entries["id", name] = name

    def add_texts(self, texts: Sequence[str], files: Sequence[str]) -> None:
        """Add plain texts, given directly or in list files.

        Raises:
            ConfigError: a text is empty.
        """
        for text in _chain_entries(texts, files, "text", self.notes):
            self._add_text(text, is_exact=False)

    def _add_text(self, text: str, *, is_exact: bool) -> None:
        fingerprint = fingerprint_text(text, is_exact=is_exact)
        self.entries["text", fingerprint] = text
        anchor = anchor_text(text, is_exact=is_exact)
        if anchor is not None:
            self.anchors[fingerprint] = anchor

    def add_patterns(self, patterns: Sequence[str], files: Sequence[str]) -> None:
        """Add regular expressions, given directly or in list files.

        Raises:
            ConfigError: a pattern is invalid, or matches the empty string.
        """
        for pattern in _chain_entries(patterns, files, "pattern", self.notes):
            if compile_pattern(pattern).search("") or not pattern.strip():
                raise ConfigError(
                    "the pattern would match nearly every document",
                    where="--pattern",
                    got=repr(pattern),
                    fix="remove an empty alternative, or make a part required; --text takes plain text",
                )
            if _LITERAL_PATTERN.fullmatch(pattern):
                # Store a literal pattern as a fingerprint, like a text, so that the record does not repeat
                # it.
                text = re.sub(r"\\(.)", r"\1", pattern, flags=re.DOTALL)
                self._add_text(text, is_exact=True)
            else:
                self.entries["pattern", pattern] = pattern

    def check_reason(self) -> None:
        """Raise ``ConfigError`` if the reason quotes a text to remove, because the reason is stored."""
        if Rules(texts=self.list_entries("text")).match_text(self.reason):
            raise ConfigError(
                "the reason quotes a text that is to be removed, and the reason would be stored in the run",
                where="--reason",
                fix="pass a reference instead, such as the number of the takedown request",
            )


def _chain_entries(
    direct_entries: Sequence[str], files: Sequence[str], column: str, notes: list[str]
) -> Iterator[str]:
    """Yield the entries that were given directly, and then the validated entries of the list files."""
    yield from direct_entries
    for url in files:
        lines = [(where, line) for where, line in read_list(url, [column], notes) if line.strip()]
        _refuse_empty(url, len(lines))
        for where, line in lines:
            _check_line(line, where)
            yield line.strip()


def _check_line(line: str, where: str) -> None:
    """Raise ``ConfigError`` if a line of a list would match no document, or unrelated ones."""
    if "\ufffd" in line:
        raise ConfigError("a line is in an unknown encoding", where=where, fix="save the file as UTF-8")
    if _CONTROL.search(line):
        raise ConfigError(
            "a line has a control character, so it would match no document",
            where=where,
            got=repr(line[:100]),
            fix="delete the character",
        )
    if not any(map(str.isalnum, line)):  # such as ",,", a spreadsheet's empty row
        raise ConfigError(
            "a line has neither a letter nor a digit, and would match unrelated documents",
            where=where,
            got=repr(line[:100]),
            fix="delete the line; if it is intended, pass it with --text or --pattern",
        )


def _refuse_empty(url: str, num_entries: int) -> None:
    if not num_entries:
        raise ConfigError("the file has no entries", where=url, expected="one entry per line")
