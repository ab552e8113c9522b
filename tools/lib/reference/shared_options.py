"""Options that several tables of a page have in common, which the page gives once.

Rows count as shared only if all their cells are equal. A command or class with another default or another
meaning for an option therefore keeps its own row.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tools.lib.reference.markdown import format_table, join_blocks

Row = tuple[str, ...]
"""The cells of one option in Markdown. The first cell begins with the option's name."""


@dataclass(frozen=True)
class OptionGroup:
    """A section of shared options."""

    heading: str
    owner: str
    """The name of a table that has all these options."""
    examples: tuple[str, ...]
    """Each example brings all options that are in the same tables, so new options need no entry here."""


class OptionTables:
    """The tables of one page, by the name of their command or class."""

    def __init__(
        self, head: Sequence[str], tables: Mapping[str, Sequence[Row]], groups: Sequence[OptionGroup]
    ) -> None:
        self._head = head
        self._tables = tables
        self._shared = {group.heading: _find_rows(group, tables) for group in groups}

    def format_own(self, owner: str) -> str:
        """Return links to the shared options of a command or class, and the table of its other options."""
        rows = self._tables[owner]
        links = []
        for heading, shared in self._shared.items():
            names = [f"`{_read_name(row)}`" for row in shared if row in rows]
            link = f"[{heading}](#{heading.lower().replace(' ', '-')})"
            if len(names) == len(shared):
                links.append(link)
            elif names:
                links.append(f"{link} (only {', '.join(names)})")
            rows = [row for row in rows if row not in shared]
        sentence = f"Shared options: {'; '.join(links)}." if links else ""
        return join_blocks(sentence, format_table(self._head, rows))

    def format_shared(self) -> Iterator[str]:
        """Yield the section of each group."""
        for heading, rows in self._shared.items():
            yield join_blocks(f"## {heading}", format_table(self._head, rows))


def _find_rows(group: OptionGroup, tables: Mapping[str, Sequence[Row]]) -> list[Row]:
    owners = defaultdict(set)
    for owner, rows in tables.items():
        for row in rows:
            owners[row].add(owner)
    by_name = {_read_name(row): row for row in tables.get(group.owner, ())}
    missing = [name for name in group.examples if name not in by_name]
    if missing:
        raise ValueError(f"{group.owner} has no option {missing[0]}; correct the group {group.heading!r}")
    example_owners = [owners[by_name[name]] for name in group.examples]
    return [row for row in tables[group.owner] if owners[row] in example_owners]


def _read_name(row: Row) -> str:
    return re.split("[ ,]", row[0].removeprefix("<code>").strip("`"))[0]
