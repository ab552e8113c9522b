"""Read documents from Parquet and Arrow files.

Arrow includes IPC files, Feather, and the streams that the ``datasets`` library writes. A *piece* is the byte
range of a file that one shard reads. A piece of a Parquet file owns the row groups that begin in it. Arrow
batches can only be found by scanning, which is cheap in a memory-mapped file. A remote Arrow file is read
whole by its first piece.

The check that a table has a text column is also here, and the other readers of rows share it.

A job that writes its rows out again must restore each column's type and exact values, so the reader records
them.
"""

import contextlib
import difflib
import errno
import functools
import io
import math
import operator
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, BinaryIO, cast

import numpy as np
import orjson

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.data.document import Document, EncodedDocument
from tokenmill.data.document_columns import Columns, ReadItem, list_records
from tokenmill.data.formats.arrow_batches import cut_batch, read_group_batches
from tokenmill.data.formats.cells import HEXADECIMAL
from tokenmill.data.formats.declared_types import describe_columns
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.formats.record_batches import build_uniform, count_each, count_uniform, is_uniform
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.data.row_layout import LAYOUT_KEY, RowLayout, find_layout
from tokenmill.errors import FOR_ONE_JOB, InputError
from tokenmill.run_folder.listing.file_columns import load_columns
from tokenmill.run_folder.listing.file_types import find_type

_UNNAMED_INDEX = re.compile(r"__index_level_\d+__")
"""The name under which pandas stores an index that has none."""
_MIN_UNDECODED_BYTES = 1000
"""Minimum mean size of a batch's texts at which it is worth keeping them as undecoded bytes."""
_ZERO_FRACTION = re.compile(r"\.0+(?=Z?$)")
"""Zero fraction of a timestamp, which other formats omit."""
_TEXT_NAMES = ("content", "raw_content", "body", "document", "article", "code", "prompt", "question")
"""Other names under which data sets keep their texts."""
Repair = Callable[[Any], Any]
_BAD = object()
"""Marks a value that cannot be read, such as a date out of range."""


class _ErrorRecordingFile:
    """A file wrapper that remembers I/O errors, which Arrow may report as if the file were damaged."""

    closed = False

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.tell = file.tell
        self._failure: BaseException | None = None

    def read(self, size: int = -1) -> bytes:
        return bytes(self._call(self._file.read, size))

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return int(self._call(self._file.seek, offset, whence))

    def close(self) -> None:
        """Do nothing, since the caller owns the file."""

    def _call(self, method: Callable[..., Any], *arguments: int) -> Any:
        try:
            return method(*arguments)
        except BaseException as error:
            # A damaged footer may ask for impossible offsets and sizes. That is damage, and not an I/O error.
            if (
                not isinstance(error, ValueError | OverflowError)
                and getattr(error, "errno", 0) != errno.EINVAL
            ):
                self._failure = self._failure or error
            raise

    def raise_failure(self) -> None:
        """Raise the first error of the file itself, if there was one."""
        if self._failure is not None:
            raise self._failure


class MissingColumnError(InputError):
    """A table has no text column. ``got`` lists the columns that it has."""


def find_missing_key(names: Collection[str], source: ReadContext) -> str:
    """Return the first configured text key that is not among the columns ``names``, or "" if all are."""
    if source.form != "documents":
        return ""
    keys = (source.config.text_key, *source.config.more_text_keys)
    return next((key for key in keys if key not in names and key.partition(".")[0] not in names), "")


def list_columns(record: Mapping[str, Any]) -> list[str]:
    """Return a record's column names.

    If tokenmill has stored a user's row in the record, that row's columns come first.
    """
    metadata = record.get("metadata")
    layout = find_layout(object_of(metadata) if isinstance(metadata, str) else metadata)
    return list(dict.fromkeys([*(layout.columns if layout else ()), *record]))


def _has_text_in(names: Sequence[str], batches: Iterable[Any], source: ReadContext) -> bool:
    """Check for the text column like ``has_text``, also among the row columns stored in ``metadata``.

    The first batch is read only if such stored columns need to be checked.
    """
    if "metadata" in names and find_missing_key(names, source):
        with contextlib.suppress(*_list_arrow_errors(), StopIteration, IndexError):
            batch = next(iter(batches))
            if not _find_damage(batch):
                names = list_columns(dict.fromkeys(names) | {"metadata": batch["metadata"][0].as_py()})
    return has_text(names, source)


