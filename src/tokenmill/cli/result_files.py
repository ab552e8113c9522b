"""Write evaluation scores and training metrics as JSON, JSON lines or CSV, for other programs."""

import csv
import io
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.data.formats.formulas import escape_formula
from tokenmill.errors import ConfigError, InputError

_Rows = Sequence[Mapping[str, Any]]
_EXTENSIONS = ("json", "jsonl", "csv")
_MAX_START_BYTES = 4096
"""The number of bytes that are read from an existing file to find its first columns."""


def format_rows(rows: _Rows, ending: str) -> str:
    """Format rows as "json", "jsonl" or "csv", according to ``ending``. A row may lack some columns."""
    if ending == "json":
        return json.dumps(rows, indent=1, ensure_ascii=False) + "\n"
    if ending == "jsonl":
        return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    text = io.StringIO()
    columns = list(dict.fromkeys(key for row in rows for key in row))
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(map(_format_csv_cell, columns))
    writer.writerows([_format_csv_cell(row.get(name)) for name in columns] for row in rows)
    return text.getvalue()


def _format_csv_cell(value: Any) -> Any:
    if isinstance(value, str):
        return escape_formula(value)  # a name from a user's file must not run as a spreadsheet formula
    return json.dumps(value, ensure_ascii=False) if isinstance(value, list | dict) else value


def check_result_file(path: str, option: str, first_columns: Sequence[str]) -> None:
    """Check that results can be written to ``path`` without overwriting other data.

    The extension must be known. An existing file must be empty, or begin with ``first_columns`` as earlier
    results do.
    """
    extension = _find_extension(path)
    if extension not in _EXTENSIONS:
        raise ConfigError(
            "results cannot be written in this format",
            where=option,
            expected="a name that ends in .json, .jsonl or .csv",
            got=path,
            fix=f"{option} results.json",
        )
    url = storage.absolute(path)
    is_nonempty_folder = bool(storage.list_names(url))
    if is_nonempty_folder or _holds_other_data(url, extension, first_columns):
        raise InputError(
            "the output file already exists, and holds data that would be lost",
            where=path,
            fix="choose a new file name",
        )


def _holds_other_data(url: str, extension: str, first_columns: Sequence[str]) -> bool:
    """Return whether a non-empty file exists at the URL and does not begin with ``first_columns``."""
    if not storage.exists(url):
        return False
    with storage.open_input(url) as file:
        start = file.read(_MAX_START_BYTES).decode(errors="replace")
    # The column names are the cells of the CSV header, or the keys of the JSON objects.
    columns = re.split("[,\n]", start) if extension == "csv" else re.findall(r'"([^"]*)": ', start)
    return bool(start) and columns[: len(first_columns)] != list(first_columns)


def write_result_file(path: str, rows: _Rows) -> None:
    """Write rows as JSON, JSON lines or CSV, according to the file's extension."""
    storage.write_atomic(storage.absolute(path), format_rows(rows, _find_extension(path)).encode())


def _find_extension(path: str) -> str:
    return path.rpartition(".")[2].lower()
