"""Column information that an input adds to its files, and that the files themselves do not contain.

It comes from the input's options, or from Hive partition folders, which are read as pyarrow reads them:

    reviews#text=title+body#columns=stars+title+body     the text columns, and the names of all columns
    reviews/lang=de/month=2024-01/part-0.csv             two partition columns

``locations`` calls ``find_columns`` when it lists an input. A job's plan stores the result with each file as
JSON text (the *stored form*), so every job that reads the file sees the same columns. Readers decode it with
``load_columns``.
"""

import functools
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import NamedTuple
from urllib.parse import unquote

from tokenmill.errors import InputError
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type
from tokenmill.run_folder.listing.options import InputOptions, join_names, split_names, split_options
from tokenmill.storage import FileInfo, paths

_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
_INTEGER = re.compile(
    r"-?(0[0-9]?|[1-9][0-9]{0,9})"
)  # a month such as 01 is a number, a code such as 007 is not
_INT32 = range(-(1 << 31), 1 << 31)
_MAX_CACHED = 256
_FILE_OPTIONS = ("text", "columns", "field", "sample_by")
"""The options of an input that say how each of its files is read."""
_get_file_options = attrgetter(*_FILE_OPTIONS)
PartitionTexts = Mapping[str, str | None]
"""Each partition column's value as it is written in the folder name, or None for a null."""


class Partition(NamedTuple):
    """A partition column, which has the same value in all rows of a file.

    Its type is ``int32`` or ``string``.
    """

    name: str
    type: str
    value: str | int | None


class FileColumns(NamedTuple):
    """The column information that an input adds to one of its files."""

    text: tuple[str, ...] = ()
    """The columns that hold the text. If empty, the job's reader decides."""
    names: tuple[str, ...] = ()
    """The names of all columns of a table without a header."""
    partitions: tuple[Partition, ...] = ()
    field: str = ""
    """The key or dotted path under which a JSON file holds its rows."""
    sample_by: str = ""
    """The unit of a text file that becomes a row. If empty, the job's reader decides."""


@functools.lru_cache(maxsize=_MAX_CACHED)
def load_columns(stored: str) -> FileColumns:
    """Decode a file's columns from the JSON text that a plan stores. An empty text means none."""
    fields = json.loads(stored or "{}")
    return FileColumns(
        text=tuple(fields.get("text", ())),
        names=tuple(fields.get("names", ())),
        partitions=tuple(Partition(*row) for row in fields.get("partitions", ())),
        field=fields.get("field", ""),
        sample_by=fields.get("sample_by", ""),
    )


def without_text(stored: str) -> str:
    """Remove the choice of text columns from a file's column information, which is JSON text.

    This is for a job that reads whole rows and picks the text columns itself.
    """
    fields = json.loads(stored or "{}")
    fields.pop("text", None)
    return json.dumps(fields) if fields else ""


def find_columns(listed: Mapping[str, Sequence[FileInfo]], where: str) -> dict[str, str]:
    """Return the columns of each file of an input as JSON text, by the file's URL.

    ``listed`` maps each path of the input to its files.

    Raises:
        InputError: two paths give different columns to one file, or ``#partitions`` names a column that has
            no folder.
    """
    options_by_url: dict[str, InputOptions] = {}
    partitions_by_url: dict[str, PartitionTexts] = {}
    for input_path, files in listed.items():
        options = split_options(input_path)[1]
        for file in files:
            first_options = options_by_url.setdefault(file.url, options)
            _check_same_columns(first_options, options, file.url, where)
        partitions_by_url |= _find_partitions(input_path, files)
    # A partition column has one type in the whole input, so all files are needed to decide it.
    string_columns = _find_string_partitions(partitions_by_url.values())
    return {
        url: _dump_columns(options, _build_partitions(partitions_by_url.get(url, {}), string_columns))
        for url, options in options_by_url.items()
    }


def name_single_files(text: str, files: Sequence[FileInfo]) -> dict[str, str]:
    """Return a separate input path for each of the ``files`` of the input path ``text``, by URL.

    Each new path selects only its file, and has the options that give the file the same columns as before.
    """
    options = split_options(text)[1]
    partitions_by_url = _find_partitions(text, files)
    path_by_url = {}
    for file in files:
        # The new path may name only partition columns for which this file has a folder.
        own_partitions = _parse_partitions(paths.plain_url(file.url))
        names = join_names(name for name in partitions_by_url.get(file.url, ()) if name in own_partitions)
        new_options = {name: getattr(options, name) for name in _FILE_OPTIONS} | {"partitions": names}
        suffix = "".join(f"#{key}={value}" for key, value in new_options.items() if value)
        path_by_url[file.url] = file.url + suffix
    return path_by_url