def has_text(names: Sequence[str], source: ReadContext) -> bool:
    """Return whether a table with the columns ``names`` has all configured text columns.

    Raises:
        InputError: a text column is missing, and ``missing_column`` is ``stop``.
    """
    source.account.on_header([name for name in names if not _UNNAMED_INDEX.fullmatch(name)])
    key = find_missing_key(names, source)
    if not key:
        return True
    if source.config.missing_column == "count":
        return False
    keys = _correct_text_keys(key, names, source.config)
    is_main_text_key = key == source.config.text_key
    option = f"text_key={keys[0]}" if is_main_text_key else f"more_text_keys=[{','.join(keys[1:])}]"
    fix = f"--text-column {shlex.join(keys)}{FOR_ONE_JOB}--set jobs.JOB.config.reader.{option}"
    if load_columns(source.piece.columns).text:  # ``#text=`` on the input overrides those options
        fix = f"add #text={'+'.join(keys)} to the end of this file's input path"
    elif find_type(source.piece.url).format in ("csv", "xlsx"):
        fix += "; if the file has no header, name its columns: 'FILE#columns=label+text'"
    raise MissingColumnError(
        "the text column was not found",
        where=source.piece.url,
        expected=repr(key),
        got=", ".join(names),
        fix=f"{fix}; to continue without this file's rows: --set jobs.JOB.config.reader.missing_column=count",
    )


def _correct_text_keys(missing: str, names: Sequence[str], config: ReaderConfig) -> list[str]:
    """Return the text keys to suggest in an error, with a likely column in place of the missing one.

    The other keys are included, since a user who followed the advice without them would leave those columns
    uncleaned.
    """
    keys = [config.text_key, *config.more_text_keys]
    unused = [name for name in names if name not in keys]
    similar = difflib.get_close_matches(missing, unused, n=1, cutoff=0.8)
    likely = next(iter([*similar, *(name for name in _TEXT_NAMES if name in unused)]), "COLUMN")
    return [likely if key == missing else key for key in keys]


def number_names(names: Sequence[str]) -> list[str]:
    """Make repeated column names unique by numbering them, as pandas does.

    >>> number_names(["a", "a", "a.1", "a"])
    ['a', 'a.2', 'a.1', 'a.3']
    """
    taken = set(names)
    numbers: dict[str, int] = {}
    unique = []
    for name in names:
        if name not in numbers:
            numbers[name] = 1
            unique.append(name)
            continue
        while f"{name}.{numbers[name]}" in taken:
            numbers[name] += 1
        unique.append(f"{name}.{numbers[name]}")
        taken.add(unique[-1])
    return unique


