"""The manual's table of what each family supports, as tools/compare/lifecycle reads and writes it."""

import re
from collections.abc import Mapping, Sequence

from lib.program import ROOT

PAGE = ROOT / "docs/model-families.md"
Table = dict[str, dict[str, str]]
"""Case -> step -> ``yes`` or ``no``."""
_FIRST = "`model_type`"
_TABLE = re.compile(rf"^\| {_FIRST} \|.*\n(?:\|.*\n)+", re.MULTILINE)


def _find_table(page: str) -> re.Match[str]:
    if (found := _TABLE.search(page)) is None:
        raise LookupError(f"{PAGE} has no table whose first column is {_FIRST}")
    return found


def read_table(page: str) -> Table:
    """Return the table of the page's text."""
    lines = _find_table(page)[0].splitlines()
    head, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {
        name.replace("`", "").replace(" with ", "-"): dict(zip(head[1:], cells, strict=True))
        for name, *cells in rows
    }


def replace_table(page: str, table: Mapping[str, Mapping[str, str]], steps: Sequence[str]) -> str:
    """Return the page's text with another table."""
    lines = [f"| {' | '.join([_FIRST, *steps])} |", "|---" * (1 + len(steps)) + "|"]
    for name, cells in sorted(table.items()):
        model_type, _, variant = name.partition("-")
        label = f"`{model_type}` with {variant}" if variant else f"`{model_type}`"
        lines.append(f"| {' | '.join([label, *(cells[step] for step in steps)])} |")
    found = _find_table(page)
    return page[: found.start()] + "\n".join(lines) + "\n" + page[found.end() :]
