"""Find and erase the traces of removed documents in a run's report figures, records and logs.

A trace is a document's URL or id, or an excerpt of its text. Excerpts are recognized by hashed n-grams: a
string counts as a quotation if most of its n-grams occur in the removed documents. The scan of
``tokenmill remove`` uses ``Traces`` to find such strings, and the staging step uses it to rewrite the files.

An id under 12 characters counts only after the word "document", as in ``failed on document 17``.
"""

import io
import json
import re
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from tokenmill import storage
from tokenmill.data.removal.hits import DocumentHit, dump_grams, hash_grams, load_grams
from tokenmill.data.removal_rules.rules import Rules, list_strings
from tokenmill.storage.names import JOB_YAML

REPLACEMENT = "[removed]"
_MIN_GRAMS = 6
"""A string with fewer n-grams than this is too short to be recognized as a quotation."""
_MIN_SHARE = 0.7
"""A string is a quotation if at least this share of its n-grams occurs in the removed documents."""
_MIN_ID_CHARACTERS = 12
"""A shorter id could match any word or number, so it counts only where a message calls it a document."""
_BEFORE_ID = re.compile(r"""\bdocument(?:s up to)? ['"]?""")
_AFTER_ID = re.compile(r"""[\s'":,;)]|\.?$""")
_TOKENS = (
    re.compile(r"""[^\s'"]+"""),
    re.compile(r"""[^\s'"`()<>\[\]{}=,]+"""),
    re.compile(r"""https?://[^\s"]+"""),
)
"""Patterns that split a message into candidate ids and URLs.

There are several, because a bracket or an apostrophe may either enclose a name or be part of it.
"""
_OPENING = "([{<`"
_CLOSING = ")]}>`':,;.!?"
_MAX_CLOSING_IN_NAME = 3
"""Maximum number of closing characters that may belong to a name, as in ``/wiki/Help_(Inc.)``."""


def _list_possible_names(text: str) -> Iterator[str]:
    """Yield the words and URLs of a message, with and without the punctuation around them."""
    for token in {token for pattern in _TOKENS for token in pattern.findall(text)}:
        for name in {token, token.lstrip(_OPENING)}:
            yield name
            # Also yield the name with none of its closing characters, with one of them, and so on.
            possible_ends = range(len(name.rstrip(_CLOSING)), len(name))
            yield from (name[:end] for end in possible_ends[: _MAX_CLOSING_IN_NAME + 1])


def _list_short_ids(text: str) -> Iterator[str]:
    """Yield "document ID" for each short id that may follow the word "document" in a message."""
    for mention in _BEFORE_ID.finditer(text):
        start = mention.end()
        for end in range(start + 1, min(start + _MIN_ID_CHARACTERS, len(text) + 1)):
            if _AFTER_ID.match(text, end):
                yield f"document {text[start:end]}"


def describe_traces(entries: Mapping[str, Any], hits: Sequence[DocumentHit]) -> dict[str, Any]:
    """Return the JSON values from which a ``Traces`` object is built.

    These are the removal request's entries, and the URLs, ids and hashed n-grams of the matching documents.
    """
    names = {name for hit in hits for name in (hit.url, hit.id) if len(name) >= _MIN_ID_CHARACTERS}
    names |= {f"document {hit.id}" for hit in hits if 0 < len(hit.id) < _MIN_ID_CHARACTERS}
    grams = np.unique(np.concatenate([np.zeros(0, np.uint64), *(hit.grams for hit in hits)]))
    # A figure shows a sample document under its URL, or else under its id.
    titles = {hit.url or hit.id for hit in hits} - {""}
    return {"entries": entries, "titles": sorted(titles), "names": sorted(names), "grams": dump_grams(grams)}


