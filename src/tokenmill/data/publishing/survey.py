"""Summarize the metadata of a corpus: its columns, and counts of opt-outs, licences and languages.

Each shard of the survey job builds a ``Survey``, and the schema job merges them. The merged survey gives the
Parquet files their schema, and the data set card its statistics.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.data.document import SOURCE_KEY, Document
from tokenmill.data.filters.consent import recorded_names
from tokenmill.data.flat_tables.batches import CellTypes, RowBatch, restore_batches
from tokenmill.data.flat_tables.conversions import list_conversions, list_losses
from tokenmill.data.flat_tables.survey import ColumnSurvey, TableSurvey
from tokenmill.data.formats.column_types import METADATA_LEVELS, ColumnType
from tokenmill.errors import InputError

_MAX_COLUMNS = 1000
_MAX_VALUES = 2000
"""Maximum distinct values that are counted in a group. Metadata from other programs may hold anything."""
_MAX_VALUE_CHARACTERS = 120
_UNTRUNCATED_GROUPS = ("filled", "text_cells", "converted", "losses")
"""Groups of counts whose names refer to columns, and so are not truncated."""


class Survey:
    """A summary of documents' metadata, built by adding documents or by merging other surveys.

    Attributes:
        keeps_columns: whether the columns are those of the documents' original rows, rather than the keys
            of their metadata.
        keeps_rows: whether the job that writes Parquet must read the rows of a table with their layouts.
        table: the names and types of the columns.
        counts: a counter for each group. The groups are ``total``, ``converted``, ``losses``, ``opt_outs``,
            ``licence``, ``language`` and ``source``, and two that count by column: ``filled`` (non-null
            cells) and ``text_cells`` (scalar cells from a CSV or Excel file).
    """

    def __init__(self, *, keeps_columns: bool = False, keeps_rows: bool = False) -> None:
        self.keeps_columns = keeps_columns
        self.keeps_rows = keeps_rows
        self.table = TableSurvey() if keeps_columns else TableSurvey(max_levels=METADATA_LEVELS)
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)

    @property
    def types(self) -> dict[str, ColumnType]:
        """For each column, a type that can hold all of its values."""
        return {name: column.kind for name, column in self.table.columns.items()}

    def add(self, document: Document) -> None:
        """Add one document to the survey.

        Raises:
            InputError: there would be too many columns.
        """
        self.add_batch([document])

    def add_batch(self, documents: Sequence[Document]) -> None:
        """Add several documents to the survey.

        Raises:
            InputError: there would be too many columns.
        """
        if self.keeps_columns:
            batches = restore_batches(documents)
        else:
            batches = [RowBatch(CellTypes(), rows=[document.metadata for document in documents])]
        for batch in batches:
            self.table.add(batch)
            self._check_width()
            for name, cells in batch.columns.items():
                self.counts["filled"][name] += len(cells) - cells.count(None)
        for document in documents:
            self._count_document(document)
            if not self.keeps_columns:
                self._count_changed_cells(document)

    def _count_changed_cells(self, document: Document) -> None:
        """Count the column conversions of a document's row, and its cells that came from CSV or Excel."""
        layout = document.row_layout
        if layout is None:
            return
        if self.keeps_rows:
            for conversion in list_conversions(layout):
                self._count("converted", conversion)
            for loss in list_losses(document):
                self._count("losses", loss)
        if layout.source:
            for key, value in document.metadata.items():
                if isinstance(value, str | int | float):
                    self.counts["text_cells"][key] += 1

    def _count_document(self, document: Document) -> None:
        """Count a document's size, opt-outs, licence and language."""
        metadata = document.metadata
        # Each of these is None if the document has no record of that check.
        opt_outs = recorded_names(document, "opt_outs")
        disallowed_crawlers = recorded_names(document, "robots_txt_disallows")
        total = self.counts["total"]
        total["documents"] += 1
        total["bytes"] += document.num_bytes
        # Adding 0 also creates the key, so the stored survey always has these counts.
        total["examined"] += int(opt_outs is not None)
        total["with_robots_txt"] += int(disallowed_crawlers is not None)
        total["opted_out"] += int(bool(opt_outs or disallowed_crawlers))
        for signal in opt_outs or ():
            self._count("opt_outs", signal)
        if disallowed_crawlers:
            self._count("opt_outs", "robots_txt")
        licence = metadata.get("licence") or metadata.get("license")
        if not licence:
            licence = "not recorded" if opt_outs is None else "none declared"
        self._count("licence", str(licence))
        if language := metadata.get("language"):
            self._count("language", str(language))
        if document.source:
            self._count("source", document.source)

    def merge(self, record: Mapping[str, Any]) -> None:
        """Merge another survey into this one, given the dictionary that its ``record`` returned.

        Raises:
            InputError: there would be too many columns.
        """
        self.keeps_rows |= record.get("keeps_rows", False)
        if "table" in record:
            self.keeps_columns = True
            self.table.merge(TableSurvey.of(record["table"]))
        else:
            for key, kind in record["types"].items():
                self.table.add_column(key, ColumnSurvey(value_type=kind))
        self._check_width()
        for group, counts in record["counts"].items():
            for name, count in counts.items():
                self._count(group, name, count)

    def restore_text_columns(self) -> None:
        """Treat a CSV column as strings if only some of its cells parsed as numbers, like postcodes."""
        for key, num_text_cells in self.counts.pop("text_cells", Counter()).items():
            column = self.table.columns[key]
            has_mixed_types = column.kind == "json"
            if has_mixed_types and num_text_cells == self.counts["filled"][key]:
                column.value_type = "string"

    def add_source_column(self) -> None:
        """Add the documents' source as a column of their metadata, if there are several sources."""
        sources = self.counts["source"]
        if len(sources) > 1 and not self.keeps_columns:
            self.table.add_column(SOURCE_KEY, ColumnSurvey(value_type="string"))
            self.counts["filled"][SOURCE_KEY] = sources.total()

    def record(self) -> dict[str, Any]:
        """Return the survey as a JSON-serializable dictionary, which ``merge`` accepts."""
        record: dict[str, Any] = {"format": 1, "types": self.types, "counts": self.counts}
        if self.keeps_rows:
            record["keeps_rows"] = True
        if self.keeps_columns:
            record["table"] = self.table.record()
        return record

    def _count(self, group: str, name: str, count: int = 1) -> None:
        """Count a name in a group. Once the group is full, new names are counted as "not itemised"."""
        counts = self.counts[group]
        if group not in _UNTRUNCATED_GROUPS:
            name = name[:_MAX_VALUE_CHARACTERS]
        has_room = name in counts or len(counts) < _MAX_VALUES
        counts[name if has_room else "not itemised"] += count

    def _check_width(self) -> None:
        if len(self.table.columns) > _MAX_COLUMNS:
            raise InputError(
                "the metadata has too many keys to publish each as a column",
                where=f"key {list(self.table.columns)[_MAX_COLUMNS]!r}",
                expected=f"at most {_MAX_COLUMNS}",
                fix="list the keys to publish: --set 'jobs.survey.config.reader.metadata_keys=[KEY, KEY]'",
            )
