"""Match documents against the entries of removals: domains, URLs, ids, patterns and plain texts.

``tokenmill remove`` uses ``Rules`` to search a run, and later jobs use it to drop the same documents. Domains
and URLs are matched as in the ``url`` block.

A plain text is stored only as a *fingerprint*, so that neither the removal's record nor a job's config
repeats it. The fingerprint has the text's length, a rolling hash that finds candidate positions (Karp and
Rabin 1987), and a SHA-256 that confirms them.

A rolling hash needs one pass over a document for each text length. To avoid many passes, a longer text also
has an *anchor*: a few bits of the hash of its first bytes. Anchors have only a few widths, and the
fingerprint is tested only where its anchor matches.
"""

import functools
import hashlib
import html
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping

import numpy as np
from numpy.typing import NDArray

from tokenmill.data.copy_ids import original_id
from tokenmill.data.document import Document
from tokenmill.data.filters.regex import compile_pattern
from tokenmill.data.list_entries import list_domains, list_pages, split_url
from tokenmill.data.user_values import list_user_values
from tokenmill.errors import ConfigError, InputError

_BASE = 0x9E3779B97F4A7C15
"""The base of the rolling hash. It is odd, so that it has an inverse modulo 2 ** 64."""
_INVERSE = pow(_BASE, -1, 1 << 64)
_WINDOW_BYTES = 1 << 15
"""Number of positions that are hashed at once, small enough for the arrays to fit in the CPU cache."""
MAX_TEXT_BYTES = _WINDOW_BYTES
_ANCHOR_WIDTHS = (256, 128, 64, 32)
"""The numbers of leading bytes that an anchor may cover. A text uses the widest that fits.

No width is as short as a word, which could be guessed from its anchor.
"""
_ANCHOR_BITS = 12
"""Size of an anchor. It is small, because a full hash would confirm a guess of the text's start."""
_MAX_FILTER_BITS = 24
"""The table that filters candidate hashes has at most 2 to the power of this number of entries."""
_MAX_CANDIDATES = 1 << 20
"""Maximum number of candidate spans at a time.

It bounds the memory if many texts have the same start, and a document repeats that start.
"""
_FINGERPRINT = re.compile(r"(exact|folded):([1-9]\d{0,4}):([0-9a-f]{16}):([0-9a-f]{32})")
"""Matches a fingerprint. Its groups are the mode, the length, the rolling hash and the SHA-256."""
_UNDECODED = re.compile("[\udc80-\udcff]")
"""Matches the surrogates with which Python represents bytes that are not valid UTF-8."""
_ID_BORDER = re.compile(r"/|#part=\d+$|$")
"""Matches the positions at which an id prefix may end: a slash, a part number, or the end."""
_TAG = re.compile(r"<[^<>]*>")
# Curly quotes become straight ones. Soft hyphens, zero-width spaces and byte order marks are dropped.
_PLAIN_SIGNS = {"\u2018": "'", "\u2019": "'", "\u201c": '"', "\u201d": '"'}
_PLAIN_SIGNS |= dict.fromkeys("\u00ad\u200b\ufeff", "")


def fold_text(text: str) -> str:
    """Normalize the differences that copying a text may cause: case, whitespace and Unicode forms."""
    if not text.isascii():
        for sign, plain in _PLAIN_SIGNS.items():
            text = text.replace(sign, plain)
        text = unicodedata.normalize("NFKC", text)
    return " ".join(text.casefold().split())


def _encode(text: str, mode: str) -> bytes:
    """Return the bytes of a text that are hashed. The mode ``folded`` applies ``fold_text`` first."""
    return (fold_text(text) if mode == "folded" else text).encode(errors="surrogatepass")


@functools.cache
def _powers(base: int) -> NDArray[np.uint64]:
    """Return ``base**i`` modulo 2**64 for every position ``i`` that a window of data can have."""
    powers = np.full(_WINDOW_BYTES + MAX_TEXT_BYTES, base, np.uint64)
    powers[0] = 1
    return np.cumprod(powers)


def _sum_prefixes(data: bytes) -> NDArray[np.uint64]:
    """Return the prefix sums of ``data[i] * _BASE**i`` modulo 2**64, from which ``_roll`` gets hashes."""
    sums = np.zeros(len(data) + 1, np.uint64)
    np.cumsum(np.frombuffer(data, np.uint8) * _powers(_BASE)[: len(data)], out=sums[1:])
    return sums


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def fingerprint_text(text: str, *, is_exact: bool = False) -> str:
    """Return the fingerprint of a text, in the form ``MODE:BYTES:ROLLING_HASH:SHA256``.

    Unless ``is_exact`` is set, the text is first normalized by ``fold_text``.

    Raises:
        ConfigError: the text is empty or too long.
    """
    mode = "exact" if is_exact else "folded"
    data = _encode(text, mode)
    if not 0 < len(data) <= MAX_TEXT_BYTES:
        raise ConfigError(
            "a text to remove is empty or too long",
            expected=f"1 to {MAX_TEXT_BYTES:,} bytes",
            got=f"{len(data):,} bytes",
            fix="pass a single sentence of the text",
        )
    return f"{mode}:{len(data)}:{int(_sum_prefixes(data)[-1]):016x}:{_digest(data)}"


