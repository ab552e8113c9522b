"""Common parts of all readers: their settings, the piece that is read, and fields that become documents."""

import codecs
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.characters import mended
from tokenmill.errors import ConfigError
from tokenmill.executors.job import Piece
from tokenmill.values import added

__all__ = ["Account", "Format", "ReaderConfig", "Source", "find_text"]

_ABSENT = object()
Format = Literal["auto", "jsonl", "warc", "arc", "parquet", "arrow", "csv", "text", "html"]


@dataclass(frozen=True, kw_only=True)
class ReaderConfig:
    """How input files become documents."""

    input: str = ""
    """Name of the job's input to read; may be empty if there is one."""
    format: Format = "auto"
    """auto: by the name of each file."""
    text_key: str = "text"
    """Key or column of the text. ``a.b`` is the key ``b`` of the object ``a`` unless a key is called so; the
    texts of a list are joined by line ends. Empty: records have no text, only metadata."""
    id_key: str = "id"
    """Key or column of the identity; a record without it is named for its file and place."""
    url_key: str = "url"
    """Key or column of the URL."""
    metadata_keys: tuple[str, ...] | None = None
    """Keys or columns that become metadata; all if not given."""
    max_page_bytes: int = 8_000_000
    """Largest HTML page of a WARC record, in bytes."""
    max_line_bytes: int = 50_000_000
    """Longest line, CSV row, text of a table or text file in bytes; longer ones count as ``too_long``."""
    archive_records: Literal["auto", "pages", "text"] = "auto"
    """Records of an archive that are documents: HTML pages, or extracted text (WET); auto: by the name."""
    digests: Literal["ignore", "count", "drop"] = "count"
    """What to do with WARC records whose digest does not fit: keep, keep and count, or drop them."""
    encoding: str = added("")
    """Encoding of text files that are not Unicode, such as ``cp1252``; empty: there are none."""
    text_unit: Literal["file", "line", "paragraph"] = "file"
    """What one document of a plain text file is; paragraphs are separated by blank lines."""
    duplicate_ids: Literal["ignore", "count", "stop"] = "count"
    """What to do when records of one shard have the same identity. They are kept, unless the job stops. The
    jobs of ``dedup.exact`` with ``by: id`` compare the identities of all shards."""
    missing_column: Literal["stop", "count"] = "stop"
    """What to do with a Parquet, Arrow or CSV file without a column of texts, or with JSON lines that begin
    without one text: stop, or count the rows."""
    on_broken: Literal["count", "stop"] = "count"
    """What to do with a record or file that cannot be read: count it and go on, or stop."""
    max_broken_share: float = 1.0
    """A shard fails if more than this share of its records cannot be read."""

    def __post_init__(self) -> None:
        if not 0 <= self.max_broken_share <= 1:
            raise ConfigError(
                "max_broken_share is no share",
                where="reader.max_broken_share",
                expected="0 … 1",
                got=str(self.max_broken_share),
            )
        if self.max_line_bytes < 1:
            raise ConfigError(
                "a length is not positive", where="reader.max_line_bytes", got=str(self.max_line_bytes)
            )
        if self.encoding:
            _check_encoding(self.encoding)


def _check_encoding(name: str) -> None:
    try:
        known = codecs.lookup(name)
    except LookupError:
        known = None
    if known is None or not known._is_text_encoding:
        raise ConfigError(
            "unknown encoding",
            where="reader.encoding",
            expected="a name such as cp1252, cp1251, latin-1, shift_jis, gb18030, big5, euc-kr",
            got=name,
        )


