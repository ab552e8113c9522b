"""A fast path that builds the documents of a batch of records column by column.

The readers of JSON lines, Parquet and Arrow use it. Most batches are *uniform*: their records have the same
keys, a plain string as the text, and ids of one type. Then ``ReadContext.document`` sees only the first
record, and all documents are built in the same way as that one. Any other batch goes through that method
record by record, which also counts the broken records.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import orjson

from tokenmill.data.document import Document
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.text_cells import is_conversation
from tokenmill.data.row_layout import LAYOUT_KEY

__all__: list[str] = []

Columns = Mapping[str, Sequence[Any]]
_MIN_RECORDS = 8
"""Minimum batch size for the fast path. Fewer records are built faster than they are checked."""


class RecordBatch(NamedTuple):
    """Consecutive values of a JSON file, and the offsets at which they begin."""

    positions: Sequence[int]
    values: list[Any]


def find_columns(values: Sequence[Any]) -> Columns:
    """Convert records to columns, if all are objects with the same keys in the same order.

    Returns an empty mapping otherwise, and for a very small batch.
    """
    if len(values) < _MIN_RECORDS or not has_only(dict, values):
        return {}
    key_orders = set(map(tuple, values))
    if len(key_orders) > 1:
        return {}
    return {name: [value[name] for value in values] for name in values[0]}


def list_records(columns: Columns, num_records: int) -> list[dict[str, Any]]:
    """Convert columns to a list of records."""
    records: list[dict[str, Any]] = [{} for _ in range(num_records)]
    for name, column in columns.items():
        for record, cell in zip(records, column, strict=True):
            record[name] = cell
    return records


def has_only(kind: type, values: Iterable[Any]) -> bool:
    """Return whether ``values`` is not empty and all values have exactly the type ``kind``."""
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
    if not has_only(str, texts) or 4 * max(map(len, texts)) > source.config.max_line_bytes:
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


def build_uniform(
    columns: Columns, positions: Sequence[int], source: ReadContext, kind: type[Document] = Document
) -> Iterator[Document]:
    """Yield the documents of a batch that ``is_uniform`` has accepted, as instances of ``kind``."""
    config = source.config
    first_record = {name: column[0] for name, column in columns.items()}
    sample = source.document(first_record, positions[0], "record")
    assert sample is not None
    account = source.account
    account.documents -= 1  # ``sample`` only provides the layout, and is built again below

    ids = columns.get(config.id_key) or [f"{source.piece.name}/{position}" for position in positions]
    documents = map(
        kind,
        map(str, ids),
        columns[config.text_key],
        columns.get(config.url_key) or itertools.repeat(""),
        _build_metadata(columns, len(positions), source),
        itertools.repeat(source.piece.file_index),
        positions,
    )
    for document in documents:
        document.row_layout = sample.row_layout
        account.documents += 1  # one at a time, since the caller may stop early
        yield document


def _build_metadata(columns: Columns, num_records: int, source: ReadContext) -> Sequence[dict[str, Any]]:
    """Return the metadata of each record, limited to the configured ``metadata_keys``."""
    metadata_columns = _find_metadata_columns(columns, source)
    all_metadata = metadata_columns.get("metadata") or list_records(metadata_columns, num_records)
    wanted_keys = source.config.metadata_keys
    if wanted_keys is None or not metadata_columns:
        return all_metadata
    return [{key: metadata[key] for key in wanted_keys if key in metadata} for metadata in all_metadata]
