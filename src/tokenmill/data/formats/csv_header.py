"""Find the delimiter and the header row of a CSV table, which may have title lines above its header.

The readers ``csv`` and ``xlsx`` call ``find_header`` with the first rows of a file. Every command must see
the same rows, so all of them search for the same usual column names, plus those that the user has given. A
row with such a name is a candidate, and heuristics rule out the candidates that are titles or data. A table
without any of these names is judged by its shape. A row is *wide* if it has several non-empty cells.

A title is skipped if each of its rows has one cell. A wide title is skipped in two cases. If the header has
two usual names, the title must be narrower than the header, or be one row above a blank row. If the header
has one usual name or the text column, the title must be narrower and end with a blank row.
"""

import contextlib
import csv
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import NamedTuple

from tokenmill.data.formats.columns import number_names
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.errors import InputError
from tokenmill.run_folder.listing.file_columns import load_columns
from tokenmill.tokens.chat.row_formats import NAMES

MAX_TITLE_LINES = 20
"""The header must be within this many lines."""
_USUAL_NAMES = frozenset(name for names in NAMES.values() for name in names)
_LONE_NAMES = ("text", "prompt", "question")
"""Names that count as the header of a single-column table when they are alone in a line."""
_MIN_WORD_SHARE = 0.75  # a list of words also has a few entries such as "ice cream"


@dataclass(frozen=True, kw_only=True)
class TableHeader:
    """The delimiter and the header row of a CSV table."""

    delimiter: str
    names: list[str]
    """The column names as in the file, without surrounding white space."""
    num_above: int
    """The number of rows above the header, or -1 if the file has no header."""
    num_doubtful_rows: int
    """The number of rows directly above the header of a single column, which may be a title or data."""
    has_spaces: bool
    """Whether a space follows each delimiter."""


class _Candidate(NamedTuple):
    """A row that may be the header, if the file uses this delimiter."""

    delimiter: str
    number: int
    num_known: int
    has_given: bool
    """Whether the row has a column name that the config asks for, and not only commonly used names."""
    has_unusual: bool
    """Whether the row has a requested name that is not commonly used, so that the user must have typed it."""


def find_header(rows_by_delimiter: Mapping[str, list[list[str]]], source: ReadContext) -> TableHeader:
    """Infer a table's delimiter and header from the first rows that each possible delimiter gives.

    The first delimiter is preferred, and is also the fallback.

    Raises:
        InputError: it is not clear where the data begin, or ``#columns`` does not fit the rows.
    """
    header = _choose_header(rows_by_delimiter, source)
    if source.form == "entries" and not is_wide(header.names):  # a single column of entries has no header
        return replace(header, names=["" for _ in header.names], num_above=-1)
    if header.num_doubtful_rows:
        raise InputError(
            "the rows above the header of a table's only column may be a title or data",
            where=source.piece.url,
            got=f"{header.num_doubtful_rows} above {''.join(header.names)!r}",
            fix="put a blank line below a title; if they are data, put the column's name in the first row, "
            "or name the column: 'FILE#columns=text'",
        )
    return header


def _choose_header(rows_by_delimiter: Mapping[str, list[list[str]]], source: ReadContext) -> TableHeader:
    """Return the header that ``#columns`` gives, or else the most likely row."""
    if names := load_columns(source.piece.columns).names:
        return _build_given_header(list(names), rows_by_delimiter, source)
    delimiter, index = _by_names(rows_by_delimiter, source.config) or _by_shape(rows_by_delimiter)
    row = rows_by_delimiter[delimiter][index] if rows_by_delimiter[delimiter] else []
    title_rows = [
        above
        for above in rows_by_delimiter[delimiter][:index]
        if any(above) and not above[0].startswith("sep=")
    ]
    is_set_apart = bool(title_rows) and _follows_gap(rows_by_delimiter[delimiter], index)
    return TableHeader(
        delimiter=delimiter,
        names=[cell.strip() for cell in row],
        num_above=index,
        num_doubtful_rows=0 if _may_be_header(row) or is_set_apart else len(title_rows),
        has_spaces=len(row) > 1 and all(cell.startswith(" ") for cell in row[1:]),
    )


