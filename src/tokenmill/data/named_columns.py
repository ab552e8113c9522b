"""Apply an input's column options and partition folders when one of its files is read.

``FILE#text=NAME`` names the text column, and ``FILE#columns=A+B`` names the columns of a file without a
header. A partition folder such as ``lang=de/`` adds a column to every row below it. ``data.readers`` calls
this module for each file.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import replace

import orjson

from tokenmill.data.document import SOURCE_KEY, Document
from tokenmill.data.document_columns import ReadItem, unpack_items
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.row_layout import RowLayout, find_free_name
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.listing.file_columns import Partition, load_columns
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type
from tokenmill.run_folder.listing.options import TEXT_UNITS

_FORMATS_WITH_HEADER_ROW = ("csv", "xlsx")
_MAX_CACHED = 64


def configure_reader(piece: Piece, config: ReaderConfig) -> ReaderConfig:
    """Return the reader's options for one file, with the text columns that its input names.

    Raises:
        InputError: an option of the input can have no effect on this file, or in this job.
    """
    if config.metadata_keys is not None and config.text_key:  # a document keeps its source in any case
        config = replace(config, metadata_keys=(*config.metadata_keys, SOURCE_KEY))
    if not piece.columns:
        return config
    columns = load_columns(piece.columns)
    file_format = find_type(piece.url).format if config.format == "auto" else config.format
    is_table = file_format in ROW_FORMATS and find_type(piece.url).group != "description"
    if columns.names and is_table and file_format not in _FORMATS_WITH_HEADER_ROW:
        raise InputError(
            "#columns cannot be used for a file format that stores its own column names",
            where=piece.url,
            expected="CSV, TSV or Excel",
            fix="remove #columns, or pass this file as a separate path",
        )
    if columns.field and is_table and file_format != "jsonl":
        raise InputError(
            "#field can be used only for JSON files",
            where=piece.url,
            fix="remove #field, or pass this file as a separate path",
        )
    if columns.sample_by:
        config = replace(config, text_unit=TEXT_UNITS[columns.sample_by])
    if not columns.text:
        return config
    if not config.text_key:
        raise InputError(
            "#text names a text column, but this input is read as whole rows",
            where=piece.url,
            fix="remove #text; the recipe's --help lists the flags that name its columns",
        )
    return replace(config, text_key=columns.text[0], more_text_keys=columns.text[1:])


def add_partition_columns(items: Iterator[ReadItem], source: ReadContext) -> Iterator[ReadItem]:
    """Return the documents of a file, with a column added for each partition folder like ``lang=de/``."""
    partitions = load_columns(source.piece.columns).partitions
    wanted = source.config.metadata_keys
    if wanted is not None:
        partitions = tuple(column for column in partitions if column.name in wanted)
    if not partitions:
        return items
    documents = unpack_items(items)
    return (_add_to_document(document, partitions) for document in documents)


def _add_to_document(document: Document, partitions: Sequence[Partition]) -> Document:
    """Add the partition columns to a document, except those that its file already stores."""
    layout = document.row_layout
    if layout is None:
        for column in partitions:
            document.metadata.setdefault(column.name, column.value)
        return document
    added = tuple(column for column in partitions if column.name not in layout.columns)
    moved = []
    for column in added:
        key = find_free_name(column.name, "input_", document.metadata)
        document.metadata[key] = column.value
        if key != column.name:
            moved.append((column.name, key))
    document.row_layout = _extend_layout(layout, added, tuple(moved))
    return document


@functools.lru_cache(maxsize=_MAX_CACHED)
def _extend_layout(
    layout: RowLayout, added: tuple[Partition, ...], moved: tuple[tuple[str, str], ...]
) -> RowLayout:
    """Return a row layout with the partition columns appended."""
    types = [(column.name, orjson.dumps(column.type).decode()) for column in added]
    return layout._replace(
        columns=(*layout.columns, *(column.name for column in added)),
        types=(*layout.types, *types),
        moved=(*layout.moved, *moved),
    )