def anchor_text(text: str, *, is_exact: bool = False) -> int | None:
    """Return the anchor for a text's fingerprint, or None if the text is too short to have one."""
    data = _encode(text, "exact" if is_exact else "folded")
    width = _choose_width(len(data))
    if not width:
        return None
    rolling_hash = _sum_prefixes(data[:width])[-1:]  # an array with one item
    return int(_take_bits(rolling_hash, _ANCHOR_BITS)[0])


def _choose_width(length: int) -> int:
    """Return the widest anchor width that fits a text of ``length`` bytes, or 0 if none does."""
    return next((width for width in _ANCHOR_WIDTHS if width <= length), 0)


def _take_bits(hashes: NDArray[np.uint64], num_bits: int) -> NDArray[np.int64]:
    """Reduce each hash to ``num_bits`` bits.

    The hash is multiplied first, because its top bits would otherwise not depend on the first byte.
    """
    return (hashes * np.uint64(_BASE) >> np.uint64(64 - num_bits)).view(np.int64)


def escape_undecoded(page: str) -> str:
    """Percent-encode the bytes of a normalized URL that are not valid UTF-8."""
    return _UNDECODED.sub(lambda match: f"%{ord(match[0]) & 0xFF:02x}", page)


def is_joined(document: Document) -> bool:
    """Return whether a document joins several files of a repository (see ``data.code.parts``)."""
    return "repository" in document.metadata and isinstance(document.metadata.get("files"), list)


def list_member_ids(document: Document) -> tuple[str, ...]:
    """Return the ids of the source files that a document joins. Other documents have none."""
    files = document.metadata["files"] if is_joined(document) else ()
    return tuple(str(file.get("id", "")) for file in files if isinstance(file, dict))


def digest_document(document: Document) -> str:
    """Return a digest that identifies a document, normally from its id and URL.

    The text is hashed instead if the id is not unique enough. That is the case without a URL, since ids such
    as 5 recur. It is also the case for a part of a repository, whose id is reused when the remaining files
    are joined again.
    """
    has_unique_name = bool(document.url) and not is_joined(document)
    hashed_text = f"{document.id}\n{document.url}" if has_unique_name else document.text
    return _digest(hashed_text.encode(errors="backslashreplace"))


def find_url(document: Document) -> str:
    """Return a document's URL, or "" if it has none.

    The metadata is checked too, because stored datatrove documents may have their URLs only there.
    """
    url = document.url or document.metadata.get("url")
    return url if isinstance(url, str) else ""


def is_markup(text: str) -> bool:
    """Return whether a text seems to be HTML."""
    return "</" in text and text.lstrip("\ufeff \t\r\n").startswith("<")


def _list_readings(text: str) -> list[str]:
    """Return the versions of a text to search: the text itself and, for HTML, the text without tags."""
    return [text, html.unescape(_TAG.sub("", text))] if is_markup(text) else [text]


