"""URL blocklists, compiled into one file that all processes of a node memory-map.

``url_jobs`` writes the file, and the ``url`` filter reads it.

Format, version 1, little-endian. The header has the magic ``TMURLS``, the version, the CRC-32 of the body,
and the size of a JSON object. That object follows, with the numbers of domains and URLs, the words, and
optionally ``counted``, the entries of short files. Then come the sorted 64-bit hashes of the domains and of
the URLs, normalized by ``list_entries``. The false positive rate is the list's length divided by 2 ** 64.

Source files are recognised by name and may be gzipped. Lines that begin with # are comments::

    CATEGORY/domains  CATEGORY/urls       as in the lists of the University of Toulouse (dsi.ut-capitole.fr)
    hard_words  soft_words  substrings    also with .txt; see ``filters.url``
    urls.txt                              URLs and domains
    NAME.txt                              domains
"""

import json
import struct
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.data.document import ByteSink
from tokenmill.data.formats.lines import text_lines
from tokenmill.data.list_entries import clean_entry, normalize_entry
from tokenmill.data.text.mapped import BinaryFormat, map_format
from tokenmill.errors import FormatError, InputError

_HEADER = struct.Struct("<8sIIQ")
_FORMAT = BinaryFormat(name="a compiled list of URLs", magic=b"TMURLS\0\0", version=1, header=_HEADER)
WORDS = ("hard_words", "soft_words", "substrings")
HASHED = ("domains", "urls")
MAX_COUNTED = 100
"""Maximum number of entries whose hits are counted individually. Every shard stores these counters."""
Hashes = npt.NDArray[np.uint64]


@dataclass(kw_only=True)
class UrlList:
    """A loaded blocklist."""

    hashes: dict[str, Hashes]
    """Sorted hashes of ``domains`` and ``urls``."""
    words: dict[str, frozenset[str]] = field(default_factory=dict)
    """The entries of the word lists, under the keys ``hard_words``, ``soft_words`` and ``substrings``."""
    counted: dict[str, list[str]] = field(default_factory=dict)
    """The entries whose hits are counted, by kind."""

    def holds(self, kind: str, name: str) -> bool:
        """Return whether a normalized domain or URL is on the list."""
        table = self.hashes[kind]
        if not len(table):
            return False
        value = np.uint64(name_hash(name))
        index = int(table.searchsorted(value))
        return index < len(table) and bool(table[index] == value)


def kind_of(name: str) -> tuple[str, str]:
    """Return the kind of list and the category folder that a file's logical name indicates.

    Returns ("", "") if the name is not recognised.

    >>> kind_of("blacklists/adult/domains.gz"), kind_of("mine.txt"), kind_of("README")
    (('domains', 'adult'), ('domains', ''), ('', ''))
    >>> kind_of("hard_words.txt")
    ('hard_words', '')
    """
    folder, _, base = name.removesuffix(".gz").rpartition("/")
    category = folder.rpartition("/")[2]
    if base in (*HASHED, *WORDS):
        return base, category
    if base.removesuffix(".txt") in WORDS:  # checked first: read as domains, these words would never match
        return base.removesuffix(".txt"), category
    return ("domains", category) if base.endswith(".txt") else ("", "")


def read_lines(url: str) -> Iterator[str]:
    """Yield the entries of a plain or compressed text file in lower case, skipping comments."""
    for line in text_lines(url):
        entry = clean_entry(line)
        if entry and not entry.startswith("#"):
            yield entry


def plain_url(url: str) -> str:
    """Return a URL without its scheme, a leading "www." and trailing slashes."""
    return url.split("://", 1)[-1].removeprefix("www.").rstrip("/")


def write_list(
    sink: ByteSink,
    hashes: dict[str, Hashes],
    words: dict[str, set[str]],
    counted: dict[str, list[str]] | None = None,
) -> None:
    """Write a compiled list.

    ``hashes``, ``words`` and ``counted`` have the same keys as in ``UrlList``. The hashes must be sorted.
    """
    meta = {kind: len(hashes[kind]) for kind in HASHED} | {
        kind: sorted(words.get(kind, ())) for kind in WORDS
    }
    head = json.dumps({**meta, "counted": counted} if counted else meta).encode()
    head += b" " * (-len(head) % 8)
    body = head + b"".join(np.asarray(hashes[kind], "<u8").tobytes() for kind in HASHED)
    sink.write(_HEADER.pack(_FORMAT.magic, _FORMAT.version, zlib.crc32(body), len(head)) + body)


def open_list(url: str) -> UrlList:
    """Open a compiled list. A local file is memory-mapped, so processes share it.

    Raises:
        InputError: the file is missing.
        FormatError: the file is not a compiled list, or is damaged.
        VersionError: the file has another format version.
    """
    if not storage.exists(url):
        raise InputError(
            "the compiled list of URLs is missing",
            where=url,
            fix="compile one with the entry tokenmill.data.url_jobs.run_compile",
        )
    (checksum, head_bytes), file = map_format(url, _FORMAT)
    body = file[_HEADER.size :]
    if zlib.crc32(body.data) != checksum:
        raise FormatError("a compiled list of URLs is damaged", where=url, fix="compile it again")
    meta = json.loads(bytes(body[:head_bytes]))
    hashes = body[head_bytes:].view("<u8")
    tables = {"domains": hashes[: meta["domains"]], "urls": hashes[meta["domains"] :]}
    words = {kind: frozenset(meta[kind]) for kind in WORDS}
    return UrlList(hashes=tables, words=words, counted=meta.get("counted", {}))


def list_of(domains: Iterable[str], urls: Iterable[str]) -> UrlList:
    """Build a small blocklist in memory from domains and URLs.

    Raises:
        ConfigError: an entry can never match.
    """
    entries_by_kind = {"domains": domains, "urls": urls}
    return build_list(
        {kind: [normalize_entry(kind, text, kind) for text in entries_by_kind[kind]] for kind in HASHED}
    )


def build_list(entries: dict[str, list[str]]) -> UrlList:
    """Build a list in memory from the normalized entries of each kind."""
    hashes = {kind: np.fromiter(set(map(name_hash, entries.get(kind, ()))), np.uint64) for kind in HASHED}
    return UrlList(
        # A set and np.sort replace np.unique, which would import numpy.ma.
        hashes={kind: np.sort(values) for kind, values in hashes.items()},
        words={kind: frozenset(entries.get(kind, ())) for kind in WORDS},
        counted={kind: names for kind, names in entries.items() if len(names) <= MAX_COUNTED},
    )


def name_hash(name: str) -> int:
    """Return the 64-bit hash of a domain or URL."""
    return int.from_bytes(blake2b(name.encode("utf-8", "surrogatepass"), digest_size=8).digest(), "little")
