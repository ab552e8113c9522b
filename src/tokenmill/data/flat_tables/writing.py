"""Write the rows of many shards into one file, in the format that its extension names.

``--output`` and the exports of generated and evaluated rows use this module. To *survey* a shard is to find
its columns and their types, and a *plan* fixes the columns and types with which the file is written. A *part*
is a shard that has been converted to the file's format.

A file needs its columns before its first row, and the first shard usually has all of them. So the shards are
surveyed and converted in one pass, with the first shard's plan. If a later shard changes the plan, the file
is discarded, the survey is completed, and a second pass writes the file.
"""

import contextlib
import functools
import glob
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from tokenmill import storage
from tokenmill.data.document import ByteSink
from tokenmill.data.flat_tables.batches import RowBatch, group_rows
from tokenmill.data.flat_tables.conversions import describe_spelled_bytes
from tokenmill.data.flat_tables.delimited import convert_to_delimited, join_delimited
from tokenmill.data.flat_tables.json_lines import convert_to_gzip, convert_to_lines, join_lines
from tokenmill.data.flat_tables.parquet import convert_to_arrow, describe_type_changes, join_parquet
from tokenmill.data.flat_tables.shards import ShardFunction, TableShard, map_shards
from tokenmill.data.flat_tables.survey import SurveyDepth, TablePlan, TableSurvey
from tokenmill.data.flat_tables.workbook import check_workbook_size, convert_to_cells, join_workbook
from tokenmill.data.row_layout import RowLayout

ListShards = Callable[[], Iterable[TableShard]]
"""A function that lists a table's shards. It must return the same shards at each call."""
BeforeRenaming = Callable[[str], None]
"""A function that gets a complete file's SHA-256 before the file appears. It may raise to prevent that."""


class TableFormat(NamedTuple):
    """The functions that write one table format."""

    depth: SurveyDepth
    convert: Callable[[Sequence[RowBatch], TablePlan], Any]
    """Converts the batches of a shard to a part of the file."""
    join: Callable[[Iterable[Any], TablePlan, ByteSink], list[str]]
    """Writes the converted shards as one file, and returns notes on the cells that it has changed."""
    describe: Callable[[TableSurvey], list[str]] = describe_spelled_bytes
    """Returns notes on the columns that the format changes."""
    check_size: Callable[[TableSurvey], None] | None = None
    """Raises if the table is too large for the format.

    If this is set, all shards are read once before anything is written.
    """


def _build_delimited_format(delimiter: str) -> TableFormat:
    convert = functools.partial(convert_to_delimited, delimiter=delimiter)
    return TableFormat("names", convert, functools.partial(join_delimited, delimiter=delimiter))


FORMATS: Mapping[str, TableFormat] = {
    "jsonl": TableFormat("values", convert_to_lines, join_lines),
    "jsonl.gz": TableFormat("values", convert_to_gzip, join_lines),
    "parquet": TableFormat("arrays", convert_to_arrow, join_parquet, describe_type_changes),
    "csv": _build_delimited_format(","),
    "tsv": _build_delimited_format("\t"),
    "xlsx": TableFormat("values", convert_to_cells, join_workbook, check_size=check_workbook_size),
}
SHEET_FORMATS = ("csv", "tsv", "xlsx")


def find_format(path: str) -> str:
    """Return the table format that a file's extension names, or "" if no such format can be written."""
    return next((name for name in FORMATS if path.lower().endswith(f".{name}")), "")


@dataclass(frozen=True)
class _GivenRows:
    """A shard whose rows are already in memory, each with its layout."""

    rows: Sequence[tuple[Mapping[str, Any], RowLayout]] = ()

    def read_batches(self) -> list[RowBatch]:
        return list(group_rows(self.rows))


def write_rows(
    path: str,
    rows: Sequence[tuple[Mapping[str, Any], RowLayout]],
    *,
    before_renaming: BeforeRenaming | None = None,
) -> tuple[int, list[str]]:
    """Write (row, layout) pairs to a table file, as ``write_table`` does."""
    return write_table(path, lambda: [_GivenRows(rows)], before_renaming=before_renaming)


def write_table(
    path: str, list_shards: ListShards, *, num_workers: int = 1, before_renaming: BeforeRenaming | None = None
) -> tuple[int, list[str]]:
    """Write a table file, and return its number of rows and notes on what was changed.

    The file appears whole or not at all, even if the process is killed. An unknown extension means JSON
    lines.

    Raises:
        InputError: the rows exceed a limit of Excel.
    """
    _remove_partial_files(path)
    writer = _TableWriter(path, list_shards, num_workers, before_renaming)
    notes = writer.write()
    survey = writer.survey
    return survey.num_rows, [*survey.notes, *writer.format.describe(survey), *notes]


