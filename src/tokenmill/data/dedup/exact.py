"""Exact deduplication by content, URL or id, with 128-bit hashes and the same jobs as MinHash.

    run_hashes ──> run_buckets ──> run_clusters ──> run_filter

A hash is treated as a signature with one band. So sharding, the choice of the document to keep, the index and
the in-memory job work as in ``minhash.py``. When URLs are compared, documents without a URL never match.

URLs are normalised as in RFC 3986, sections 6.2.2 and 6.2.3 (case of scheme and host, percent-encoding, dot
segments, default ports, the empty path), and the fragment is removed. Depending on the config, so are the
``s`` of https, ``www.``, a trailing slash and tracking parameters.
"""

import re
from dataclasses import dataclass, field
from typing import Literal
from urllib.parse import urlsplit

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.gang import INDEX, cluster_in_gang
from tokenmill.data.dedup.order import PriorityConfig, content_hash, settings_digest
from tokenmill.data.dedup.signatures import Rows, write_signatures
from tokenmill.data.dedup.signing import sign_pieces
from tokenmill.data.document import Document
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.words import bytes_of
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

_ESCAPE = re.compile("%[0-9a-fA-F]{2}")
_UNRESERVED = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~")
_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True, kw_only=True)
class UrlFormConfig:
    """Parts of a URL to ignore."""

    ignore_scheme: bool = True
    """Treat http and https as equal."""
    ignore_www: bool = True
    """Ignore a leading ``www.`` in the host."""
    ignore_last_slash: bool = True
    """Ignore a trailing slash in the path."""
    ignored_parameters: tuple[str, ...] = ("utm_*", "fbclid", "gclid", "dclid", "msclkid", "mc_cid", "mc_eid")
    """Query parameters to ignore; a trailing ``*`` is a wildcard."""


@dataclass(frozen=True, kw_only=True)
class ExactConfig:
    """Settings of exact deduplication."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    by: Literal["content", "url", "id"] = "content"
    """Field to compare. ``id`` finds duplicate ids across all shards."""
    fold: bool = False
    """With ``by: content``, ignore case and collapse white space."""
    url: UrlFormConfig = field(default_factory=UrlFormConfig)
    """With ``by: url``, the parts of a URL to ignore."""
    priority: PriorityConfig = field(default_factory=PriorityConfig)
    """The rule that chooses which of several equal documents is kept."""


class ExactHasher:
    """Hashes a document's content, URL or id. It implements the protocol ``signing.Hasher``."""

    num_bands = 1
    has_checks = True  # the second 64 bits of each hash are check bits against collisions

    def __init__(self, config: ExactConfig) -> None:
        self._config = config
        # This names the counter of the documents whose field is empty.
        self.unhashed = {"content": "without_text", "url": "without_url", "id": "without_id"}[config.by]
        relevant_options = {"content": config.fold, "url": config.url, "id": None}[config.by]
        self.settings = settings_digest("exact", config.by, relevant_options)

    def hash(self, document: Document, text_hash: tuple[int, int], row: Rows) -> bool:
        """Write the document's 128-bit hash into ``row``, and return False if the field is empty."""
        if self._config.by == "id":
            row[:] = content_hash(bytes_of(document.id))
            return bool(document.id)
        if self._config.by == "url":
            url = normal_url(document.url, self._config.url)
            row[:] = content_hash(bytes_of(url))
            return bool(url)
        row[:] = text_hash
        if self._config.fold:
            row[:] = content_hash(bytes_of(" ".join(document.text.lower().split())))
        return bool(document.text)


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("signatures",)))
@workload(lambda config: workloads.exact_hashes(config.reader.input))
def run_hashes(config: ExactConfig, task: Task) -> None:
    """Hash the shard's documents, and write the hashes as a signature file."""
    pieces = pieces_of(task, config.reader.input)
    signed = sign_pieces(task, pieces, config.reader, ExactHasher(config), config.priority)
    with task.output(f"signatures/{task.shard_name}.table") as output:
        write_signatures(output, signed)


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input,), takes=(INDEX,), gives=("clusters", "leaving")))
@workload(lambda config: workloads.together(config.reader.input, 1, 1))
def run_together(config: ExactConfig, task: Task) -> None:
    """Hash and cluster all documents in one job, whose tasks exchange the hashes in memory."""
    cluster_in_gang(task, config.reader, ExactHasher(config), config.priority)


def normal_url(url: str, config: UrlFormConfig) -> str:
    """Return the normalised form of a URL, or "" if it is empty or invalid.

    >>> normal_url("HTTPS://www.Example.com:443/a/../%7eb/?utm_source=x&q=1#top", UrlFormConfig())
    '//example.com/~b?q=1'
    """
    try:
        parts = urlsplit(url.strip())
        host = (parts.hostname or "").rstrip(".")
        port = parts.port
    except ValueError:
        return ""
    if not host:
        return ""
    scheme = "" if config.ignore_scheme and parts.scheme in _PORTS else f"{parts.scheme}:"
    if config.ignore_www:
        host = host.removeprefix("www.")
    port_text = "" if port is None or port == _PORTS.get(parts.scheme) else f":{port}"
    path = _normal_path(_ESCAPE.sub(_unescape, parts.path))
    if config.ignore_last_slash:
        path = path.rstrip("/")
    query = _normal_query(_ESCAPE.sub(_unescape, parts.query), config.ignored_parameters)
    return f"{scheme}//{host}{port_text}{path}{query}"


def _unescape(match: re.Match[str]) -> str:
    """Decode a percent-escape of an unreserved character, and upper-case any other escape."""
    letter = chr(int(match[0][1:], 16))
    return letter if letter in _UNRESERVED else match[0].upper()


def _normal_path(path: str) -> str:
    """Resolve the ``.`` and ``..`` segments of a path, keeping a trailing slash."""
    if not path:
        return "/"
    ends_in_slash = path.endswith(("/", "/.", "/.."))
    segments: list[str] = []
    for segment in path.split("/")[1:]:
        if segment == "..":
            segments = segments[:-1]
        elif segment != ".":
            segments.append(segment)
    normal = "/" + "/".join(segments)
    return normal + "/" if ends_in_slash and not normal.endswith("/") else normal


def _normal_query(query: str, ignored: tuple[str, ...]) -> str:
    """Return a query with its "?" and without the ignored parameters, or "" if none remain."""
    kept = [part for part in query.split("&") if part and not _is_ignored(part.partition("=")[0], ignored)]
    return "?" + "&".join(kept) if kept else ""


def _is_ignored(name: str, ignored: tuple[str, ...]) -> bool:
    return any(
        name == pattern or (pattern.endswith("*") and name.startswith(pattern[:-1])) for pattern in ignored
    )
