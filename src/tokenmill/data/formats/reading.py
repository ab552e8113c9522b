"""The parts that all readers share: their config, their context, and the building of documents.

Each format's reader parses a *piece*, the byte range of a file that one shard reads, into *records*. It
passes each record to ``ReadContext.document``, which picks out the text, id and URL, and keeps the other keys
as metadata. If the user's rows must be written back later, or the text is joined from several cells, the
document also gets a ``RowLayout``, from which the row can be restored.
"""

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

import orjson

from tokenmill.config.values import added, check_range
from tokenmill.data.document import SOURCE_KEY, Document
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.characters import repair_strings
from tokenmill.data.formats.kept_rows import (
    find_spellings,
    list_cell_keys,
    place_cells,
    read_stored_row,
    restore_row,
    restore_values,
    spell_cells,
)
from tokenmill.data.formats.metadata import make_writable
from tokenmill.data.formats.text_cells import CellFinder, is_conversation, join_cells, list_text_columns
from tokenmill.data.row_layout import RowLayout, has_column
from tokenmill.data.terms_of_use.signals import read_signals
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_columns import load_columns
from tokenmill.run_folder.listing.file_formats import Format

if TYPE_CHECKING:  # extractors need the extra `text`, and readers of JSON lines do not
    from tokenmill.data.extraction.worker import Worker


_ABSENT = object()
"""Marks a missing key or argument, where None would be a real value."""
_MAX_LAYOUTS = 1024
"""Maximum number of row layouts that one ``ReadContext`` caches."""
_DOCUMENT_KEYS = frozenset(("id", "text", "url", "metadata"))
RecordForm = Literal["documents", "rows", "records", "entries"]
"""The form in which a reader returns records.

In the form ``documents``, each record becomes a document with a text. With ``rows``, each record is the
unchanged metadata of a document without text. ``records`` also allows JSON values other than objects.
``entries`` is like ``records``, but a CSV file with a single column has no header.
"""


