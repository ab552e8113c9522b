"""A fast path that builds the documents of a batch of records column by column.

The readers of JSON lines, Parquet and Arrow use it. Most batches are *uniform*: their records have the same
keys, a plain string as the text, and ids of one type. Then ``ReadContext.document`` sees only the first
record, and all documents are built in the same way as that one. Any other batch goes through that method
record by record, which also counts the broken records.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import orjson

from tokenmill.data.batches import cut_columns
from tokenmill.data.document import Document
from tokenmill.data.document_columns import Columns, DocumentColumns, ReadItem
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.text_cells import is_conversation
from tokenmill.data.packed_texts import PackedTexts, measure_lengths
from tokenmill.data.row_layout import LAYOUT_KEY

MIN_RECORDS = 8
"""Minimum batch size for the fast path. Fewer records are built faster than they are checked."""
_MIN_COLUMN_ROWS = 64
"""Fewer documents are yielded one by one, so that they share a batch with their neighbours."""


class RecordBatch(NamedTuple):
    """Consecutive values of a JSON file, and the offsets at which they begin."""

    positions: Sequence[int]
    values: Sequence[Any]
    has_exact_integers: bool = False
    """Whether Python's parser has read the values, so that they may have integers beyond 64 bits."""


class FlatRecords(Sequence[Any]):
    """Valid JSON lines that are available as ``columns``. A record is parsed anew on each access."""

    def __init__(self, lines: Sequence[bytes], columns: Columns) -> None:
        self._lines = lines
        self.columns = columns

    def __len__(self) -> int:
        return len(self._lines)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return list(map(orjson.loads, self._lines[index]))
        return orjson.loads(self._lines[index])


def find_columns(values: Sequence[Any]) -> Columns:
    """Convert records to columns, if all are objects with the same keys in the same order.

    Returns an empty mapping otherwise, and for a very small batch.
    """
    if type(values) is FlatRecords:
        return values.columns
    if len(values) < MIN_RECORDS or not has_only(dict, values):
        return {}
    # An object has each key only once, so the repeated keys cannot be divided among the objects otherwise.
    if list(itertools.chain.from_iterable(values)) != list(values[0]) * len(values):
        return {}
    return {name: [value[name] for value in values] for name in values[0]}


def has_only(kind: type, values: Iterable[Any]) -> bool:
    """Return whether ``values`` is not empty and all values have exactly the type ``kind``."""
    if type(values) is PackedTexts:
        return kind is str and len(values) > 0
    return set(map(type, values)) == {kind}


def is_uniform(columns: Columns, source: ReadContext) -> bool:
    """Return whether all records of a batch become documents in the same simple way."""
    config = source.config
    if source.form != "documents" or not config.text_key or config.text_key not in columns:
        return False
    field_keys = {config.text_key, config.id_key, config.url_key, "metadata"}
    has_shared_key = len(field_keys) < 4  # one column would fill two fields of the document
    if has_shared_key or config.more_text_keys or any("." in key for key in field_keys):
        return False
    if not _has_plain_texts(columns[config.text_key], source):
        return False
    ids = columns.get(config.id_key)
    if ids and not _has_plain_ids(ids):
        return False
    if config.url_key in columns and not has_only(str, columns[config.url_key]):
        return False
    return _has_plain_metadata(columns, source)


def _has_plain_ids(ids: Sequence[Any]) -> bool:
    """Return whether the ids are all non-empty strings, or all integers."""
    return (has_only(str, ids) and all(ids)) or has_only(int, ids)


def _has_plain_texts(texts: Sequence[Any], source: ReadContext) -> bool:
    """Return whether the cells of the text column can be used as texts unchanged."""
    # A character has at most 4 bytes in UTF-8, so texts that pass this test cannot be too long.
    if not has_only(str, texts) or 4 * measure_lengths(texts).max() > source.config.max_line_bytes:
        return False
    if not source.may_have_conversations:
        return True
    return not any(is_conversation(text) for text in texts if text and text[0] == "[")


def _has_plain_metadata(columns: Columns, source: ReadContext) -> bool:
    """Return whether the cells other than text, id and URL can be used as metadata unchanged."""
    metadata_columns = _find_metadata_columns(columns, source)
    if "metadata" in metadata_columns:
        # The keys of these objects could collide with other columns, and a row's layout names them.
        if len(metadata_columns) > 1 or not has_only(dict, metadata_columns["metadata"]):
            return False
        if source.needs_layout({name: column[0] for name, column in columns.items()}):
            return False
        nested_keys = set().union(*metadata_columns["metadata"])
        if LAYOUT_KEY in nested_keys or source.config.url_key in nested_keys:
            return False
    try:
        if not source.is_writable:
            # Here the cells are nested at least as deeply as in a document's line.
            orjson.dumps(metadata_columns)
    except orjson.JSONEncodeError:
        return False
    return True


def _find_metadata_columns(columns: Columns, source: ReadContext) -> Columns:
    """Return the columns other than those of the text, the id and the URL."""
    config = source.config
    field_keys = (config.text_key, config.id_key, config.url_key)
    return {name: column for name, column in columns.items() if name not in field_keys}


def build_uniform(columns: Columns, positions: Sequence[int], source: ReadContext) -> DocumentColumns:
    """Return the documents of a batch that ``is_uniform`` has accepted. They are not counted yet."""
    config = source.config
    first_record = {name: column[0] for name, column in columns.items()}
    sample = source.document(first_record, positions[0], "record")
    assert sample is not None
    source.account.documents -= 1  # ``sample`` only provides the layout

    ids = columns.get(config.id_key) or [f"{source.piece.name}/{position}" for position in positions]
    return DocumentColumns(
        ids=ids if type(ids[0]) is str else list(map(str, ids)),
        texts=columns[config.text_key],
        urls=columns.get(config.url_key) or [""] * len(positions),
        metadata=_select_metadata(columns, source),
        positions=positions,
        file_index=source.piece.file_index,
        row_layout=sample.row_layout,
    )


def _select_metadata(columns: Columns, source: ReadContext) -> Columns:
    """Return the columns of the metadata, limited to the configured ``metadata_keys``."""
    metadata_columns = _find_metadata_columns(columns, source)
    wanted_keys = source.config.metadata_keys
    if wanted_keys is None:
        return metadata_columns
    if "metadata" not in metadata_columns:
        return {key: metadata_columns[key] for key in wanted_keys if key in metadata_columns}
    objects = metadata_columns["metadata"]
    return {"metadata": [{key: values[key] for key in wanted_keys if key in values} for values in objects]}


def count_uniform(documents: DocumentColumns, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of ``build_uniform``, in batches if the caller accepts that, and count them."""
    if source.max_column_rows == 1 or len(documents) < _MIN_COLUMN_ROWS:
        yield from count_each(documents, source)
        return
    for batch in cut_columns(documents, source.max_column_rows):
        source.account.documents += len(batch)
        yield batch


def count_each(documents: Iterable[Document], source: ReadContext) -> Iterator[Document]:
    """Yield the documents, and count them one at a time, since the caller may stop early."""
    account = source.account
    for document in documents:
        account.documents += 1
        yield document