def read_parquet(file: BinaryIO, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of the Parquet row groups that begin in a shard's byte range.

    Raises:
        InputError: no column holds the text, and ``missing_column`` is ``stop``.
    """
    parquet = optional("pyarrow.parquet", "reading Parquet files")
    piece = source.piece
    recording_file = _ErrorRecordingFile(file)
    # Prefetch nothing yet, since only the footer shows which bytes belong to the piece.
    storage.expect(file, 0, 0)
    try:
        table = parquet.ParquetFile(recording_file, pre_buffer=False, buffer_size=1 << 20)
        names = table.schema_arrow.names
    except _list_arrow_errors() as error:
        recording_file.raise_failure()
        if source.is_first and piece.num_bytes:
            source.fault("damaged", "its end", str(error).splitlines()[0])
        return
    has_text_column = _has_text_in(names, _read_first_metadata(table), source)
    groups = [table.metadata.row_group(index) for index in range(table.metadata.num_row_groups)]
    starts = [_find_start_byte(group, piece.num_bytes) for group in groups]
    # Prefetch up to the first row group of the next piece.
    read_end = min((start for start in starts if start >= piece.end), default=piece.num_bytes)
    storage.expect(file, piece.start, read_end)
    first_row = 0
    for index, (group, start) in enumerate(zip(groups, starts, strict=True)):
        if piece.start <= start < piece.end:
            if has_text_column:
                yield from _read_row_group(table, index, first_row, source, recording_file)
            else:
                where = f"row {first_row}"
                source.fault("no_text", where, "the text column is missing", count=group.num_rows)
        first_row += group.num_rows


def _read_first_metadata(table: Any) -> Iterator[Any]:
    """Yield the column ``metadata`` in batches of one row. Nothing is read until a batch is requested."""
    yield from table.iter_batches(batch_size=1, columns=["metadata"])


def _find_start_byte(group: Any, num_bytes: int) -> int:
    """Return the first byte of a row group, clamped to the file in case the footer is wrong."""
    column = group.column(0)
    start = column.data_page_offset
    if column.has_dictionary_page and column.dictionary_page_offset:
        start = min(start, column.dictionary_page_offset)
    return int(min(max(start, 0), num_bytes - 1))


def _read_row_group(
    table: Any, index: int, row: int, source: ReadContext, file: _ErrorRecordingFile
) -> Iterator[ReadItem]:
    """Yield the documents of row group ``index``, whose first row has the number ``row``."""
    end_row = row + table.metadata.row_group(index).num_rows
    columns = _select_columns(table.schema_arrow.names, source)
    try:
        for batch in read_group_batches(table, index, columns, source.max_column_rows):
            yield from _build_documents(batch, row, source)
            row += batch.num_rows
    except _list_arrow_errors() as error:
        file.raise_failure()
        source.fault("damaged", f"row {row}", str(error).splitlines()[0], count=end_row - row)


def _select_columns(names: Sequence[str], source: ReadContext) -> list[str]:
    """Return the columns that the config needs, which are all unless it sets ``metadata_keys``.

    The unnamed index of a DataFrame is left out, unless the config names it.
    """
    config = source.config
    keys = {config.text_key, config.id_key, config.url_key, "metadata", *config.more_text_keys}
    names = [name for name in names if name in keys or not _UNNAMED_INDEX.fullmatch(name)]
    if config.metadata_keys is None:
        return list(names)
    if find_missing_key(names, source):  # the text column is among the row columns stored in the metadata
        return list(names)
    keys |= {key.partition(".")[0] for key in keys}
    return [name for name in names if name in keys or name in config.metadata_keys]


def read_arrow(file: BinaryIO, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of a shard's record batches in an Arrow IPC file or stream.

    Raises:
        InputError: no column holds the text, and ``missing_column`` is ``stop``.
    """
    piece = source.piece
    is_mapped = storage.is_local(piece.url) and piece.num_bytes > 0
    if not (is_mapped or source.is_first) or not piece.num_bytes:
        return
    arrow = optional("pyarrow", "reading Arrow files")
    with contextlib.ExitStack() as stack:
        storage.expect(file, 0, None)
        data: Any = _ErrorRecordingFile(file)
        if is_mapped:
            data = stack.enter_context(arrow.memory_map(str(storage.local_path(piece.url))))
        yield from _read_batches(_iter_batches(data, source), source, is_mapped)


def _read_batches(
    batches: Iterator[tuple[int, Any]], source: ReadContext, is_split: bool
) -> Iterator[ReadItem]:
    """Yield the documents of the batches in the shard's byte range, and count damaged batches.

    Without ``is_split``, all batches of the file are read.
    """
    row = 0
    has_text_column: bool | None = None
    for offset, batch in batches:
        if has_text_column is None:
            has_text_column = _has_text_in(batch.schema.names, [batch], source)
        is_in_range = not is_split or source.piece.start <= offset < source.piece.end
        names = set(_select_columns(batch.schema.names, source))
        wanted = batch.select([index for index, name in enumerate(batch.schema.names) if name in names])
        damage = _find_damage(wanted) if has_text_column else "the text column is missing"
        # The row count of a damaged batch cannot be trusted, so clamp it.
        num_rows = min(max(batch.num_rows, 1), source.piece.num_bytes) if damage else batch.num_rows
        if is_in_range and not damage:
            start = row
            for part in cut_batch(wanted):  # a record batch may be the whole file
                yield from _build_documents(part, start, source)
                start += part.num_rows
        elif is_in_range:
            source.fault("damaged" if has_text_column else "no_text", f"row {row}", damage, count=num_rows)
        row += num_rows


def _find_damage(batch: Any) -> str:
    """Return a batch's validation error, or "" if the batch is valid.

    Reading beyond the buffers of an invalid batch would crash the process. Strings that are not UTF-8 do not
    count here, since they are repaired and counted one by one.
    """
    types = optional("pyarrow", "reading Arrow files").types
    for column in batch.columns:
        try:
            column.validate(full=True)
        except _list_arrow_errors() as error:
            is_text = types.is_string(column.type) or types.is_large_string(column.type)
            if not (is_text and "UTF8" in str(error)):
                return str(error).splitlines()[0]
    return ""


def _iter_batches(data: Any, source: ReadContext) -> Iterator[tuple[int, Any]]:
    """Yield the record batches, each with a nominal byte offset that assigns it to a shard."""
    ipc = optional("pyarrow.ipc", "reading Arrow files")
    errors = _list_arrow_errors()
    size = source.piece.num_bytes
    offset = 0
    try:
        try:
            table = ipc.open_file(data)
        except errors:
            # The data is not in Arrow's file format, so read it as a stream.
            if isinstance(data, _ErrorRecordingFile):
                data.raise_failure()
            data.seek(0)
            stream = ipc.open_stream(data)
            _ = stream.schema.names  # raises for undecodable names
            while True:
                offset = min(data.tell(), size - 1)
                yield offset, stream.read_next_batch()
        _ = table.schema.names
        for index in range(table.num_record_batches):
            offset = index * size // table.num_record_batches
            yield offset, table.get_batch(index)
    except StopIteration:
        return
    except errors as error:
        if isinstance(data, _ErrorRecordingFile):
            data.raise_failure()
        if source.piece.start <= offset < source.piece.end:
            source.fault("damaged", f"byte {offset}", str(error).splitlines()[0])


def _list_arrow_errors() -> tuple[type[Exception], ...]:
    """Return the exception classes that pyarrow may raise for a damaged file."""
    arrow = optional("pyarrow", "reading tables")
    return (arrow.ArrowException, OSError, EOFError, UnicodeDecodeError)  # the last for column names


def _build_documents(batch: Any, row: int, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of a batch, whose first row has the number ``row``."""
    names = number_names(batch.schema.names)
    text_key = source.config.text_key
    may_be_raw = text_key in names and not source.account.packs_texts
    raw_texts = _read_long_texts(batch.column(names.index(text_key)), source) if may_be_raw else []
    columns = _convert_columns(batch, names, len(raw_texts), source)
    if source.keeps_rows:  # the rows may be written out again
        source = _prepare_for_writing(batch, names, columns, source)

    # Build all documents at once if the batch allows that, since row by row is slower.
    columns_by_name = dict(zip(names, columns, strict=True))
    positions = range(row, row + batch.num_rows)
    has_null_beside_nan = any(_has_null(columns_by_name[name]) for name in source.layout.nan_columns)
    if has_null_beside_nan or not is_uniform(columns_by_name, source):
        if raw_texts:
            columns_by_name[text_key] = [data.decode() for data in raw_texts]
        yield from _build_row_by_row(columns_by_name, positions, source)
    elif raw_texts:
        documents = build_uniform(columns_by_name, positions, source).build_documents(EncodedDocument)
        for document, data in zip(documents, raw_texts, strict=True):
            cast(EncodedDocument, document).set_utf8(data)
        yield from count_each(documents, source)
    else:
        yield from count_uniform(build_uniform(columns_by_name, positions, source), source)


def _convert_columns(
    batch: Any, names: Sequence[str], num_raw_texts: int, source: ReadContext
) -> list[Sequence[Any]]:
    """Convert the columns of a batch to JSON values, or the texts to ``PackedTexts`` if the job wants that.

    If ``num_raw_texts`` is not 0, the texts stay undecoded, and their column holds empty strings instead.
    """
    text_key = source.config.text_key
    columns: list[Sequence[Any]] = []
    for name, column in zip(names, batch.columns, strict=True):
        if num_raw_texts and name == text_key:
            columns.append([""] * num_raw_texts)
        elif name == text_key and source.account.packs_texts and _has_valid_strings(column):
            columns.append(_pack_strings(column))
        else:
            is_text = name in (text_key, text_key.partition(".")[0])
            columns.append(_convert_column(column, source.repair if is_text else None, source.repair))
    return columns


def _prepare_for_writing(
    batch: Any, names: Sequence[str], columns: list[Sequence[Any]], source: ReadContext
) -> ReadContext:
    """Return a context whose layout has the batch's column types, for rows that will be written again.

    ``columns`` is changed in place, so that bytes and infinite floats can be restored exactly.
    """
    types = describe_columns(batch.schema)
    if source.config.text_key in names and not source.returns_table:
        text_index = names.index(source.config.text_key)
        types[text_index] = _choose_text_type(types[text_index], columns[text_index])
    layout = RowLayout(types=tuple(zip(names, types, strict=True)))
    layout = layout._replace(nan_columns=_list_nan_columns(layout, columns))
    source = replace(source, layout=layout)
    for index, column in enumerate(batch.columns):
        # Leave the text as it is, so that it is the same in every job.
        is_text = names[index] == source.config.text_key and not source.returns_table
        if not is_text and _may_be_inexact(types[index], columns[index]):
            columns[index] = _keep_column_exact(column, columns[index])
    return source


def _choose_text_type(declared: str, texts: Sequence[Any]) -> str:
    """Return the type to record for the text column, which is its declared type unless that is ambiguous.

    A binary column is recorded as strings if it has a text such as ``2024``, since the writer of a table
    would take that text for hexadecimal bytes.
    """
    if "binary" in declared and any(isinstance(text, str) and HEXADECIMAL.fullmatch(text) for text in texts):
        return '"string"'
    return declared


def _read_long_texts(column: Any, source: ReadContext) -> list[bytes]:
    """Return a text column as undecoded UTF-8, or an empty list if it must be decoded.

    Decoding is skipped only for long, valid texts in a job that returns the user's table.
    """
    max_bytes = source.config.max_line_bytes
    if not source.returns_table or not _MIN_UNDECODED_BYTES * len(column) <= column.nbytes <= max_bytes:
        return []
    if not _has_valid_strings(column):
        return []
    arrow = optional("pyarrow", "reading tables")
    binary = arrow.binary() if column.type == arrow.string() else arrow.large_binary()
    texts = list(column.view(binary).to_pylist())
    if source.may_have_conversations and any(text.startswith(b"[") for text in texts):
        return []
    return texts


def _has_valid_strings(column: Any) -> bool:
    """Return whether a column has only strings in valid UTF-8, which need no ``_convert_column``."""
    types = optional("pyarrow", "reading tables").types
    is_text = types.is_string(column.type) or types.is_large_string(column.type)
    if not is_text or not len(column) or column.null_count:
        return False
    try:
        column.validate(full=True)
    except _list_arrow_errors():
        return False
    return True


def _pack_strings(column: Any) -> PackedTexts:
    """Return the texts of a column that ``_has_valid_strings``, without copying them."""
    is_large = optional("pyarrow", "reading tables").types.is_large_string(column.type)
    _, offset_buffer, data = column.buffers()
    # A column may be a slice of its buffers, which then begins at ``column.offset``.
    end = column.offset + len(column) + 1
    stored = np.frombuffer(offset_buffer, np.int64 if is_large else np.int32, end)
    offsets = stored[column.offset :].astype(np.int64)
    return PackedTexts(np.frombuffer(data or b"", np.uint8), offsets[1:], offsets[:-1])


def _build_row_by_row(columns: Columns, positions: range, source: ReadContext) -> Iterator[Document]:
    """Yield a document for each row separately, counting the rows that have unreadable values."""
    has_bad_values = any(_BAD in column for column in columns.values())

    @functools.cache
    def with_nan_in(names: tuple[str, ...]) -> ReadContext:
        return replace(source, layout=source.layout._replace(nan_columns=names))

    for row, record in zip(positions, list_records(columns, len(positions)), strict=True):
        if has_bad_values and _BAD in record.values():
            bad_columns = [name for name, item in record.items() if item is _BAD]
            source.fault("value", f"row {row}", f"an unreadable value in {' '.join(bad_columns)}")
            continue
        metadata = record.get("metadata")
        if isinstance(metadata, str) and (source.form != "rows" or LAYOUT_KEY in metadata):
            record["metadata"] = object_of(metadata)
        original_cells = None if metadata is None else {"metadata": metadata}
        row_source = source
        if source.layout.nan_columns:  # in a row without a NaN, a null must stay null
            row_source = with_nan_in(
                tuple(name for name in source.layout.nan_columns if _has_nan([record[name]]))
            )
        document = row_source.document(record, row, "row", original_cells)
        if document is not None:
            yield document


def _may_be_inexact(declared: str, values: Sequence[Any]) -> bool:
    """Return whether a column needs ``_keep_exact``, which is slow."""
    if "binary" in declared:
        return True
    return ("float" in declared or "double" in declared) and _has_infinity(values)


def _list_nan_columns(layout: RowLayout, columns: Sequence[Sequence[Any]]) -> tuple[str, ...]:
    """Return the names of the columns that have a NaN, at any depth of nesting."""
    return tuple(
        name
        for (name, declared), values in zip(layout.types, columns, strict=True)
        if ("float" in declared or "double" in declared) and _has_nan(values)
    )


def _has_nan(values: Collection[Any]) -> bool:
    if set(map(type, values)).isdisjoint((list, dict)):
        return any(map(operator.ne, values, values))  # only NaN differs from itself
    return any(_has_nan(_list_items(value)) for value in values)


def _has_null(values: Collection[Any]) -> bool:
    if None in values:
        return True
    return any(_has_null(_list_items(value)) for value in values if isinstance(value, list | dict))


def _list_items(value: Any) -> Collection[Any]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list) else [value]


def _has_infinity(values: Collection[Any]) -> bool:
    if math.inf in values or -math.inf in values:
        return True
    if set(map(type, values)).isdisjoint((list, dict)):
        return False
    containers = (value for value in values if isinstance(value, list | dict))
    return any(_has_infinity(value.values() if isinstance(value, dict) else value) for value in containers)


def _keep_column_exact(column: Any, values: Sequence[Any]) -> Sequence[Any]:
    """Apply ``_keep_exact`` to a column."""
    try:
        return list(_keep_exact(column.to_pylist(), values))
    except (ValueError, OverflowError):  # ``_convert_column`` has repaired or marked such cells
        return values


def _keep_exact(original: Any, value: Any) -> Any:
    """Return a JSON value from which the ``original`` Arrow value can be restored exactly.

    Bytes whose UTF-8 looks like hexadecimal are written in hexadecimal. Infinity becomes a string, since JSON
    would turn it into null.
    """
    if isinstance(original, list | tuple):  # the items of an Arrow map are tuples
        return [_keep_exact(item, other) for item, other in zip(original, value, strict=True)]
    if isinstance(original, dict):
        return {key: _keep_exact(original[key], value[key]) for key in original}
    if isinstance(original, bytes) and HEXADECIMAL.fullmatch(value):
        return original.hex()
    return str(value) if isinstance(value, float) and math.isinf(value) else value


def object_of(text: str) -> Any:
    """Parse a text as JSON, or return it unchanged if it is not JSON."""
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        return text


def _convert_column(column: Any, repair_text: Repair | None, repair: Repair) -> list[Any]:
    """Return a column as JSON values, with ``_BAD`` in place of unreadable ones.

    Args:
        column: an Arrow array.
        repair_text: repairs binary values that should be text. It is None if the column need not be text.
        repair: repairs strings with invalid UTF-8.
    """
    arrow = optional("pyarrow", "reading tables")
    kind = column.type
    if arrow.types.is_temporal(kind) or arrow.types.is_decimal(kind):
        with contextlib.suppress(*_list_arrow_errors()):
            column = column.cast(arrow.string())
    try:
        values = column.to_pylist()
    except (ValueError, OverflowError):  # UnicodeDecodeError is one
        values = [_convert_cell(item, repair) for item in column]
    if arrow.types.is_timestamp(kind):
        values = [_ZERO_FRACTION.sub("", value) if isinstance(value, str) else value for value in values]
    types = arrow.types
    is_plain = types.is_string(column.type) or types.is_large_string(kind) or types.is_primitive(kind)
    return values if is_plain else [_convert_to_json(value, repair_text) for value in values]


def _convert_cell(item: Any, repair: Repair) -> Any:
    """Return an Arrow scalar as a Python value with its UTF-8 repaired, or ``_BAD`` if it is unreadable."""
    try:
        return item.as_py()
    except UnicodeDecodeError:
        as_buffer = getattr(item, "as_buffer", None)
        return repair(as_buffer().to_pybytes().decode("utf-8", "surrogateescape")) if as_buffer else _BAD
    except (ValueError, OverflowError):
        return _BAD


def _convert_to_json(value: Any, repair_text: Repair | None) -> Any:
    """Convert a value to JSON. Bytes that are not UTF-8 become hexadecimal, unless they should be text."""
    if value is None or value is _BAD or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, dict):
        return {str(key): _convert_to_json(item, repair_text) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_convert_to_json(item, repair_text) for item in value]
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return repair_text(value.decode("utf-8", "surrogateescape")) if repair_text else value.hex()
    return str(value)