@dataclass(frozen=True, kw_only=True)
class ReaderConfig:
    """Options for reading a job's input files."""

    input: str = ""
    """Name of the job's input to read.

    It may be empty if the job has only one input, or if its first input is ``documents``.
    """
    format: Format = "auto"
    """Format of the files.

    ``auto`` chooses by the name of each file. ``code`` reads git checkouts, archives or rows of source files.
    """
    input_kind: Literal["auto", "documents", "dataset"] = added("auto")
    """Whether the input is a folder of documents or a data set.

    In ``documents``, archives, unknown file types and tables without the text column are skipped and listed.
    In a ``dataset``, they are errors. ``auto`` means a data set if there are only files of rows. It also
    means a data set if the files of rows are larger than the documents, and are either as many, or over 1 MB
    with fewer than ten documents. An input that is mostly workbooks, at least two, counts as documents.
    """
    text_key: str = "text"
    """Key or column of the text.

    ``a.b`` means the key ``b`` of the object ``a``, unless a key ``a.b`` exists. The texts of a list or a
    conversation are joined by line ends. If this is empty, records have no text, only metadata.
    """
    more_text_keys: tuple[str, ...] = added(())
    """Further keys or columns that are joined to the text by line ends.

    All text columns then also stay in the metadata.
    """
    id_key: str = "id"
    """Key, column or dotted path of the id. A record without one gets an id from its file and position."""
    url_key: str = "url"
    """Key, column or dotted path of the URL. A plain key is also looked for in ``metadata``."""
    sheet: str = added("")
    """Name of the sheet to read in an Excel workbook.

    If empty, the only visible sheet with values is read.
    """
    metadata_keys: tuple[str, ...] | None = None
    """Keys or columns that become metadata. By default, all do.

    Columns that were joined to the text are always kept.
    """
    known_columns: tuple[str, ...] = added(())
    """Column names that identify the header of a CSV file below a title, if ``text_key`` is empty."""
    max_piece_records: int = added(0)
    """Read only this many records of each file, or of each piece of a split file. 0 reads all.

    ``--smoke-test`` sets this option, so that it need not read a large compressed file to its end.
    """
    max_page_bytes: int = 8_000_000
    """Maximum size of an HTML page in a WARC record, or of a page in a MediaWiki dump, in bytes."""
    max_line_bytes: int = 50_000_000
    """Maximum size of a line, a CSV row, a text in a table or a text file, in bytes.

    Longer ones are counted as ``too_long``. In a folder of documents, a longer text file is read in parts.
    """
    archive_records: Literal["auto", "pages", "text"] = "auto"
    """The records of a web archive that become documents: HTML pages, or extracted text (WET).

    ``auto`` chooses by the file's name.
    """
    archive_pdfs: bool = added(False)
    """Also read the text of the PDF files in web archives."""
    max_pdf_bytes: int = added(200_000_000)
    """Maximum size of a PDF file, in bytes."""
    max_pdf_pages: int = added(10_000)
    """Maximum number of pages in a PDF file."""
    max_pdf_cpu_seconds: float = added(300.0)
    """Last-resort limit on the CPU time of one PDF file, in seconds."""
    max_pdf_memory_bytes: int = added(2_000_000_000)
    """Data memory limit of the process that reads PDF files, in bytes."""
    max_unpacked_bytes: int = added(500_000_000)
    """Maximum size of an office document, e-book or e-mail in bytes, both as a file and unpacked."""
    max_office_cpu_seconds: float = added(300.0)
    """Last-resort limit on the CPU time of one office document, e-book or e-mail, in seconds."""
    max_office_memory_bytes: int = added(4_000_000_000)
    """Data memory limit of the process that converts office documents and e-mail, in bytes."""
    wiki_namespaces: tuple[int, ...] = added((0,))
    """Numbers of the MediaWiki namespaces whose pages become documents. Namespace 0 has the articles."""
    max_wiki_cpu_seconds: float = added(60.0)
    """Last-resort limit on the CPU time of parsing one page of a MediaWiki dump, in seconds."""
    licence_version: Literal[2] = added(2)
    """Version of the rules by which the format ``code`` finds licences.

    Terms that are not understood give ``LicenseRef-unknown``, and a choice of licences or a licence for the
    documentation applies only within its scope.
    """
    digests: Literal["ignore", "count", "drop"] = "count"
    """Action for WARC records with a wrong digest: keep them, keep and count them, or drop them."""
    encoding: str = added("")
    """Encoding of text files that are not UTF-8 and have no byte order mark, such as ``cp1252``.

    If empty, such a file is an error. In a folder of documents, it is skipped and named.
    """
    text_unit: Literal["file", "line", "paragraph"] = "file"
    """The unit of a plain text file that becomes a document. Paragraphs are separated by blank lines."""
    duplicate_ids: Literal["ignore", "count", "stop"] = "count"
    """Action for duplicate ids within a shard. The records are kept, unless the job stops.

    To compare ids across shards, use ``dedup.exact`` with ``by: id``.
    """
    missing_column: Literal["stop", "count"] = "stop"
    """Action for a file without the text column: stop, or count its rows.

    This applies to Parquet, Arrow and CSV files, and to JSON lines that have no text in the part of the file
    that its first shard reads.
    """
    on_broken: Literal["count", "stop"] = "count"
    """Action for an unreadable record or file: count it and continue, or stop."""
    max_broken_share: float = 1.0
    """A shard fails if more than this share of its records cannot be read."""

    def __post_init__(self) -> None:
        check_range(self, "max_broken_share", at_least=0, at_most=1)
        check_range(self, "max_line_bytes", at_least=1)
        check_range(self, "max_piece_records", at_least=0)
        check_range(self, "max_pdf_bytes", "max_pdf_pages", above=0, finite=True)
        check_range(self, "max_pdf_cpu_seconds", "max_pdf_memory_bytes", above=0, finite=True)
        check_range(self, "max_unpacked_bytes", above=0, finite=True)
        check_range(self, "max_office_cpu_seconds", "max_office_memory_bytes", above=0, finite=True)
        check_range(self, "max_wiki_cpu_seconds", above=0, finite=True)
        if self.encoding:
            _check_encoding(self.encoding)

    @property
    def max_record_bytes(self) -> int:
        """The maximum size of a web archive record that is read."""
        return max(self.max_page_bytes, self.max_pdf_bytes if self.archive_pdfs else 0)