def _build_given_header(
    names: list[str], rows_by_delimiter: Mapping[str, list[list[str]]], source: ReadContext
) -> TableHeader:
    """Return the header for column names that ``#columns`` gives, with the delimiter that fits best.

    Raises:
        InputError: no row has as many cells as there are names.
    """
    widths = {
        delimiter: [len(row) for row in rows if any(row)] for delimiter, rows in rows_by_delimiter.items()
    }
    delimiter = max(widths, key=lambda delimiter: widths[delimiter].count(len(names)))
    if widths[delimiter] and len(names) not in widths[delimiter]:
        raise InputError(
            "#columns does not have one name for each column",
            where=source.piece.url,
            expected=f"{len(names)} cells in a row, for {', '.join(names)}",
            got=f"{max(found[0] for found in widths.values() if found)} cells in the first row",
            fix="name all columns in their order, as in #columns=label+title+text",
        )
    first_row = rows_by_delimiter[delimiter][0] if rows_by_delimiter[delimiter] else []
    has_header = [cell.strip() for cell in first_row] == names
    return TableHeader(
        delimiter=delimiter,
        names=names,
        num_above=0 if has_header else -1,
        num_doubtful_rows=0,
        has_spaces=len(first_row) > 1 and all(cell.startswith(" ") for cell in first_row[1:]),
    )


def is_wide(row: Sequence[str]) -> bool:
    """Return whether a row has several cells that are not empty."""
    return sum(map(bool, row)) > 1


def _by_names(
    rows_by_delimiter: Mapping[str, list[list[str]]], config: ReaderConfig
) -> tuple[str, int] | None:
    """Return the delimiter and the number of the topmost row with known names that can be the header.

    Returns None if there is no such row.
    """
    requested_names = {key.casefold() for key in config.known_columns} - _USUAL_NAMES
    if config.text_key:
        requested_names |= {config.text_key.casefold(), config.text_key.partition(".")[0].casefold()}
    candidates = [
        candidate
        for delimiter, rows in rows_by_delimiter.items()
        for candidate in _list_candidates(delimiter, rows, requested_names)
    ]
    if not candidates:
        return None
    # Take the topmost candidate. In one row, prefer the delimiter that gives a requested name, or more names.
    candidates.sort(key=lambda candidate: (candidate.number, not candidate.has_given, -candidate.num_known))
    first = candidates[0]
    # A lone word may be only the title of a table whose header comes later.
    if not is_wide(rows_by_delimiter[first.delimiter][first.number]):
        for later in candidates:
            if _is_title_of(first, later, rows_by_delimiter[later.delimiter]):
                return later.delimiter, later.number
    return first.delimiter, first.number


def _is_title_of(lone_word: _Candidate, later: _Candidate, rows: Sequence[list[str]]) -> bool:
    """Return whether a single word such as "Question" is only the title above a later header."""
    if later.number <= lone_word.number or not is_wide(rows[later.number]):
        return False
    if not _fits_rows_below(rows, later.number):
        return False
    has_rows_between = any(map(any, rows[lone_word.number + 1 : later.number]))
    if later.has_given and not lone_word.has_given:
        # A usual name such as "text" may also be a cell far down in the table.
        return not has_rows_between or later.has_unusual
    if has_rows_between:
        return False
    # A word with empty cells next to it may also be a header whose other columns have no names.
    return len(rows[lone_word.number]) == 1 or later.num_known > 1 or _follows_gap(rows, later.number)


