"""The columns of the UI's table of experiments for the options in which the models differ."""

import functools
import os
from collections.abc import Collection, Mapping, Sequence

from tokenmill.cli.dashboard.experiments.option_names import LEARNING_RATE
from tokenmill.cli.dashboard.views.model_rows import ModelRow
from tokenmill.cli.dashboard.views.sortable_table import TableColumn, read_number
from tokenmill.recipes.flags.standard import ALL_OPTIONS
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag

_OUTLINE_NAMES = ("method", "model", "data")
_FIRST_NAMES = (*_OUTLINE_NAMES, LEARNING_RATE)
_MAX_CHARACTERS = 60
_KEY_PREFIX = "option:"
"""A prefix that keeps an option's column apart from another column of that name, such as ``loss``."""


def list_option_columns(rows: Sequence[ModelRow]) -> list[TableColumn[ModelRow]]:
    """Return a column for the learning rate, and for each option that differs among the rows that have it."""
    values: dict[str, set[str]] = {}
    for row in rows:
        for name, value in row.options.items():
            values.setdefault(name, set()).add(value)
    names = [name for name in values if name == LEARNING_RATE or _differ(values[name])]
    return [_build_column(name, values[name]) for name in sorted(names, key=_rank_option)]


def describe_shared(rows: Sequence[ModelRow]) -> str:
    """Describe the method, base model, data and size, leaving out any in which the rows differ."""
    parts = []
    for name in (*_OUTLINE_NAMES, "parameters"):
        values = {row.options.get(name, "") for row in rows}
        if len(values) == 1 and "" not in values:
            parts.append(f"{name}: {_shorten_values(name, values).popitem()[1]}")
    return " · ".join(parts)


def _differ(values: Collection[str]) -> bool:
    """Return whether the values differ. Equal numbers, such as 1 and 1.0, count as the same."""
    return len(values) > 1 and len({_sort_value(value) for value in values}) > 1


def _rank_option(name: str) -> tuple[int, bool, str]:
    """Sort the most important options first, and then those that have a flag."""
    position = _FIRST_NAMES.index(name) if name in _FIRST_NAMES else len(_FIRST_NAMES)
    return position, name not in ALL_OPTIONS, name


def _sort_value(text: str) -> tuple[bool, float, str]:
    """Sort numbers by their size, and before any other text."""
    number = read_number(text)
    return (True, 0.0, text) if number is None else (False, number, "")


def _build_column(name: str, values: Collection[str]) -> TableColumn[ModelRow]:
    texts = _shorten_values(name, values)
    return TableColumn(
        key=_KEY_PREFIX + name,
        title=name,
        group="options",
        cell=functools.partial(_render_cell, name, texts),
        sort_value=lambda row: _sort_value(row.options[name]) if name in row.options else None,
        is_number=any(read_number(value) is not None for value in values),
        num_characters=min(_MAX_CHARACTERS, max(map(len, [name, *texts.values()]))),
    )


def _shorten_values(name: str, values: Collection[str]) -> dict[str, str]:
    """Return the text that is shown for each value of an option."""
    if name == "parameters":
        return {value: units.si(int(value)) for value in values}
    if name == LEARNING_RATE:
        return {value: _format_rate(value) for value in values}
    # Remove the common parent folder from paths.
    folders = [
        os.path.dirname(part) for value in values for part in value.split(", ") if part.startswith("/")
    ]
    shared = os.path.commonpath(folders).rstrip("/") + "/" if folders else ""
    if len(shared) <= 1:
        return {value: value for value in values}
    return {value: ", ".join(part.removeprefix(shared) for part in value.split(", ")) for value in values}


def _format_rate(text: str) -> str:
    """Return a learning rate as it is usually written.

    >>> _format_rate("0.0003"), _format_rate("2.5e-05"), _format_rate("auto")
    ('3e-4', '2.5e-5', 'auto')
    """
    rate = read_number(text)
    if not rate:
        return text
    mantissa, _, exponent = f"{rate:.3e}".partition("e")
    return f"{float(mantissa):g}e{int(exponent)}"


def _render_cell(name: str, texts: Mapping[str, str], row: ModelRow) -> Html:
    if name not in row.options:
        return join()
    value = row.options[name]
    text = texts[value] or '""'
    if len(text) > _MAX_CHARACTERS:
        return tag("details.text", tag("summary", f"{text[:_MAX_CHARACTERS]} …"), text)
    return join(text) if text == value else tag("span", text, title=value)