def _check_encoding(name: str) -> None:
    try:
        "".encode(name)  # unlike a lookup, it refuses codecs that are not for text, such as hex
    except (LookupError, UnicodeError):
        raise ConfigError(
            "unknown encoding",
            where="reader.encoding",
            expected="a name such as cp1252, cp1251, latin-1, shift_jis, gb18030, big5, euc-kr",
            got=name,
        ) from None


@dataclass(frozen=True, kw_only=True)
class ReadContext:
    """The byte range of a file that is being read, with the reader's config and counters."""

    piece: Piece
    config: ReaderConfig
    account: Account
    pdf_worker: "Worker | None" = None
    """The process that reads PDF files, shared between files. If it is None, each file starts one."""
    wiki_worker: "Worker | None" = None
    """The shared process that parses wikitext, or None."""
    office_worker: "Worker | None" = None
    """The shared process that converts office documents and e-mail, or None."""
    is_writable: bool = False
    """Whether tokenmill wrote the file, so that its metadata needs no check."""
    form: RecordForm = "documents"
    layout: RowLayout = RowLayout()  # noqa: RUF009 - it is immutable
    """The fields of the ``RowLayout`` that all rows of the file share, such as ``source`` and ``types``."""
    has_text_column: bool = True
    """False if the first records of a JSON file all lack the text key.

    A record without text is then a fault, even in a job that would otherwise keep it.
    """
    max_column_rows: int = 1
    """Maximum number of documents that a reader may yield at once, as ``DocumentColumns``.

    With 1, a reader yields each ``Document`` by itself.
    """

    @functools.cached_property
    def _reads_text_rows(self) -> bool:
        """Whether records become documents with a text, and are not source code files."""
        return self.form == "documents" and bool(self.config.text_key) and self.config.format != "code"

    @functools.cached_property
    def keeps_rows(self) -> bool:
        """Whether documents need a ``RowLayout``, because their original rows will be written out again."""
        is_wanted = self._reads_text_rows and self.account.keeps_rows()
        return is_wanted or self.returns_table

    @functools.cached_property
    def returns_table(self) -> bool:
        """Whether the job outputs the user's own table, so that rows without text are documents too."""
        return self._reads_text_rows and self.account.returns_table()

    @functools.cached_property
    def may_have_conversations(self) -> bool:
        """Whether the text column may hold conversations as JSON. A column named ``text`` never does."""
        return self._reads_text_rows and self.config.text_key != "text"

    @functools.cached_property
    def _layouts(self) -> dict[tuple[Any, ...], RowLayout]:
        """A cache of the row layouts of earlier rows, keyed by the rows' column names and cell types."""
        return {}

    @functools.cached_property
    def _may_have_layouts(self) -> bool:
        """Whether any record of this file can need a row layout. It is a quick test for ``needs_layout``."""
        if self.config.more_text_keys:
            return bool(self.config.text_key)
        return self.keeps_rows and (self._has_partitions or not self.is_writable)

    @functools.cached_property
    def _has_partitions(self) -> bool:
        """Whether folders named ``column=value`` add columns to the file's rows.

        Such rows need a layout, which keeps these columns apart from the metadata that blocks add.
        """
        return bool(load_columns(self.piece.columns).partitions)

    def whole(self) -> "ReadContext":
        """Return a context that reads to the end of the file, for formats that cannot be split."""
        return replace(self, piece=replace(self.piece, end=self.piece.num_bytes))

    def uncounted(self) -> "ReadContext":
        """Return a context for a preliminary pass to the end of the file, whose faults are not counted."""
        return replace(self.whole(), account=Account())

    def _wrap_row(self, value: Any, position: int) -> Document:
        """Wrap a record as the metadata of a document without text.

        The document has the id and the URL by which a removal request may name it.
        """
        # The URL is looked up only if there are removal requests to match it against.
        url = find_text(value, self.config.url_key) if self.account.is_removed else ""
        self.account.documents += 1
        name = f"{self.piece.name}/{position}"
        return Document(name, "", url if isinstance(url, str) else "", value, self.piece.file_index, position)

    @property
    def is_first(self) -> bool:
        """Whether this shard reads the start of the file, and so handles what concerns the whole file."""
        return self.piece.start == 0

    def fault(self, reason: str, position: object, detail: str = "", *, count: int = 1) -> None:
        """Count a broken record at a position in the file."""
        self.account.fault(reason, f"{self.piece.url} at {position}", detail, count=count)

    def lose(self, start: int, end: int | None) -> None:
        """Count the stored bytes from ``start`` to ``end`` as lost to damage. None means the file's end."""
        self.account.lost_bytes += max(0, (self.piece.num_bytes if end is None else end) - start)

    def read_signals(
        self, page: bytes, encoding: str, http_head: bytes = b"", url: str = ""
    ) -> dict[str, Any]:
        """Return a page's opt-outs and licence as metadata, and count them. See ``terms_of_use.signals``."""
        signals = read_signals(page, encoding, http_head, url)
        self.account.consent.update(["pages", *signals["opt_outs"]])
        return signals

    def repair(self, value: Any) -> Any:
        """Repair invalid UTF-8 and lone surrogates in the strings of a value. See ``characters``."""
        return repair_strings(value, self.config.encoding, self.account)

    def document(
        self, value: Any, position: int, place: str, cells: Mapping[str, Any] | None = None
    ) -> Document | None:
        """Build a document from a record. If the record gives none, count it and return None.

        Args:
            value: the parsed record. Its text, id and URL may be removed from it.
            position: a number that is unique in the file and grows from record to record.
            place: the unit of ``position``, such as "row", for messages.
            cells: the original texts from which values were parsed.
        """
        is_object = type(value) is dict
        # A record with a layout in its metadata is a user's row that an earlier job has stored.
        stored = read_stored_row(value) if is_object and "metadata" in value else None
        if stored and (self.form != "documents" or not self.config.text_key):
            if not has_column(stored.row_layout, SOURCE_KEY):
                stored.metadata.pop(SOURCE_KEY, None)
            value = restore_row(stored)  # no text is wanted, so read the user's original columns
            stored = None
        # The form "rows" accepts only objects. Any other value is counted as broken further down.
        if self.form != "documents" and (is_object or self.form != "rows"):
            return self._wrap_row(value, position)
        try:
            if stored:
                return self._build_from_stored_row(stored, value, position, place)
            if is_object and self._has_joined_text(value):
                return self._build_row(value, cells or {}, self.layout, position, place)
            if is_object and self.needs_layout(value):
                return self._build_with_shared_layout(value, cells, position, place)
            return self._build_document(value, position, place)
        except (orjson.JSONEncodeError, RecursionError) as error:
            self.fault("value", f"{place} {position}", f"a value that cannot be written as JSON: {error}")
            return None

    def needs_layout(self, value: Mapping[str, Any]) -> bool:
        """Return whether a record needs a ``RowLayout`` to be restored from its document.

        A record that already has the keys and types of a document usually needs none.
        """
        if not self._may_have_layouts:
            return False
        if self.returns_table or self.layout.source or self.config.more_text_keys or self._has_partitions:
            return True
        has_other_keys = not value.keys() <= _DOCUMENT_KEYS
        if has_other_keys or self.layout.big_integers:
            return True
        # A document's id is a string, so an integer id can only be restored with a layout.
        return type(value.get("id")) is int

    def _has_joined_text(self, value: Mapping[str, Any]) -> bool:
        """Return whether a record's text must be joined from a list, an object or a conversation.

        This also holds for a number in the text column, and for a text key that is not a column, such as a
        dotted path.
        """
        cell = value.get(self.config.text_key, _ABSENT)
        if type(cell) is str:
            return cell[:1] == "[" and self.may_have_conversations and is_conversation(cell)
        return cell is not None and bool(self.config.text_key)

    def _build_with_shared_layout(
        self, value: dict[str, Any], cells: Mapping[str, Any] | None, position: int, unit: str
    ) -> Document | None:
        """Build a document like ``_build_row``, but reuse the layout of an earlier row of the same shape.

        A layout costs more to build than its document, and most rows of a file can share one.
        """
        config = self.config
        if type(value.get(config.text_key)) is not str or "metadata" in value or config.more_text_keys:
            return self._build_row(value, cells or {}, self.layout, position, unit)

        identity = value.get(config.id_key)
        spellings = find_spellings(value, cells, self.layout) if cells else ()
        # Rows share a layout if they agree in the kinds of id and URL, the spellings and the column names.
        shape = (type(identity), identity == "", type(value.get(config.url_key)), spellings, *value)
        if cached_layout := self._layouts.get(shape):
            document = self._build_document(value, position, unit)
            if document:
                document.row_layout = cached_layout
            return document

        document = self._build_row(value, cells or {}, self.layout, position, unit)
        layout = document.row_layout if document else None
        # A layout with moved columns cannot be shared, since only ``_build_row`` stores those columns.
        if layout and not layout.moved and len(self._layouts) < _MAX_LAYOUTS:
            self._layouts[shape] = layout
        return document

    def _build_row(
        self,
        value: dict[str, Any],
        cells: Mapping[str, Any],
        base_layout: RowLayout,
        position: int,
        unit: str,
    ) -> Document | None:
        """Build a document with the layout from which its row can be restored.

        ``base_layout`` has the fields of the layout that are already known, such as the column types.
        """
        config = self.config
        row = dict(value)  # a copy, since building the document removes keys from ``value``
        field_by_column = {config.url_key: "url", config.id_key: "id"}
        if isinstance(row.get("metadata"), dict | None):
            field_by_column["metadata"] = "metadata"

        # Take the text out of a single cell, or join it from cells that also stay in the metadata.
        text_cell = row.get(config.text_key, _ABSENT)
        is_one_cell = type(text_cell) is str or (text_cell is None and self.returns_table)
        text_from: tuple[str, ...] = ()
        if is_one_cell and not config.more_text_keys and not self._has_joined_text(row):
            text = value.pop(config.text_key) or ""
            field_by_column[config.text_key] = "text"
        else:
            text_from = (config.text_key, *config.more_text_keys)
            text = self._join_text(row, cells, text_from)
            if text is None:  # handle the record like any other that may have no text
                return self._build_document(value, position, unit)

        text_columns = list_text_columns(text_from, row) if text_from else []
        document = self._build_document(value, position, unit, text, _list_metadata_keys(row, text_columns))
        if document is None:
            return None

        # Record the layout, without the columns that ``metadata_keys`` has dropped.
        if config.metadata_keys is not None:
            kept_columns = (*config.metadata_keys, *text_columns)
            row = {name: row[name] for name in row if name in field_by_column or name in kept_columns}
            cells = {name: cells[name] for name in kept_columns if name in cells}
        spellings = find_spellings(row, cells, base_layout)
        layout = base_layout._replace(
            text_from=text_from, spellings=spellings, is_whole=True, has_text_cells=bool(text_from)
        )
        if not self.returns_table:
            layout = layout.open()  # the job may change the row's values
        document.row_layout = place_cells(document, row, field_by_column, layout)
        return document

    def _join_text(self, row: Mapping[str, Any], cells: Mapping[str, Any], keys: Sequence[str]) -> str | None:
        """Return the joined text of a row's cells, or None if the row counts as having no text."""
        original_row = {**row, **cells}
        if isinstance(row.get("metadata"), dict):
            original_row["metadata"] = row["metadata"]  # a layout does not keep the spelling of this column
        text_cells = CellFinder(original_row, keys).cells
        allows_empty_text = self.has_text_column and (self.returns_table or len(keys) > 1)
        if allows_empty_text or any(type(cell.value) is str for cell in text_cells):
            return join_cells(text_cells)
        return None

    def _build_from_stored_row(
        self, stored: Document, value: Any, position: int, unit: str
    ) -> Document | None:
        """Return the document for a row that an earlier job has stored.

        If the config's text key names one of the row's original columns, the document is built again from
        that row. With the default keys, the stored text is usually kept instead.
        """
        config = self.config
        layout = stored.row_layout
        assert layout is not None
        keys = (config.text_key, config.id_key, config.url_key, *config.more_text_keys)
        has_default_keys = keys == ("text", "id", "url")
        is_text_from_other_column = ("text", "text") not in layout.places
        keeps_stored_text = has_default_keys and (not self.returns_table or is_text_from_other_column)

        if not keeps_stored_text:
            possible_columns = {config.text_key, config.text_key.partition(".")[0]} - {"metadata"}
            names_original_column = not possible_columns.isdisjoint(layout.columns)
            if names_original_column:
                return self._rebuild_from_original_row(stored, layout, position, unit)
            if self._has_joined_text(value):  # it is joined from the keys of the stored record
                return self._build_row(value, {}, self.layout, position, unit)

        # Read the stored document as it is. Keep the cells of a joined text and their layout, so that blocks
        # can write changes back.
        keeps_cells = bool(layout.text_from) and config.text_key == "text"
        cell_keys = list_cell_keys(layout) if keeps_cells and config.metadata_keys is not None else []
        document = self._build_document(value, position, unit, kept_keys=cell_keys)
        if document and (has_default_keys or keeps_cells):
            may_change_row = (self.keeps_rows and not self.returns_table) or config.metadata_keys is not None
            document.row_layout = layout.open() if may_change_row else layout
        return document

    def _rebuild_from_original_row(
        self, stored: Document, layout: RowLayout, position: int, unit: str
    ) -> Document | None:
        """Restore the user's row from a stored document, and build a new document from it."""
        config = self.config
        values, annotations = restore_values(stored, layout)
        cells = spell_cells(values, layout)
        if config.text_key in cells:
            values[config.text_key] = cells[config.text_key]
        document = self._build_row(values, cells, layout, position, unit)
        if document is None:
            return None

        # Carry over what the row itself lacks: the id, the URL, and the metadata that blocks have added.
        if cells.get(config.id_key) in (None, ""):
            document.id = stored.id
        document.url = document.url or stored.url
        wanted_keys = annotations if config.metadata_keys is None else config.metadata_keys
        document.annotate({key: annotations[key] for key in wanted_keys if key in annotations})
        if document.row_layout and not layout.is_whole:  # the scores of earlier blocks stay columns
            document.row_layout = document.row_layout.open()
        return document

    def _build_document(
        self, value: Any, position: int, unit: str, text: Any = _ABSENT, kept_keys: Sequence[str] = ()
    ) -> Document | None:
        """Build a document without a row layout, or count the record and return None.

        The text is taken from the record unless ``text`` is passed. ``kept_keys`` become metadata even if
        ``metadata_keys`` does not select them. ``unit`` is the unit of ``position``, for messages.
        """
        config = self.config
        if type(value) is not dict:
            self.fault("no_object", f"{unit} {position}", f"a {type(value).__name__}")
            return None

        # Find and check the text.
        if text is _ABSENT:
            text = value.pop(config.text_key, _ABSENT) if config.text_key else ""
        if text is not None and type(text) is not str:
            self._count_other_text(value, text, f"{unit} {position}")
            return None
        if text is None:
            self.account.skip("empty")
            return None
        # The size of a table's rows has not been checked yet. A character has at most 4 bytes in UTF-8.
        max_bytes = config.max_line_bytes
        if len(text) * 4 > max_bytes and len(text.encode("utf-8", "surrogatepass")) > max_bytes:
            self.fault("too_long", f"{unit} {position}", f"more than {max_bytes} bytes")
            return None

        # Find the id and the URL, which may be nested in the record.
        identity = value.pop(config.id_key, None)
        url = value.pop(config.url_key, None)
        if identity is None and "." in config.id_key:
            identity = self._find_nested(value, config.id_key)
        if not url and value and config.url_key:
            url_path = config.url_key if "." in config.url_key else f"metadata.{config.url_key}"
            url = self._find_nested(value, url_path) or url

        # Merge the remaining keys with the record's own ``metadata``, whose keys take precedence.
        metadata = value.pop("metadata", None)
        if type(metadata) is not dict:
            metadata = {} if metadata is None else {"metadata": metadata}
        if value:
            metadata = {**value, **metadata} if metadata else value
        if config.metadata_keys is not None:
            metadata = {key: metadata[key] for key in (*config.metadata_keys, *kept_keys) if key in metadata}

        if identity in (None, "") or (type(identity) is float and math.isnan(identity)):
            identity = f"{self.piece.name}/{position}"
        document = Document(
            identity if type(identity) is str else str(identity),
            text,
            "" if url is None else str(url),
            make_writable(metadata) if metadata and not self.is_writable else metadata,
            self.piece.file_index,
            position,
        )
        self.account.documents += 1
        return document

    def _find_nested(self, value: Any, key: str) -> str | int | None:
        """Return the id or URL at a dotted path. It also stays in the metadata, where a block may read it.

        Returns None if there is none.
        """
        for part in key.split("."):
            value = value.get(part) if isinstance(value, dict) else None
        return value if isinstance(value, str | int) else None

    def _count_other_text(self, value: dict[str, Any], text: Any, where: str) -> None:
        """Count a record whose text key does not hold a string, as skipped or as broken."""
        key = self.config.text_key
        found = find_text({key: text} if text is not _ABSENT else value, key)
        if text == []:
            self.account.skip("empty")
        elif found is None or isinstance(found, str):  # a string here is JSON that lacks the path
            self.fault("no_text", where, f"the key {key!r} has no value")
        else:
            self.fault("text_type", where, f"the key {key!r} holds a {type(found).__name__}, not a string")


def _list_metadata_keys(row: Mapping[str, Any], columns: Sequence[str]) -> list[str]:
    """Return the metadata keys under which the given columns of a row will be stored."""
    nested = row["metadata"] if "metadata" in columns else None
    return [*columns, *nested] if isinstance(nested, dict) else list(columns)


def find_text(value: Any, key: str) -> Any:
    """Return the value at a key or dotted path of a record.

    The texts of a list on the way are joined by line ends.
    """
    if not key or value is None or isinstance(value, str):
        return value
    if isinstance(value, list):
        found = [find_text(item, key) for item in value]
        return _join_texts(found) if found else None
    if not isinstance(value, Mapping):
        return None
    if key in value:
        cell = value[key]
        return _join_texts(cell) if isinstance(cell, list) else cell
    first_key, _, remaining_path = key.partition(".")
    return find_text(value.get(first_key), remaining_path) if remaining_path else None


def _join_texts(items: list[Any]) -> Any:
    """Join a non-empty list of strings by line ends. Any other list is returned unchanged."""
    return "\n".join(items) if items and all(isinstance(item, str) for item in items) else items