class Traces:
    """Recognizes the strings that quote or name a removed document."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._rules = Rules(**values["entries"])
        self._titles = set(values["titles"])
        self._names = set(values["names"])
        self._grams = load_grams(values["grams"])

    def is_quoted(self, text: str) -> bool:
        """Return whether a string matches a text rule, or consists mostly of a removed document's text."""
        if self._rules.match_text(text):
            return True
        if len(text) < 2 * _MIN_GRAMS or not len(self._grams):
            return False
        grams = hash_grams(text)
        if len(grams) < _MIN_GRAMS:
            return False
        # Look up each n-gram in the sorted n-grams of the removed documents.
        indices = np.searchsorted(self._grams, grams).clip(max=len(self._grams) - 1)
        matching_share = (self._grams[indices] == grams).mean()
        return bool(matching_share >= _MIN_SHARE)

    def is_named(self, text: str) -> bool:
        """Return whether a message contains the id or the URL of a removed document."""
        for name in _list_possible_names(text):
            if name in self._names:
                return True
            if name.startswith(("http://", "https://")) and self._rules.match_url(name):
                return True
        return not self._names.isdisjoint(_list_short_ids(text))

    def purge_figures(self, figures: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Return figures without the samples and rows of removed documents."""
        purged = []
        for figure in map(dict, figures):
            for key in figure.keys() & {"items", "rows"}:
                figure[key] = [entry for entry in figure[key] if not self._is_sample(entry, figure["kind"])]
            purged.append(figure)
        return purged

    def _is_sample(self, entry: object, kind: str) -> bool:
        """Return whether an item or row of a figure names or quotes a removed document."""
        if isinstance(entry, dict) and entry.get("title") in self._titles:
            return True
        for text in list_strings(entry):
            first_line, newline, _ = text.partition("\n")
            if (newline and first_line in self._titles) or self.is_named(first_line):
                return True
            # In a bar chart, a label of a single word is one of tokenmill's own terms, not a quotation.
            if (kind != "bars" or " " in text) and self.is_quoted(text):
                return True
        return False

    def purge_log(self, path: str, data: bytes) -> bytes:
        """Erase the traces from the contents of a log, a JSON record or a zip archive of such files.

        The bytes are returned unchanged if they contain no trace.
        """
        if path.endswith(".zip"):
            return self._purge_archive(data)
        if path.endswith(".json"):
            return self._purge_json(data)
        purge = self._purge_json if path.endswith(".jsonl") else self._purge_line
        return b"".join(map(purge, io.BytesIO(data)))

    def _purge_archive(self, data: bytes) -> bytes:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            members = {info: archive.read(info) for info in archive.infolist()}
        purged = {info: self.purge_log(info.filename, content) for info, content in members.items()}
        if purged == members:
            return data
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
            for info, content in purged.items():
                archive.writestr(info, content)
        return buffer.getvalue()

    def _purge_line(self, line: bytes) -> bytes:
        text = line.decode(errors="replace")
        return f"{REPLACEMENT}\n".encode() if self.is_named(text) or self.is_quoted(text) else line

    def _purge_json(self, data: bytes) -> bytes:
        try:
            value = json.loads(data)
        except ValueError:  # an informational file that was truncated by a crash
            return self._purge_line(data)
        purged = self._purge_value(value)
        return data if purged == value else json.dumps(purged).encode() + b"\n"

    def _purge_value(self, value: Any) -> Any:
        if isinstance(value, dict):
            purged = {key: self._purge_value(item) for key, item in value.items()}
            # The record of a ``DocumentFault`` has the id without the word "document".
            if {"block", "name", "detail"} <= value.keys() and self.is_named(f"document {value['name']}"):
                purged.update(name=REPLACEMENT, detail=REPLACEMENT)
            return purged
        if isinstance(value, list):
            return list(map(self._purge_value, value))
        if not isinstance(value, str):
            return value
        # A string without a space is not tested as a quotation. It may be an outcome, a launch's id or a
        # path, and programs depend on such values.
        is_trace = self.is_named(value) or (" " in value and self.is_quoted(value))
        return REPLACEMENT if is_trace else value

    def is_in_text(self, url: str) -> bool:
        """Return whether a text file quotes a removed document."""
        with storage.open_input(url) as file:
            lines = (line.decode(errors="replace").strip() for line in file)
            if not url.endswith((".json", ".jsonl", f"/{JOB_YAML}")):
                return any(map(self.is_quoted, lines))
            # In these formats, test each quoted string that has a space, instead of whole lines.
            strings = (match[1] for line in lines for match in re.finditer(r'"((?:[^"\\]|\\.)*)"', line))
            return any(self.is_quoted(text.replace("\\n", " ")) for text in strings if " " in text)
