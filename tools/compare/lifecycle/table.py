"""The manual's table of what each family supports, as tools.compare.lifecycle reads and writes it."""

import re
from collections.abc import Mapping, Sequence

from tools.lib.program import ROOT

PAGE = ROOT / "docs/reference/models.md"
Table = dict[str, dict[str, str]]
"""Case -> step -> ``yes`` or ``no``."""
_FIRST = "`model_type`"
_COMMON = "These steps work for every family: "
_TABLE = re.compile(
    rf"^(?:{_COMMON}(?P<common>.*)\.\n\n)?(?P<rows>\| {_FIRST} \|.*\n(?:\|.*\n)+)", re.MULTILINE
)


def _find_table(page: str) -> re.Match[str]:
    if (found := _TABLE.search(page)) is None:
        raise LookupError(f"{PAGE} has no table whose first column is {_FIRST}")
    return found


def read_table(page: str) -> Table:
    """Return the table of the page's text, with the steps that the sentence before it names."""
    found = _find_table(page)
    common = dict.fromkeys(found["common"].split(", "), "yes") if found["common"] else {}
    lines = found["rows"].splitlines()
    head, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {
        name.replace("`", "").replace(" with ", "-"): common | dict(zip(head[1:], cells, strict=True))
        for name, *cells in rows
    }


def replace_table(page: str, table: Mapping[str, Mapping[str, str]], steps: Sequence[str]) -> str:
    """Return the page's text with another table; steps that always work get a sentence, not columns."""
    common = [step for step in steps if all(cells[step] == "yes" for cells in table.values())]
    columns = [step for step in steps if step not in common]
    lines = [f"{_COMMON}{', '.join(common)}.", ""] if common else []
    lines += [f"| {' | '.join([_FIRST, *columns])} |", "|---" * (1 + len(columns)) + "|"]
    for name, cells in sorted(table.items()):
        model_type, _, variant = name.partition("-")
        label = f"`{model_type}` with {variant}" if variant else f"`{model_type}`"
        lines.append(f"| {' | '.join([label, *(cells[step] for step in columns)])} |")
    found = _find_table(page)
    return page[: found.start()] + "\n".join(lines) + "\n" + page[found.end() :]