def _remove_partial_files(path: str) -> None:
    """Delete the hidden files that killed commands have left while they wrote to ``path``."""
    if storage.is_local(path):
        target = storage.local_path(path)
        for partial in target.parent.glob(f".{glob.escape(target.name)}.{'?' * 12}.partial"):
            with contextlib.suppress(OSError):  # it may belong to another account
                partial.unlink()


class _PlanChangedError(Exception):
    """A shard has a column or a type that the file, as it was started, cannot hold."""


class _TableWriter:
    """Writes one table file, in one pass if possible and otherwise in two."""

    def __init__(
        self, path: str, list_shards: ListShards, num_workers: int, before_renaming: BeforeRenaming | None
    ) -> None:
        self._before_renaming = before_renaming
        self._path = path
        self._list_shards = list_shards
        self._num_workers = num_workers
        self._num_surveyed = 0
        self.format = FORMATS[find_format(path) or "jsonl"]
        self.survey = TableSurvey(self.format.depth)

    def write(self) -> list[str]:
        if self.format.check_size is None:
            try:
                return self._write_in_one_pass()
            except _PlanChangedError:
                pass
        # Two passes: survey the shards that have not been surveyed yet, and then convert all with the final
        # plan.
        unsurveyed = itertools.islice(self._list_shards(), self._num_surveyed, None)
        with self._map(functools.partial(_survey_shard, self.format), unsurveyed) as surveys:
            for survey in surveys:
                self._add(survey)
        if self.format.check_size:
            self.format.check_size(self.survey)
        plan = self.survey.make_plan()
        convert = functools.partial(_convert_shard, self.format, plan)
        with self._map(convert, self._list_shards()) as parts:
            return self._join(parts, plan)

    def _map(
        self, function: ShardFunction, shards: Iterable[TableShard]
    ) -> contextlib.closing[Generator[Any]]:
        return contextlib.closing(map_shards(function, shards, self._num_workers))

    def _write_in_one_pass(self) -> list[str]:
        """Write the file with the columns and types of the first shard.

        Raises ``_PlanChangedError`` if a later shard needs other columns or types.
        """
        shards = iter(self._list_shards())
        first = _survey_and_convert(self.format, self.survey, next(shards, _GivenRows()))
        self._add(first.survey)
        with self._map(
            functools.partial(_survey_and_convert, self.format, first.survey), shards
        ) as later_results:
            parts = itertools.chain([first.part], self._check_parts(later_results, first.plan))
            return self._join(parts, first.plan)

    def _check_parts(self, results: Iterable["_ShardResult"], plan: TablePlan) -> Iterator[Any]:
        """Yield the converted shards, and raise ``_PlanChangedError`` at one that does not fit ``plan``."""
        for result in results:
            self._add(result.survey)
            if not plan == result.plan == self.survey.make_plan():
                raise _PlanChangedError
            yield result.part

    def _add(self, survey: TableSurvey) -> None:
        self.survey.merge(survey)
        self._num_surveyed += 1

    def _join(self, parts: Iterable[Any], plan: TablePlan) -> list[str]:
        with storage.OutputFile(storage.absolute(self._path), replaces=True) as file:
            notes = self.format.join(parts, plan, file)
            if self._before_renaming:
                self._before_renaming(file.sha256)
        return notes


class _ShardResult(NamedTuple):
    survey: TableSurvey
    plan: TablePlan
    """The columns and types with which the shard was converted."""
    part: Any


def _survey_batches(table_format: TableFormat, batches: Iterable[RowBatch]) -> TableSurvey:
    survey = TableSurvey(table_format.depth)
    for batch in batches:
        survey.add(batch)
    return survey


def _survey_shard(table_format: TableFormat, shard: TableShard) -> TableSurvey:
    return _survey_batches(table_format, shard.read_batches())


def _convert_shard(table_format: TableFormat, plan: TablePlan, shard: TableShard) -> Any:
    return table_format.convert(shard.read_batches(), plan)


def _survey_and_convert(table_format: TableFormat, known: TableSurvey, shard: TableShard) -> _ShardResult:
    """Find a shard's column types, and convert it with types that fit both its rows and ``known``."""
    batches = shard.read_batches()
    survey = _survey_batches(table_format, batches)
    combined = TableSurvey()
    combined.merge(known)
    combined.merge(survey)
    plan = combined.make_plan()
    return _ShardResult(survey, plan, table_format.convert(batches, plan))
