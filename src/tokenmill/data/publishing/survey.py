"""The metadata of a corpus in summary: its columns, and counts of opt-outs, licences and languages."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any

from tokenmill.data.document import Document
from tokenmill.data.filters.consent import recorded_names
from tokenmill.data.formats.column_types import ColumnType, infer_type, merge_types
from tokenmill.errors import InputError

__all__ = ["Survey"]

_MAX_COLUMNS = 1000
_MAX_VALUES = 2000
"""Distinct values that are counted of a key; metadata of other programs may hold anything."""
_MAX_VALUE_CHARACTERS = 120


class Survey:
    """A summary that grows by documents or by other summaries.

    Attributes:
        types: key of the metadata -> its type.
        counts: documents by name, in the groups ``total``, ``filled`` and ``text_cells`` (by key),
            ``opt_outs``, ``licence`` and ``language``.
    """

    def __init__(self) -> None:
        self.types: dict[str, ColumnType] = {}
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def add(self, document: Document) -> None:
        """Add a document; raises ``InputError`` if there would be too many columns."""
        metadata = document.metadata
        has_text_cells = document.row_layout is not None and bool(document.row_layout.source)
        for key, value in metadata.items():
            if has_text_cells and isinstance(value, str | int | float):
                self.counts["text_cells"][key] += 1
            self._add_type(key, infer_type(value))
            self.counts["filled"][key] += value is not None
        stated = recorded_names(document, "opt_outs")
        crawlers = recorded_names(document, "robots_txt_disallows")
        total = self.counts["total"]
        total["documents"] += 1
        total["bytes"] += document.num_bytes
        total["examined"] += stated is not None
        total["with_robots_txt"] += crawlers is not None
        total["opted_out"] += bool(stated or crawlers)
        for signal in [*(stated or ()), *(["robots_txt"] if crawlers else ())]:
            self._count("opt_outs", signal)
        licence = metadata.get("licence") or metadata.get("license")
        self._count("licence", str(licence or ("not recorded" if stated is None else "none declared")))
        if language := metadata.get("language"):
            self._count("language", str(language))

    def merge(self, record: Mapping[str, Any]) -> None:
        """Add the ``record`` of another survey; raises as ``add``."""
        for key, kind in record["types"].items():
            self._add_type(key, kind)
        for group, counts in record["counts"].items():
            for name, count in counts.items():
                self._count(group, name, count)

    def restore_text_columns(self) -> None:
        """Make strings of CSV columns in which only some cells were read as numbers, as of postcodes."""
        for key, count in self.counts.pop("text_cells", Counter()).items():
            if self.types[key] == "json" and count == self.counts["filled"][key]:
                self.types[key] = "string"

    def record(self) -> dict[str, Any]:
        """Return the plain values."""
        return {"format": 1, "types": self.types, "counts": self.counts}

    def _count(self, group: str, name: str, count: int = 1) -> None:
        counts = self.counts[group]
        name = name if group in ("filled", "text_cells") else name[:_MAX_VALUE_CHARACTERS]
        counts[name if name in counts or len(counts) < _MAX_VALUES else "not itemised"] += count

    def _add_type(self, key: str, kind: ColumnType) -> None:
        self.types[key] = merge_types(self.types.get(key, "null"), kind)
        if len(self.types) > _MAX_COLUMNS:
            raise InputError(
                "the metadata has too many keys for columns",
                where=f"key {key!r}",
                expected=f"at most {_MAX_COLUMNS}",
                fix="name those to publish: --set 'jobs.survey.config.reader.metadata_keys=[KEY, KEY]'",
            )