@dataclass(frozen=True, kw_only=True)
class Source:
    """A piece that is being read, and everything its reader must know."""

    piece: Piece
    """The piece."""
    config: ReaderConfig
    """How to read it."""
    account: Account
    """Takes counts."""

    def whole(self) -> "Source":
        """The same file to its end, for formats that are not cut."""
        return replace(self, piece=replace(self.piece, end=self.piece.num_bytes))

    @property
    def is_first(self) -> bool:
        """True of the one piece of a file that answers for the file as a whole."""
        return self.piece.start == 0

    def fault(self, reason: str, position: object, detail: str = "", *, count: int = 1) -> None:
        """Count something broken at a place in the file."""
        self.account.fault(reason, f"{self.piece.url} at {position}", detail, count=count)

    def lose(self, start: int, end: int | None) -> None:
        """Count stored bytes that damage made unreadable.

        Args:
            start: the first of them.
            end: where reading goes on; None if nowhere.
        """
        self.account.lost_bytes += max(0, (self.piece.num_bytes if end is None else end) - start)

    def mend(self, value: Any) -> Any:
        """A record's value, or a text, whose strings hold characters and nothing else; see ``characters``."""
        return mended(value, self.config.encoding, self.account)

    def document(self, value: Any, position: int, place: str) -> Document | None:
        """The document of a record's fields, which are used up; None, and a count, if it has no text.

        Args:
            value: parsed record.
            position: number unique in the file, in the order of the records.
            place: what kind of number, for messages.
        """
        config = self.config
        if type(value) is not dict:
            self.fault("no_object", f"{place} {position}", f"a {type(value).__name__}")
            return None
        text = value.pop(config.text_key, _ABSENT) if config.text_key else ""
        if text is not None and type(text) is not str:
            text = self._odd_text(value, text, f"{place} {position}")
            if text is None:
                return None
        if text is None:
            self.account.skip("empty")
            return None
        most = config.max_line_bytes  # of tables nobody has looked yet
        if len(text) * 4 > most and len(text.encode("utf-8", "surrogatepass")) > most:
            self.fault("too_long", f"{place} {position}", f"more than {most} bytes")
            return None
        identity, url = value.pop(config.id_key, None), value.pop(config.url_key, None)
        metadata = value.pop("metadata", None)
        if type(metadata) is not dict:
            metadata = {} if metadata is None else {"metadata": metadata}
        if value:
            metadata = {**value, **metadata}
        if config.metadata_keys is not None:
            metadata = {key: metadata[key] for key in config.metadata_keys if key in metadata}
        if identity in (None, "") or (type(identity) is float and math.isnan(identity)):
            identity = f"{self.piece.name}/{position}"
        self.account.documents += 1
        return Document(
            identity if type(identity) is str else str(identity),
            text,
            "" if url is None else str(url),
            metadata,
            self.piece.file_index,
            position,
        )

    def _odd_text(self, value: dict[str, Any], text: Any, where: str) -> str | None:
        key = self.config.text_key
        found = find_text({key: text} if text is not _ABSENT else value, key)
        if isinstance(found, str):
            _drop(value, key.split("."))
            return found
        if found is None:
            self.fault("no_text", where, f"nothing under {key!r}")
        else:
            self.fault("text_type", where, f"a {type(found).__name__} under {key!r}")
        return None


def find_text(value: Any, key: str) -> Any:
    """What lies under a key or a dotted path; texts of lists on the way are joined by line ends.

    Args:
        value: parsed record.
        key: name, or names with dots between.
    """
    if not key or value is None or isinstance(value, str):
        return value
    if isinstance(value, list):
        found = [find_text(item, key) for item in value]
        return "\n".join(found) if found and all(isinstance(item, str) for item in found) else found or None
    if not isinstance(value, Mapping):
        return None
    if key in value:
        return find_text(value[key], "") if not isinstance(value[key], list) else _joined(value[key])
    head, _, rest = key.partition(".")
    return find_text(value.get(head), rest) if rest else None


def _joined(items: list[Any]) -> Any:
    return "\n".join(items) if items and all(isinstance(item, str) for item in items) else items


def _drop(value: Any, path: list[str]) -> None:
    """Remove what lies under a path, so that metadata do not hold the text once more."""
    for item in value if isinstance(value, list) else [value]:
        if not isinstance(item, dict):
            continue
        if len(path) == 1:
            item.pop(path[0], None)
        elif path[0] in item:
            _drop(item[path[0]], path[1:])