def _dump_columns(options: InputOptions, partitions: Sequence[Partition]) -> str:
    """Encode a file's columns as JSON text, or as "" if the input adds no column information."""
    if not (partitions or any(_get_file_options(options))):
        return ""
    columns = FileColumns(
        text=split_names(options.text),
        names=split_names(options.columns),
        partitions=tuple(partitions),
        field=unquote(options.field),
        sample_by=options.sample_by,
    )
    non_empty = {name: value for name, value in columns._asdict().items() if value}
    return json.dumps(non_empty, separators=(",", ":"))


def _check_same_columns(first: InputOptions, second: InputOptions, url: str, where: str) -> None:
    if _get_file_options(first) != _get_file_options(second):
        raise InputError(
            "the same file is listed twice, with different column options",
            where=where,
            got=url,
            fix="list the file once; #text=A+B reads two columns as one text",
        )


def _find_partitions(input_path: str, files: Sequence[FileInfo]) -> Mapping[str, PartitionTexts]:
    """Return the partition values of each table file of one input path, by URL.

    Every file gets all partition columns, with None where it has no folder for a column.

    Raises:
        InputError: ``#partitions`` names a column for which there is no folder.
    """
    location, options = split_options(input_path)
    requested_columns = split_names(options.partitions)
    if not requested_columns and not any("=" in file.url for file in files):
        return {}

    values_by_url = {}
    for file in files:
        file_type = find_type(file.url)
        if file_type.format in ROW_FORMATS and file_type.group != "description":
            values_by_url[file.url] = _parse_partitions(paths.plain_url(file.url))

    # As in pandas, only the folders below the input's own folder count, unless ``#partitions`` names others.
    # For a glob, the input's own folder is the one before the first wildcard.
    input_folder = re.sub(r"[^/]*[*?].*", "", paths.plain_url(location))
    ignored_columns = {} if requested_columns else _parse_partitions(f"{input_folder}/")
    all_columns = dict.fromkeys(chain.from_iterable(values_by_url.values()))
    available_columns = [name for name in all_columns if name not in ignored_columns]

    for name in requested_columns:
        if name not in available_columns:
            raise InputError(
                f"#partitions names the column {name}, but no table is in a folder {name}=VALUE",
                where=input_path,
                expected=", ".join(available_columns),
                fix="correct #partitions, or remove it",
            )
    columns = requested_columns or available_columns
    return {url: {name: values.get(name) for name in columns} for url, values in values_by_url.items()}


def _parse_partitions(path: str) -> PartitionTexts:
    """Return the partition values in the ``NAME=VALUE`` folders of a file's path.

    >>> _parse_partitions("2024/city=S%C3%A3o%20Paulo/day=__HIVE_DEFAULT_PARTITION__/size=9.csv")
    {'city': 'São Paulo', 'day': None}
    """
    values = {}
    for folder in path.split("/")[:-1]:
        name, equals, value = folder.partition("=")
        if name and equals:
            values[_decode(name)] = None if value == _NULL_PARTITION else _decode(value)
    return values


def _decode(text: str) -> str:
    """Undo the URL escapes of a folder's name. Bytes that are not UTF-8 become U+FFFD."""
    return unquote(text.encode(errors="surrogateescape").decode(errors="replace"))


def _find_string_partitions(files: Iterable[PartitionTexts]) -> set[str]:
    """Return the partition columns that have the type string.

    These are the columns with a value that is not a 32-bit integer, and those whose values are all null.
    """
    has_only_integers: dict[str, bool] = {}
    names: set[str] = set()
    for values in files:
        names.update(values)
        for name, value in values.items():
            if value is not None:
                is_integer = bool(_INTEGER.fullmatch(value)) and int(value) in _INT32
                has_only_integers[name] = is_integer and has_only_integers.get(name, True)
    return {name for name in names if not has_only_integers.get(name)}


def _build_partitions(values: PartitionTexts, string_columns: set[str]) -> list[Partition]:
    """Return the typed partition columns of one file."""
    partitions = []
    for name, value in values.items():
        if name in string_columns:
            partitions.append(Partition(name, "string", value))
        else:
            partitions.append(Partition(name, "int32", None if value is None else int(value)))
    return partitions
