"""Record where a document keeps the cells of the table row that it was made from.

A reader turns a row into a document. The row's *layout* lets a writer restore the row as the user wrote it:

    order,prompt,paid        id        orders.csv/0
    007,Where is it?,TRUE    text      Where is it?
                             metadata  {"order": "007", "paid": true}
                             layout    order, prompt (the text), paid (spelled TRUE)

A documents file stores the layout as a JSON string in the metadata, so the file format does not change.
Readers remove it from the metadata again. ``formats.kept_rows`` builds layouts and restores rows.
"""

import functools
from collections.abc import Container
from typing import NamedTuple

import orjson

LAYOUT_KEY = "tokenmill_row"
_MAX_CACHED = 64  # small, because the spellings of a layout may hold a whole cell
Pairs = tuple[tuple[str, str], ...]
_TEXT_LISTS = ("columns", "nested", "text_from", "nan_columns", "escaped", "escaped_names", "big_integers")
"""The fields of a layout that are tuples of strings."""


class RowLayout(NamedTuple):
    """The columns of a row, and where its document stores each of them.

    Most rows of a file have equal layouts, so the functions on layouts are cached.
    """

    columns: tuple[str, ...] = ()
    places: Pairs = ()
    """The columns that are not stored in the metadata, each paired with where its value is.

    That is the document's ``text``, ``id``, ``integer_id`` or ``url``. It may also be ``null`` or ``empty``
    for a cell without a value, or ``object`` for the column that has the ``nested`` keys.
    """
    nested: tuple[str, ...] = ()
    """The keys of the object in the row's own ``metadata`` column."""
    moved: Pairs = ()
    """The columns whose names were already taken in the metadata, each with the key that it got instead.

    A key of the row's own ``metadata`` column is written as ``metadata.KEY``.
    """
    text_from: tuple[str, ...] = ()
    """The columns or dotted paths whose cells were joined to form the text (see ``row_text``)."""
    source: str = ""
    """``csv`` or ``xlsx`` if all cells were read as strings, otherwise empty."""
    spellings: Pairs = ()
    """The original text of cells whose parsed value does not reproduce it, such as ``n/a`` or ``4,5``."""
    types: Pairs = ()
    """The column types that the file declared, each as the JSON of a ``ColumnType``."""
    number_formats: Pairs = ()
    """The Excel number format of each cell that was not text in its workbook."""
    is_whole: bool = False
    """Whether the last job only selected rows of the user's table. Such rows get no annotations."""
    has_byte_order_mark: bool = False
    """Whether the row's CSV file began with a byte order mark, by which Excel recognizes Unicode."""
    has_text_cells: bool = False
    """Whether the text was joined by ``formats.text_cells``, and not by ``formats.earlier_rows``."""
    nan_columns: tuple[str, ...] = ()
    """The Parquet or Arrow columns in which a null among floats stands for NaN, which JSON lacks."""
    escaped: tuple[str, ...] = ()
    """The CSV columns whose cell was escaped with an apostrophe (see ``formats.formulas``)."""
    escaped_names: tuple[str, ...] = ()
    """The CSV columns whose name was escaped in the same way."""
    big_integers: tuple[str, ...] = ()
    """The paths to the JSON integers that are stored as strings (see ``formats.big_integers``)."""

    def open(self) -> "RowLayout":
        """Return a copy of the layout for a job that may change the row's values.

        The copy has ``is_whole`` cleared, and lacks the original text of the ``metadata`` column.
        """
        if not self.spellings:  # layouts with spellings bypass the cache, since they may hold a large cell
            return _open_layout(self)
        spellings = tuple(pair for pair in self.spellings if pair[0] != "metadata")
        return self._replace(is_whole=False, spellings=spellings)


@functools.lru_cache(maxsize=_MAX_CACHED)
def _open_layout(layout: RowLayout) -> RowLayout:
    return layout._replace(is_whole=False)


@functools.lru_cache(maxsize=_MAX_CACHED)
def dump_layout(layout: RowLayout) -> str:
    """Serialise a layout as JSON, leaving out its empty fields."""
    return orjson.dumps({name: value for name, value in layout._asdict().items() if value}).decode()


@functools.lru_cache(maxsize=_MAX_CACHED)
def load_layout(text: str) -> RowLayout | None:
    """Parse the JSON from ``dump_layout``, or return None if the text is not a valid layout."""
    try:
        fields = orjson.loads(text)
        for name in _TEXT_LISTS:
            fields[name] = tuple(map(str, fields.get(name, ())))
        for name in ("places", "moved", "spellings", "types", "number_formats"):
            fields[name] = tuple((str(key), str(value)) for key, value in fields.get(name, ()))
        fields["source"] = str(fields.get("source", ""))
        for name in ("is_whole", "has_byte_order_mark", "has_text_cells"):
            fields[name] = bool(fields.get(name))
        return RowLayout(**fields)
    except (ValueError, TypeError, AttributeError):
        return None


def find_layout(metadata: object) -> RowLayout | None:
    """Return the layout in a record's metadata, if it has one."""
    text = metadata.get(LAYOUT_KEY) if isinstance(metadata, dict) else None
    return load_layout(text) if isinstance(text, str) else None


@functools.lru_cache(maxsize=_MAX_CACHED)
def find_owners(layout: RowLayout) -> dict[str, str]:
    """Map each metadata key that holds a user's cell to its column name, or to ``metadata.KEY``."""
    places = dict(layout.places)
    key_of_column = {name: name for name in layout.columns if name not in places}
    key_of_column |= {f"metadata.{key}": key for key in layout.nested}
    key_of_column.update(layout.moved)
    return {key: name for name, key in key_of_column.items()}


@functools.lru_cache(maxsize=_MAX_CACHED)
def list_text_cells(layout: RowLayout) -> frozenset[str]:
    """Return the columns of a CSV or Excel row that were read as strings and have no declared type."""
    return frozenset(layout.columns if layout.source else ()).difference(dict(layout.types))


def has_column(layout: RowLayout | None, name: str) -> bool:
    """Return whether a row has a column of this name, or such a key in its column ``metadata``."""
    return layout is not None and (name in layout.columns or name in layout.nested)


def find_free_name(name: str, prefix: str, taken: Container[str]) -> str:
    """Prepend ``prefix`` to ``name`` as often as needed to get a name that is not in ``taken``."""
    while name in taken:
        name = prefix + name
    return name