def list_strings(value: object) -> Iterator[str]:
    """Yield the strings in a JSON value, without its keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from list_strings(item)


class Rules:
    """Matches documents against the entries of one or more removals.

    The arguments are the fields of ``Removal`` with the same names.

    Attributes:
        doubtful_ids: the ids that may name other rows than they were meant for. ``match`` refuses a document
            that only such an id matches.

    Raises:
        ConfigError: an entry could never match.
    """

    def __init__(
        self,
        *,
        domains: Iterable[str] = (),
        urls: Iterable[str] = (),
        patterns: Iterable[str] = (),
        texts: Iterable[str] = (),
        ids: Iterable[str] = (),
        documents: Iterable[str] = (),
        anchors: Mapping[str, int] | None = None,
    ) -> None:
        # The entries are already normalized. Normalizing them again would turn the URL C%23, which was
        # decoded to C#, into C, which is a different page.
        self._domains = frozenset(domains)
        self._urls = set(urls)
        self._patterns = list(map(compile_pattern, patterns))
        self._ids = frozenset(ids)
        self.doubtful_ids: frozenset[str] = frozenset()
        self._documents = frozenset(documents)
        # For each mode, the length and the rolling hash of each fingerprint.
        fingerprints_by_mode: dict[str, dict[str, tuple[int, int]]] = {}
        for fingerprint in texts:
            match = _FINGERPRINT.fullmatch(fingerprint)
            if not match or int(match[2]) > MAX_TEXT_BYTES:
                raise ConfigError(
                    "a stored text fingerprint is malformed",
                    where="the record of a removal",
                    got=f"{fingerprint!r:.100}",
                    fix="restore the file in RUN/removals/ from a backup",
                )
            mode, length, rolling_hash, _ = match.groups()
            fingerprints_by_mode.setdefault(mode, {})[fingerprint] = (int(length), int(rolling_hash, 16))
        self._texts = {
            mode: _TextIndex(fingerprints, anchors or {})
            for mode, fingerprints in fingerprints_by_mode.items()
        }

    @property
    def reads_text(self) -> bool:
        """Whether any entry is compared with the text."""
        return bool(self._patterns or self._texts)

    @property
    def reads_url(self) -> bool:
        """Whether any entry is compared with the URL."""
        return bool(self._domains or self._urls)

    @property
    def reads_id(self) -> bool:
        """Whether any entry is compared with the id."""
        return bool(self._ids)

    def is_removed(self, document: Document) -> bool:
        """Return whether any entry matches a document.

        For a row without a text, such as a chat, the row's ``id`` column is checked too.
        """
        if self.match(document):
            return True
        columns = {} if document.text else document.metadata
        return bool(self.match_id(str(columns.get("id", ""))))

    def match(self, document: Document) -> list[tuple[str, str]]:
        """Return the kind and the stored form of each entry that matches a document.

        Patterns and texts are also searched in HTML without its tags, and in all of the user's columns.
        """
        found = self.match_url(find_url(document))
        if self._ids:
            ids = (document.id, *list_member_ids(document))
            id_entries = (entry for document_id in ids for entry in self.match_id(document_id))
            found += dict.fromkeys(id_entries)  # without duplicates
        if self._documents:
            digest = digest_document(document)
            if digest in self._documents:
                found.append(("document", digest))
        if self.reads_text:
            values = [document.text, *(value for _, value in list_user_values(document))]
            found += self.match_text(*(text for value in values for text in _list_readings(value)))
        if found == [("id", document.id)] and document.id in self.doubtful_ids:
            raise InputError(
                "an earlier run has removed a row with this id, but this row's text or URL differs",
                where=f"id {document.id}",
                fix=f"to remove this row too: tokenmill remove RUN --id {document.id} --yes, then resume; "
                "to keep it, give the rows ids that do not repeat between inputs",
            )
        return found

    def find_columns(self, document: Document) -> tuple[str, ...]:
        """Return the columns in which a pattern or a text is found.

        The document's text is called ``text``.
        """
        values = [("text", document.text), *list_user_values(document)] if self.reads_text else []
        return tuple(dict.fromkeys(name for name, value in values if self.match_text(*_list_readings(value))))

    def match_id(self, document_id: str) -> list[tuple[str, str]]:
        """Return the entries that equal a document's id, or a prefix of it before a slash or part number."""
        if not self._ids:
            return []
        name = original_id(document_id)
        prefixes = (name[: border.start()] for border in _ID_BORDER.finditer(name))
        return [("id", prefix) for prefix in prefixes if prefix in self._ids]

    def match_url(self, url: str) -> list[tuple[str, str]]:
        """Return the kind (``domain`` or ``url``) and the normal form of each entry that covers a URL."""
        if not url or not (self._domains or self._urls):
            return []
        host, rest = split_url(url.strip().lower())
        found = [("domain", name) for name in list_domains(host) if name in self._domains]
        if self._urls:
            pages = list_pages(host, escape_undecoded(rest))
            found += [("url", name) for name in sorted(self._urls.intersection(pages))]
        return found

    def match_text(self, *texts: str) -> list[tuple[str, str]]:
        """Return the kind (``pattern`` or ``text``) and the stored form of each entry found in any text."""
        found = [
            ("pattern", pattern.pattern) for pattern in self._patterns if any(map(pattern.search, texts))
        ]
        # Search all the short cells of a row in one pass. No entry contains a NUL, so no match can span two
        # cells.
        text = "\0".join(texts)
        for mode, index in self._texts.items():
            found += [("text", name) for name in sorted(index.find(_encode(text, mode)))]
        return found


