"""Build documents from the rows of a table whose cells are texts.

The readers ``csv`` and ``xlsx`` share this module, so that both formats name their columns and infer their
types alike.
"""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tokenmill.data.document import Document
from tokenmill.data.formats.cells import CellParser, cell_parser
from tokenmill.data.formats.columns import number_names, object_of
from tokenmill.data.formats.csv_header import TableHeader, match_names
from tokenmill.data.formats.formulas import unescape_formula
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.row_layout import Pairs

MAX_EMPTY_ROWS = 1000
"""A longer run of empty rows is the padding between a table and a stray cell far below it."""
SAMPLE_ROWS = 1000
"""Rows sampled to infer column types."""
_MAX_CONTEXTS = 64
_UNNAMED = "Unnamed: "


def name_columns(header: TableHeader, source: ReadContext) -> list[str]:
    """Return the column names, with empty and repeated names numbered as in pandas."""
    names = header.names if source.layout.source == "xlsx" else list(map(unescape_formula, header.names))
    names = number_names([name or f"{_UNNAMED}{index}" for index, name in enumerate(names)])
    return names if source.form == "rows" else match_names(names, source.config)


class RowBuilder:
    """Builds the document of each row of a table.

    Args:
        header: the table's header.
        samples: the cells of the first ``SAMPLE_ROWS`` rows, by the index of their column.
        source: the context of the file.

    Attributes:
        names: the name of each column.
        padding: the columns with neither a name nor a sampled value, which spreadsheets save as padding. A
            record has such a column only if its cell is not empty.
        source: the context of the rows.
    """

    def __init__(
        self, header: TableHeader, samples: Mapping[int, Sequence[str]], source: ReadContext
    ) -> None:
        self.names = name_columns(header, source)
        if source.keeps_rows:
            self.names, source = _keep_names(self.names, header, source)
        if source.layout.source != "xlsx":
            pairs = zip(self.names, header.names, strict=True)
            escaped_names = tuple(name for name, cell in pairs if unescape_formula(cell) != cell)
            source = replace(source, layout=source.layout._replace(escaped_names=escaped_names))
        self.source = source
        self._find_context = functools.lru_cache(maxsize=_MAX_CONTEXTS)(self._make_context)

        # A document's text, id and URL stay strings. In any other kind of record, all cells do.
        config = source.config
        has_text_key = config.text_key and source.form == "documents"
        string_columns = {config.text_key, config.id_key, config.url_key} if has_text_key else {*self.names}
        self._parsers: dict[str, CellParser] = {}
        self.padding: set[str] = set()
        for index, name in enumerate(self.names):
            cells = samples.get(index, ())
            is_string = name in string_columns
            self._parsers[name] = str if is_string else cell_parser(cells, header.delimiter == ";")
            if not header.names[index] and not any(cells):
                self.padding.add(name)

    def build(
        self,
        number: int,
        names: Sequence[str],
        row: Sequence[str],
        *,
        escaped: tuple[str, ...] = (),
        number_formats: Pairs = (),
        needs_repair: bool = False,
    ) -> Document | None:
        """Return the document of a row, or count the row and return None.

        Args:
            number: the row's position.
            names: the column of each cell.
            row: the cells.
            escaped: the columns whose cell had an apostrophe that escapes a formula.
            number_formats: the columns whose cell was a number or a date in a workbook, with its format.
            needs_repair: whether the cells may have bytes that are not UTF-8.
        """
        source = self._find_context(escaped, number_formats) if escaped or number_formats else self.source
        parsers = self._parsers
        padding = self.padding
        record = {
            name: parsers[name](cell)
            for name, cell in zip(names, row, strict=False)
            if cell or name not in padding
        }
        if source.form == "documents" and record.get(source.config.text_key) == "":
            record[source.config.text_key] = None  # as in JSON and Parquet; CSV has no null
        if isinstance(record.get("metadata"), str) and source.form != "rows":
            metadata = object_of(record["metadata"])
            if isinstance(metadata, dict):
                record["metadata"] = metadata
        if needs_repair:
            record = source.repair(record)
        parsed_cells = {
            name: cell for name, cell in zip(names, row, strict=False) if type(record.get(name)) is not str
        }
        return source.document(record, number, "row", parsed_cells)

    def _make_context(self, escaped: tuple[str, ...], number_formats: Pairs) -> ReadContext:
        layout = self.source.layout._replace(escaped=escaped, number_formats=number_formats)
        return replace(self.source, layout=layout)


def _keep_names(keys: list[str], header: TableHeader, source: ReadContext) -> tuple[list[str], ReadContext]:
    """Return the column names in the file's own letter case, and a context whose keys use that case."""
    names = name_columns(header, replace(source, form="rows"))
    name_in_file = dict(zip(keys, names, strict=True))
    config = source.config
    text, identity, url = (
        name_in_file.get(key, key) for key in (config.text_key, config.id_key, config.url_key)
    )
    config = replace(config, text_key=text, id_key=identity, url_key=url)
    layout = source.layout._replace(source=source.layout.source or "csv")
    return names, replace(source, config=config, layout=layout)
