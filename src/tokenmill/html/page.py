"""Parts of self-contained HTML pages: one file, no scripts, no external resources.

Titles and texts come from web pages and from users: everything passes ``escape``.
"""

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Any

from tokenmill.html import svg, units
from tokenmill.html.stylesheet import STYLE

__all__ = ["details", "figure_grid", "meter", "page_section", "table", "whole_page"]

_MAX_ROWS = 60
_MAX_CHARACTERS = 2000
_NUM_OPEN_TEXTS = 4


def whole_page(title: str, body: Iterable[str]) -> str:
    """Complete page from a plain-text title and HTML parts."""
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{escape(title)}</title><style>{STYLE}</style></head>"
        f"<body><main>{''.join(body)}</main></body></html>\n"
    )


def page_section(title: str, content: str) -> str:
    """A section; nothing without content."""
    return f"<section><h2>{escape(title)}</h2>{content}</section>" if content else ""


def meter(value: float, maximum: float, colour: str, text: str) -> str:
    """Horizontal bar with a caption; ``colour`` is a CSS class."""
    share = 100 * value / maximum if maximum else 0
    bar = f'<div class="meter"><i class="{colour}" style="width:{share:.2f}%"></i></div>'
    return f"{bar}<span>{escape(text)}</span>"


def figure_grid(figures: Sequence[Mapping[str, Any]]) -> str:
    """Figures of ``telemetry.Report`` side by side; those without rows or items are left out."""
    content = "".join(_figure(figure) for figure in figures if figure.get("rows", figure.get("items", True)))
    return f'<div class="figures">{content}</div>' if content else ""


def details(title: str, content: str) -> str:
    """Collapsed HTML under a title; nothing without content."""
    return f"<details><summary>{escape(title)}</summary>{content}</details>" if content else ""


def table(columns: Sequence[str], rows: Iterable[Sequence[Any]], left_out: int = 0) -> str:
    """HTML table; numbers are right-aligned, and rows beyond a limit are only counted."""
    all_rows = [list(row) for row in rows]
    right = [
        all(_is_number(row[index]) for row in all_rows if index < len(row)) for index in range(len(columns))
    ]
    head = "".join(_cell("th", column, end) for column, end in zip(columns, right, strict=True))
    lines = (
        "".join(_cell("td", value, end) for value, end in zip(row, right, strict=False))
        for row in all_rows[:_MAX_ROWS]
    )
    body = "".join(f"<tr>{line}</tr>" for line in lines)
    left_out += max(0, len(all_rows) - _MAX_ROWS)
    more = f'<p class="quiet">and {left_out:,} more rows</p>' if left_out else ""
    return (
        f'<div class="scroll"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>{more}'
    )


def _is_number(value: Any) -> bool:
    return value is None or (isinstance(value, int | float) and not isinstance(value, bool))


def _cell(tag: str, value: Any, right: bool) -> str:
    if value is None:
        text = "–"
    elif isinstance(value, float):
        text = f"{value:.6g}"
    else:
        text = f"{value:,}" if _is_number(value) else str(value)
    return f"<{tag}{' class=number' if right else ''}>{escape(text)}</{tag}>"


def _figure(figure: Mapping[str, Any]) -> str:
    """A figure of ``telemetry.Report``; a placeholder for an unknown kind."""
    kind = figure["kind"]
    if kind == "series":
        content = svg.line_plot(figure["x_label"], figure["y_label"], figure["lines"], figure.get("dots"))
    elif kind == "table":
        content = table(figure["columns"], figure["rows"])
    elif kind == "bars":
        rows = figure["rows"]
        if figure.get("by_value"):
            rows = sorted(rows, key=lambda row: (-row[1], str(row[0])))
        content = _bars(rows, figure["unit"])
    elif kind == "texts":
        content = _samples(figure["items"])
    else:
        content = f'<p class="quiet">a figure of unknown kind {escape(str(kind))}</p>'
    wide = " wide" if kind == "texts" or (kind == "table" and _is_wide(figure)) else ""
    title = f"<figcaption>{escape(figure['title'])}</figcaption>"
    return f'<figure class="{escape(str(kind))}{wide}">{title}{content}</figure>'


def _is_wide(figure: Mapping[str, Any]) -> bool:
    """True for a table of many columns or of texts."""
    return len(figure["columns"]) > 4 or any("\n" in str(value) for row in figure["rows"] for value in row)


def _bars(rows: Sequence[Sequence[Any]], unit: str) -> str:
    largest = max((value for _, value in rows), default=0)
    lines = "".join(
        f"<tr><th>{escape(str(label))}</th>"
        f"<td>{meter(max(0, value), largest, 'c0', f'{_short(value)} {unit}')}</td></tr>"
        for label, value in rows[:_MAX_ROWS]
    )
    return f'<table class="bars"><tbody>{lines}</tbody></table>'


def _short(value: float) -> str:
    return f"{value:,}" if isinstance(value, int) and abs(value) < 1e6 else units.si(value)


def _samples(items: Sequence[Mapping[str, str]]) -> str:
    """Text samples; all but the first few are collapsed."""
    shown = [_sample(item) for item in items[:_MAX_ROWS]]
    rest = shown[_NUM_OPEN_TEXTS:]
    more = details(f"{len(rest)} more", f'<div class="samples">{"".join(rest)}</div>') if rest else ""
    return f'<div class="samples">{"".join(shown[:_NUM_OPEN_TEXTS])}</div>{more}'


def _sample(item: Mapping[str, str]) -> str:
    text = item["text"]
    shown = text if len(text) <= _MAX_CHARACTERS else f"{text[:_MAX_CHARACTERS]} …"
    note = f'<p class="quiet">{escape(item["note"])}</p>' if item.get("note") else ""
    return (
        f"<article><h4>{escape(item['title'])}</h4>{note}<blockquote>{escape(shown)}</blockquote></article>"
    )