class _AnchorTable:
    """Looks up the lengths of the texts whose first bytes have a given short hash, their *anchor*.

    It is built from (anchor, length) pairs.
    """

    def __init__(self, pairs: Iterable[tuple[int, int]]) -> None:
        # The lengths are sorted by anchor, so that those of one anchor are a slice of ``_lengths``.
        anchors, self._lengths = np.array(sorted(pairs)).T
        self._counts = np.bincount(anchors, minlength=1 << _ANCHOR_BITS)  # the size of each anchor's slice
        self._is_used = self._counts > 0
        self._ends = np.cumsum(self._counts)  # the end of each anchor's slice
        self._step = _MAX_CANDIDATES // int(self._counts.max())  # the positions in one batch

    def list_spans(self, hashes: NDArray[np.uint64]) -> Iterator[tuple[NDArray[np.int64], NDArray[np.int64]]]:
        """Yield the starts and ends of candidate spans in batches, given the anchor hash at each position."""
        anchors = _take_bits(hashes, _ANCHOR_BITS)
        positions = self._is_used.take(anchors).nonzero()[0]
        for batch_start in range(0, len(positions), self._step):
            batch = positions[batch_start : batch_start + self._step]
            batch_anchors = anchors[batch]
            counts = self._counts[batch_anchors]
            # Pair each position with every text length that has its anchor. The offset turns a pair's index
            # in this batch into the index of its length.
            starts = batch.repeat(counts)
            offsets = (self._ends[batch_anchors] - counts.cumsum()).repeat(counts)
            length_indices = offsets + np.arange(len(starts))
            yield starts, starts + self._lengths[length_indices]


class _TextIndex:
    """Finds fingerprinted texts in bytes, given each text's length, rolling hash and optional anchor."""

    def __init__(self, texts: Mapping[str, tuple[int, int]], anchors: Mapping[str, int]) -> None:
        self._names: dict[tuple[int, int], list[str]] = {}
        """The fingerprints, by their length and rolling hash."""
        self._unanchored: dict[int, list[np.uint64]] = {}
        """The rolling hashes of the texts without an anchor, by their length."""
        pairs_by_width: dict[int, set[tuple[int, int]]] = {}
        for fingerprint, (length, rolling_hash) in texts.items():
            self._names.setdefault((length, rolling_hash), []).append(fingerprint)
            if fingerprint in anchors:
                pairs_by_width.setdefault(_choose_width(length), set()).add((anchors[fingerprint], length))
            else:
                self._unanchored.setdefault(length, []).append(np.uint64(rolling_hash))
        self._tables = {width: _AnchorTable(pairs) for width, pairs in pairs_by_width.items()}
        self._max_length = max(length for length, _ in self._names)
        # A table of flags, indexed by hash bits, filters the candidates in NumPy. It is so sparse that few
        # false candidates reach the Python loop.
        self._filter_bits = min(len(texts).bit_length() + 12, _MAX_FILTER_BITS)
        self._filter = np.zeros(1 << self._filter_bits, bool)
        hashes = np.array([rolling_hash for _, rolling_hash in self._names], np.uint64)
        self._filter[_take_bits(hashes, self._filter_bits)] = True

    def find(self, data: bytes) -> set[str]:
        """Return the fingerprints of the texts that occur in ``data``."""
        found: set[str] = set()
        for offset in range(0, len(data), _WINDOW_BYTES):
            # The windows overlap, so that a text that begins in one is complete in it.
            window = data[offset : offset + _WINDOW_BYTES + self._max_length - 1]
            for start, length, rolling_hash in self._list_candidates(_sum_prefixes(window)):
                names = [name for name in self._names.get((length, rolling_hash), ()) if name not in found]
                # Confirm a candidate by its SHA-256, with which a fingerprint ends.
                found.update(name for name in names if name.endswith(_digest(window[start : start + length])))
        return found

    def _list_candidates(self, sums: NDArray[np.uint64]) -> Iterator[tuple[int, int, int]]:
        """Yield the start, the length and the rolling hash of each span that passes the filter."""
        # The texts without an anchor need one pass for each of their lengths.
        for length in (size for size in self._unanchored if size < len(sums)):
            hashes = _roll(sums, length)
            wanted = self._unanchored[length]
            if len(wanted) == 1:  # for a single text, a direct comparison is faster than the filter
                positions = (hashes == wanted[0]).nonzero()[0].tolist()
            else:
                positions = self._select(hashes)
            for start in positions:
                yield start, length, int(hashes[start])

        # The other texts need one pass for each anchor width, and are hashed only where an anchor matches.
        for width in (size for size in self._tables if size < len(sums)):
            for starts, ends in self._tables[width].list_spans(_roll(sums, width)):
                # A span that runs past the end is clipped, and then fails the SHA-256 check.
                hashes = (sums.take(ends, mode="clip") - sums[starts]) * _powers(_INVERSE)[starts]
                for row in self._select(hashes):
                    yield int(starts[row]), int(ends[row] - starts[row]), int(hashes[row])

    def _select(self, hashes: NDArray[np.uint64]) -> list[int]:
        """Return the indexes of the hashes that pass the filter."""
        return list(self._filter.take(_take_bits(hashes, self._filter_bits)).nonzero()[0].tolist())


def _roll(sums: NDArray[np.uint64], length: int) -> NDArray[np.uint64]:
    """Return the rolling hash of every span of ``length`` bytes, given the prefix sums of the data."""
    return (sums[length:] - sums[:-length]) * _powers(_INVERSE)[: len(sums) - length]