def _list_candidates(
    delimiter: str, rows: Sequence[list[str]], requested_names: Set[str]
) -> Iterator[_Candidate]:
    """Yield the rows that may be the header, up to the first row with several cells and a known name."""
    for number, row in enumerate(rows):
        known_names = {cell.strip().casefold() for cell in number_names(row)} & {
            *_USUAL_NAMES,
            *requested_names,
        }
        if not known_names:
            continue
        if _is_plausible_header(rows, number, known_names, requested_names):
            has_given = not known_names.isdisjoint(requested_names)
            yield _Candidate(delimiter, number, len(known_names), has_given, not known_names <= _USUAL_NAMES)
        if is_wide(row):
            return


def _is_plausible_header(
    rows: Sequence[list[str]], number: int, known: Set[str], requested_names: Set[str]
) -> bool:
    """Return whether a row with ``known`` names is a header, and not data that has such a word in a cell."""
    row = rows[number]
    title_rows = [above for above in rows[:number] if any(above)]
    if any(map(is_wide, title_rows)):
        return _is_header_below_wide_title(rows, number, known)
    has_plain_title = len(title_rows) == 1 and _follows_gap(rows, number)
    if title_rows and not has_plain_title and known <= _USUAL_NAMES and _is_in_word_list(rows, number):
        return False
    if not known.isdisjoint(requested_names):
        return True
    # With a wrong delimiter, a title may seem to have a column name, but the rows below do not fit it.
    if is_wide(row):
        return len(known) > 1 or _fits_rows_below(rows, number)
    # A single column may be a list of words, so a longer title must end with a blank row.
    if has_plain_title:
        return True
    return (len(title_rows) <= 1 or _follows_gap(rows, number)) and not known.isdisjoint(_LONE_NAMES)


def _is_in_word_list(rows: Sequence[list[str]], number: int) -> bool:
    """Return whether a row such as "question" is just an entry in a column of mostly single words."""
    if any(map(is_wide, rows)):
        return False
    above = ("".join(row).strip() for row in rows[:number])
    is_lower = "".join(rows[number]).islower()
    if not any(_is_word(cell) and cell.islower() == is_lower for cell in above):
        return False  # the rows above look like a title, and not like entries
    cells = ["".join(row).strip() for row in rows if any(row)]
    return len(list(filter(_is_word, cells))) > _MIN_WORD_SHARE * len(cells)


def _is_word(cell: str) -> bool:
    """Return whether a cell is one word.

    Text in a script without case, such as Chinese, never counts, since its sentences may have no spaces.
    """
    return cell.replace("-", "").isalpha() and cell.lower() != cell.upper()


def _is_header_below_wide_title(rows: Sequence[list[str]], number: int, known: Set[str]) -> bool:
    """Return whether a row is the header below a title that has several cells.

    Such a title looks like a header itself, so this needs more evidence than a title of one cell.
    """
    row = rows[number]
    if any(map(str.isdigit, row)) or not _fits_rows_below(rows, number):
        return False
    title_rows = [above for above in rows[:number] if any(above)]
    if len(known) > 1:
        # The first cell does not count, since the index of a data frame has no name.
        has_fewer_cells = all(sum(map(bool, above[1:])) < sum(map(bool, row[1:])) for above in title_rows)
        return has_fewer_cells or (len(title_rows) == 1 and _follows_gap(rows, number))
    title_width = max(place for above in title_rows for place, cell in enumerate(above, 1) if cell)
    return _follows_gap(rows, number) and any(row[title_width:])


def _follows_gap(rows: Sequence[list[str]], number: int) -> bool:
    """Return whether a row has a blank row above it but none below, unlike in a double-spaced file."""
    return not any(rows[number - 1]) and any(map(any, rows[number + 1 : number + 2]))


def _fits_rows_below(rows: Sequence[list[str]], number: int) -> bool:
    """Return whether most of the non-blank rows below a row have as many cells as that row."""
    widths = [len(row) for row in rows[number + 1 :] if any(row)]
    return 2 * widths.count(len(rows[number])) > len(widths)


