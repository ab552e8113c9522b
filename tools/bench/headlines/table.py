"""Result rows as Markdown, and their places in the README and the manual."""

import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tools.lib.program import Row

PAGES = {"README.md": ("headlines",), "docs/reference/performance.md": ("headlines", "dump")}
"""Page -> its generated blocks."""
DUMP_BYTES = 90e12
LEVEL_RATIO = 1.1
LEVEL_F1 = 0.01
"""Retraining the folds moves a score by almost so much."""


def format_results(row: Row) -> list[str]:
    """Return the cells with our result, the peer's result and the verdict."""
    own, peer = row["value"], row.get("peer")
    if peer is None:
        return [f"{own} {row['unit']}", "", row["verdict"]]
    if row["unit"] == "F1":
        verdict = "better" if own > peer else "**worse**"
        if abs(own - peer) < LEVEL_F1:
            verdict = "level"
        return [f"{own:.3f}", f"{row['peer_name']}, {row['mode']}: {peer:.3f}", verdict]
    if peer / own >= LEVEL_RATIO:
        verdict = f"{peer / own:.1f} times as fast"
    elif own / peer >= LEVEL_RATIO:
        verdict = f"**slower**: {own / peer:.1f} times the time"
    else:
        verdict = "about as fast"
    cells = [f"{own:.1f} s", f"{row['peer_name']}: {peer:.1f} s"]
    if "peak_mb" in row:
        cells = [f"{cell}, {peak / 1000:.1f} GB" for cell, peak in zip(cells, row["peak_mb"], strict=True)]
    return [*cells, verdict]


def format_headlines(rows: Sequence[Row], caption: str) -> str:
    """Return the table with its caption."""
    lines = ["| work | tokenmill | peer | result |", "|---|---|---|---|"]
    for row in rows:
        own, peer, verdict = format_results(row)
        if not row["ok"]:
            verdict = "NOT OK: see `checked` in the JSON line"
        lines.append(f"| {row['work']} | {own} | {peer} | {verdict} |")
    return "\n".join([*lines, "", caption])


def format_dump(rows: Sequence[Row]) -> str:
    """Return the table of a dump's core-hours, to two digits; empty if no crawl was measured."""
    lines = []
    for row in rows:
        if "crawl_bytes" in row:
            hours = row["value"] / row["crawl_bytes"] * DUMP_BYTES / 3600
            lines.append(f"| `{row['recipe']}` | {float(f'{hours:.2g}'):,.0f} |")
    if not lines:
        return ""
    return "\n".join([f"| recipe | core-hours for {DUMP_BYTES / 1e12:.0f} TB |", "|---|---|", *lines])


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
