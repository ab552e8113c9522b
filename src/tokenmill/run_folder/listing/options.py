"""Parses the options at the end of an input path, such as ``corpus/*.jsonl#share=0.1#seed=7``.

Each option has the form ``#NAME=VALUE``. The separator is ``#`` because inside a word it means nothing to
YAML or a POSIX shell, and it is never sent to a server as part of a URL.
"""

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal
from urllib.parse import quote, unquote

from tokenmill import storage
from tokenmill.config import values
from tokenmill.errors import ConfigError

ALL_SPLITS = "all"
SKIP_HELDOUT = "#heldout=skip"
_OPTIONS = re.compile(r"(?:#[a-z_]+=[^#/]*)+$")
_NUMBERS = {"first": int, "share": float, "seed": int, "folders": int}
_COLUMN_LISTS = ("text", "columns", "partitions")
TEXT_UNITS: Mapping[str, Literal["line", "paragraph", "file"]] = {
    "line": "line",
    "paragraph": "paragraph",
    "document": "file",
}
"""The reader's ``text_unit`` for each value of ``#sample_by``, which has the names of ``datasets``."""
_IMPLEMENTATIONS = ("auto", "tokenmill", "transformers")


@dataclass(frozen=True, kw_only=True)
class InputOptions:
    """The options of an input path, which select among its files and describe their columns."""

    config: str = ""
    """The configuration (subset) of a data set."""
    implementation: str = ""
    """For a model: whether to run it with tokenmill or transformers, as when importing it."""
    split: str = ""
    """The split of a data set, or several joined by ``+``.

    ``all`` means every split, or every file of a folder.
    """
    share: float = 1.0
    """Fraction of the files to take at random. At least one file is taken.

    With the same seed, a larger share includes the files of every smaller one.
    """
    seed: int = 0
    """Seed for the random choice of ``share``."""
    first: int = 0
    """Number of files to take in order of their names, after applying ``share``. 0 means all."""
    unit: str = ""
    """With ``repository``, a git checkout or source tree counts as one file. Set by the code reader."""
    validation: str = ""
    """With ``auto``, a data set's validation split is listed too, if any. Set by fine-tuning recipes."""
    heldout: str = ""
    """With ``skip``, a folder is listed without its test and validation splits.

    Recipes for training data set this.
    """
    text: str = ""
    """The column that holds the text, or several joined by ``+``. It overrides the reader's setting."""
    columns: str = ""
    """The names of all columns of a CSV file or a workbook without a header, joined by ``+``."""
    field: str = ""
    """The key or dotted path under which a JSON file holds its rows."""
    sample_by: str = ""
    """The unit of a text file that becomes a row: ``line``, ``paragraph`` or ``document``."""
    partitions: str = ""
    """The partition columns, joined by ``+``.

    This is needed only if they include folders at or above the input's own folder.
    """
    folders: int = 0
    """Minimum number of folders in a file's logical name, and so in generated document ids.

    ``--earlier`` sets this.
    """


def split_names(value: str) -> tuple[str, ...]:
    """Return the column names in the value of an option.

    >>> split_names("title+price%2Fkg"), split_names("")
    (('title', 'price/kg'), ())
    """
    return tuple(map(unquote, value.split("+"))) if value else ()


def join_names(names: Iterable[str]) -> str:
    """Escape column names and join them with ``+``, for use as the value of an option."""
    return "+".join(quote(name, safe="") for name in names)


def split_options(text: str) -> tuple[str, InputOptions]:
    """Split an input path into its location and its options.

    A local path that exists as written is taken to have no options.

    Raises:
        ConfigError: an option is unknown, is given twice, or has a wrong value.
    """
    match = _OPTIONS.search(text)
    if match is None or (storage.is_local(text) and os.path.exists(storage.absolute(text))):
        return text, InputOptions()
    parsed: dict[str, Any] = {}
    known = [item.name for item in fields(InputOptions)]
    for pair in match[0].removeprefix("#").split("#"):
        name, _, value = pair.partition("=")
        if name not in known:
            raise values.unknown("option of an input", name, known, text)
        if name in parsed:
            raise ConfigError(f"the option {name} is given twice", where=text, fix="remove one of them")
        parsed[name] = _parse_value(name, value, text)
    if "seed" in parsed and "share" not in parsed:
        raise ConfigError("#seed is given without #share", where=text, fix="add #share=0.1, or remove #seed")
    return text[: match.start()], InputOptions(**parsed)


def _parse_value(name: str, text: str, where: str) -> object:
    """Validate the text of the option ``name``, and convert it to the option's type."""
    if name == "implementation" and text not in _IMPLEMENTATIONS:
        raise values.unknown("implementation", text, _IMPLEMENTATIONS, where)
    if name == "validation" and text != "auto":
        raise values.unknown("value of validation", text, ("auto",), where)
    if name == "heldout" and text != "skip":
        raise values.unknown("value of heldout", text, ("skip",), where)
    if name == "unit" and text != "repository":
        raise values.unknown("unit", text, ("repository",), where)
    if name == "sample_by" and text not in TEXT_UNITS:
        raise values.unknown("value of sample_by", text, TEXT_UNITS, where)
    if name in _COLUMN_LISTS:
        _check_column_names(name, text, where)
    if not _is_valid_value(name, text):
        expected = {"share": "above 0 and at most 1", "seed": "a whole number"}
        expected |= dict.fromkeys(("first", "folders"), "1 or more")
        raise ConfigError(
            f"invalid value for the option {name}",
            where=where,
            expected=f"{expected.get(name, 'a name')}; every option begins with #",
            got=repr(text),
        )
    return _NUMBERS[name](text) if name in _NUMBERS else text


def _is_valid_value(name: str, text: str) -> bool:
    """Return whether an option's text is not empty and, for a numeric option, is a number in its range."""
    try:
        if name in ("first", "folders"):
            return int(text) >= 1
        if name == "share":
            return 0 < float(text) <= 1
        if name == "seed":
            int(text)  # any integer is allowed
    except ValueError:
        return False
    return text != ""


def _check_column_names(option: str, text: str, where: str) -> None:
    names = split_names(text)
    if not names or "" in names or len(set(names)) < len(names):
        raise ConfigError(
            f"invalid value for the option {option}",
            where=where,
            expected="distinct column names, joined by +",
            got=repr(text),
            fix=f"write #{option}=title+body; in a name, write %2B for +, %2F for / and %23 for #",
        )


def list_named_urls(texts: Iterable[str]) -> frozenset[str]:
    """Return an input's paths without their options, in the form of the URLs of listed files."""
    return frozenset(storage.absolute(split_options(text)[0]) for text in texts)