def _by_shape(rows_by_delimiter: Mapping[str, list[list[str]]]) -> tuple[str, int]:
    """Guess the delimiter and the header's row number of a table without any known column name.

    The header is the first row with several cells, if the rows around it agree, or else the first non-blank
    row.
    """
    # Find the first line with content. Excel's line "sep=;" does not count.
    preferred = next(iter(rows_by_delimiter))
    lines = ((index, "".join(row).strip()) for index, row in enumerate(rows_by_delimiter[preferred]))
    first_index, first_line = next(
        ((index, line) for index, line in lines if line and not line.startswith("sep=")), (0, "")
    )
    if first_line.casefold() in _LONE_NAMES:
        return preferred, first_index

    # Rank each delimiter's first possible header. The lowest rank wins.
    ranks = {}
    for delimiter, rows in rows_by_delimiter.items():
        index = next((index for index, row in enumerate(rows) if _may_be_header(row)), None)
        if index is None:
            continue
        rows_below = [row for row in rows[index + 1 :] if any(row)]
        num_fitting = sum(len(row) == len(rows[index]) for row in rows_below)
        is_table = 2 * num_fitting > len(rows_below)
        # In a single column of sentences, some contain a delimiter too. The rows above such a sentence are
        # not a title. So the first line must have the header's width, or the table must outweigh the title.
        has_same_width = len(rows[min(first_index, index)]) == len(rows[index])
        if has_same_width or (is_table and num_fitting >= sum(map(any, rows[first_index:index]))):
            ranks[delimiter, index] = (not (has_same_width and is_table), index)
    return min(ranks, key=ranks.__getitem__, default=(preferred, first_index))


def _may_be_header(row: Sequence[str]) -> bool:
    """Return whether a row has several names, or one name after the unnamed index of a data frame."""
    return is_wide(row) or [bool(cell) for cell in row] == [False, True]


def _by_known_names(
    rows_by_delimiter: Mapping[str, list[list[str]]], names: Sequence[str]
) -> list[tuple[str, int]]:
    """Return the delimiter and number of each row with known names, the best first.

    A row with more known names comes first, and then the topmost row.
    """
    known = {name.casefold() for name in names}
    found = []
    for delimiter, rows in rows_by_delimiter.items():
        for index, row in enumerate(rows):
            width = sum(map(bool, row))
            if num_known := len(known & {cell.strip().casefold() for cell in row}):
                found.append(((-num_known, index), (delimiter, index)))
            if num_known and width > 1:
                break
    return [place for _, place in sorted(found, key=lambda ranked: ranked[0])]


def _header_rows(rows: Sequence[list[str]], config: ReaderConfig) -> Iterator[int]:
    """Yield the numbers of the rows that name the text column, up to the first row with several cells."""
    keys = {config.text_key, config.text_key.partition(".")[0]}
    for index, row in enumerate(rows):
        if keys & {*match_names(number_names(row), config)}:
            yield index
        if is_wide(row):
            return


def match_names(row: Sequence[str], config: ReaderConfig) -> list[str]:
    """Return a header's stripped names, with the text, id and URL columns spelled as in the config.

    The configured keys match regardless of case, unless that is ambiguous.
    """
    names = [cell.strip() for cell in row]
    for key in (config.text_key, config.id_key, config.url_key):
        matching_columns = [index for index, name in enumerate(names) if name.casefold() == key.casefold()]
        if len(matching_columns) == 1:
            names[matching_columns[0]] = key
    return names


def parse_head(head: Sequence[str], delimiter: str) -> list[list[str]]:
    """Parse the first lines of a file into rows, up to the first row that cannot be read."""
    rows = []
    with contextlib.suppress(csv.Error):
        for row in csv.reader(head, delimiter=delimiter):
            rows.append(row)  # noqa: PERF402 - what came before an error counts
    return rows
