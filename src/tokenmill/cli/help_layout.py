"""Lay out the options in a command's help, so that the cluster's many options do not hide its own."""

import textwrap
from collections.abc import Collection, Sequence
from typing import Any

from tokenmill.cli.parsing.words import is_argument

_MAIN_CLUSTER_OPTIONS = ("--partition", "--site", "--executor", "--gpus", "--time", "--mem", "--detach")
"""The options for resources and the cluster that keep their description."""
_CLUSTER_TITLE = "Resources and cluster"


def write_folded_options(
    ctx: Any, formatter: Any, parameters: Sequence[Any], folded_names: Collection[str]
) -> None:
    """Write a command's arguments and options, with the cluster's options in a section of their own.

    The parameters in ``folded_names`` are only named, unless they are among the main options of a cluster.
    """
    sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": [], _CLUSTER_TITLE: []}
    folded_flags = []
    for parameter in parameters:
        row = parameter.get_help_record(ctx)
        if row is None:  # a hidden option
            continue
        flag = max(parameter.opts, key=len)
        if is_argument(parameter):
            sections["Arguments"].append(row)
        elif flag in _MAIN_CLUSTER_OPTIONS:
            sections[_CLUSTER_TITLE].append(row)
        elif parameter.name in folded_names:
            folded_flags.append(flag)
        else:
            sections["Options"].append(row)
    for title, rows in sections.items():
        with formatter.section(title):
            formatter.write_dl(rows)
    with formatter.indentation():
        write_names(formatter, "also: ", folded_flags)
        formatter.write_text("`tokenmill run --help` describes the options that are only named here.")


def write_names(formatter: Any, label: str, names: Sequence[str]) -> None:
    """Write a list of names after a label. Unlike the formatter's own wrapping, this splits no name."""
    start = " " * formatter.current_indent + label
    text = textwrap.fill(
        ", ".join(names),
        formatter.width,
        initial_indent=start,
        subsequent_indent=" " * len(start),
        break_long_words=False,
        break_on_hyphens=False,
    )
    formatter.write(f"{text}\n")
