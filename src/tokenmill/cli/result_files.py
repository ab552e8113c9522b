"""Scores and metrics as JSON or CSV, for other programs."""

import csv
import io
import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError

__all__: list[str] = []

_Rows = Sequence[Mapping[str, Any]]
_ENDINGS = ("json", "jsonl", "csv")


def format_rows(rows: _Rows, ending: str) -> str:
    """Return the text of a file with this ending; a row need not have every column."""
    if ending == "json":
        return json.dumps(rows, indent=1, ensure_ascii=False) + "\n"
    if ending == "jsonl":
        return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    text = io.StringIO()
    columns = list(dict.fromkeys(key for row in rows for key in row))
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def check_result_file(path: str, option: str, first_column: str) -> None:
    """Refuse an unknown format, and any existing file but one that begins as this command's results do."""
    ending = _find_ending(path)
    if ending not in _ENDINGS:
        raise ConfigError(
            "results cannot be written in this format",
            where=option,
            expected="a name that ends in .json, .jsonl or .csv",
            got=path,
            fix=f"{option} results.json",
        )
    url = storage.absolute(path)
    is_taken = bool(storage.list_names(url))
    if not is_taken and storage.exists(url):
        before, column, _ = format_rows([{first_column: ""}], ending).partition(first_column)
        start = (before + column).encode()
        with storage.open_input(url) as file:
            is_taken = file.read(len(start)) != start
    if is_taken:
        raise InputError("the output exists, and holds other data", where=path, fix="name a new file")


def write_result_file(path: str, rows: _Rows) -> None:
    """Write rows in the format of the file's ending."""
    storage.write_atomic(storage.absolute(path), format_rows(rows, _find_ending(path)).encode())


def _find_ending(path: str) -> str:
    return path.rpartition(".")[2].lower()
