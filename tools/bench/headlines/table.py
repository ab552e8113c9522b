"""Result rows as Markdown, and their places in the README and the manual."""

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tools.lib.program import Row

PAGES = {"README.md": ("headlines",), "docs/reference/performance.md": ("headlines", "dump")}
"""Page -> its generated blocks."""
LEVEL_RATIO = 1.1
LEVEL_F1 = 0.01
"""Retraining the folds moves a score by almost so much."""


def judge_speed(own_seconds: float, peer_seconds: float) -> str:
    """Return our speed relative to the peer's, in words."""
    if peer_seconds / own_seconds >= LEVEL_RATIO:
        return f"{peer_seconds / own_seconds:.1f} times as fast"
    if own_seconds / peer_seconds >= LEVEL_RATIO:
        return f"**slower**: {own_seconds / peer_seconds:.1f} times the time"
    return "about as fast"


def format_rate(seconds_per_unit: float) -> str:
    """Return the units of work per second, to three digits."""
    return f"{float(f'{1 / seconds_per_unit:.3g}'):g}"


def format_speed(row: Row) -> list[str]:
    """Return the cells of a timed row: the peer, the steady rates, the whole commands and the verdict."""
    own_rate, peer_rate = map(format_rate, row["steady_seconds"])
    own_gb, peer_gb = (f"{megabytes / 1000:.1f} GB" for megabytes in row["peak_mb"])
    return [
        row["peer_name"],
        f"{own_rate} ({peer_rate}) {row['steady_unit']}/s",
        f"{row['value']:.0f} s, {own_gb} ({row['peer']:.0f} s, {peer_gb})",
        judge_speed(*row["steady_seconds"]),
    ]


def format_quality(row: Row) -> list[str]:
    """Return the cells of a row without times: our result, the peer's result and the verdict."""
    own, peer = row["value"], row.get("peer")
    if peer is None:
        return [f"{own} {row['unit']}", "", row["verdict"]]
    verdict = "better" if own > peer else "**worse**"
    if abs(own - peer) < LEVEL_F1:
        verdict = "level"
    return [f"{own:.3f}", f"{row['peer_name']}, {row['mode']}: {peer:.3f}", verdict]


def format_cost(row: Row) -> list[str]:
    """Return the cells of a dump: the planned core-hours to two digits, and the check of that figure."""
    return [format_core_hours(row["value"]), f"{row['ratio']:.1f}"]


def format_core_hours(hours: float) -> str:
    """Return core-hours to two digits."""
    return f"{float(f'{hours:.2g}'):,.0f}"


def format_table(head: Sequence[str], rows: Sequence[Row], format_cells: Callable[[Row], list[str]]) -> str:
    """Return a Markdown table with a line for each row, or nothing if there are no rows."""
    if not rows:
        return ""
    lines = [f"| {' | '.join(head)} |", "|" + "---|" * len(head)]
    for row in rows:
        cells = [row["work"], *format_cells(row)]
        if not row["ok"]:
            cells[-1] = "NOT OK: see the JSON line"
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def format_blocks(rows: Sequence[Row], caption: str) -> dict[str, str]:
    """Return the generated blocks by name. A block is empty if none of its parts was measured."""
    speeds = [row for row in rows if row["unit"] == "CPU seconds"]
    costs = [row for row in rows if row["unit"] == "core-hours"]
    others = [row for row in rows if row not in speeds and row not in costs]
    speed_head = ("work", "peer", "steady rate", "whole command", "at the steady rate")
    headlines = [
        format_table(speed_head, speeds, format_speed),
        format_table(("work", "tokenmill", "peer", "result"), others, format_quality),
        caption,
    ]
    cost_head = ("recipe", "core-hours for 90 TB", "measured, as a share of that")
    return {
        "headlines": "\n\n".join(filter(None, headlines)),
        "dump": format_table(cost_head, costs, format_cost),
    }


def find_block(text: str, name: str, page: str) -> slice:
    """Return the place between a block's markers; exits if the page lacks them."""
    markers = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    match = re.search("(.*?)".join(markers), text, re.DOTALL)
    if not match:
        sys.exit(f"error: {page} has no place for the table; add the lines {' and '.join(markers)}")
    return slice(*match.span(1))


def write_pages(root: Path, blocks: Mapping[str, str]) -> None:
    """Replace the blocks of all pages, or of none if a marker is missing."""
    texts = {}
    for page, names in PAGES.items():
        text = (root / page).read_text(encoding="utf-8")
        for name in names:
            place = find_block(text, name, page)
            text = f"{text[: place.start]}\n\n{blocks[name]}\n\n{text[place.stop :]}"
        texts[page] = text
    for page, text in texts.items():
        (root / page).write_text(text, encoding="utf-8")
