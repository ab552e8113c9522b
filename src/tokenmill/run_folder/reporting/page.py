"""Building blocks of self-contained HTML pages: one file, no scripts, no external resources.

The reports of runs, data and evaluations are built from these tables, figures and cards. Titles and texts
come from web pages and from users, so everything that is not ``Html`` is escaped by ``markup``.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill.run_folder.reporting import svg, units
from tokenmill.run_folder.reporting.markup import Html, join, section, tag
from tokenmill.run_folder.reporting.stylesheet import STYLE

_COUNTED_UNITS = ("shards", "documents", "tokens", "files")
_MAX_ROWS = 60
_MAX_CHARACTERS = 2000
_NUM_OPEN_TEXTS = 4
"""Number of text samples that are shown before the collapsed remainder."""


def full_page(title: str, body: Iterable[Html]) -> Html:
    """Return a complete HTML page from a plain-text title and HTML parts."""
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", title),
        tag("style", Html(STYLE)),
    )
    return join(
        Html("<!doctype html>\n"), tag("html", head, tag("body", tag("main", *body)), lang="en"), "\n"
    )


def card(title: str, content: Html) -> Html:
    """Return a titled section, or an empty string if there is no content."""
    return section(title, content) if content else Html()


def meter(value: float, maximum: float, colour: str, text: str) -> Html:
    """Return a horizontal bar with a caption. ``colour`` is a CSS class."""
    share = 100 * value / maximum if maximum else 0
    bar = tag("div.meter", tag(f"i.{colour}", style=f"width:{share:.2f}%"))
    return join(bar, tag("span", text))


def figure_grid(figures: Sequence[Mapping[str, Any]]) -> Html:
    """Lay out the figures of a ``telemetry.Report`` side by side, leaving out empty figures."""
    # A figure with neither "rows" nor "items", such as a plot, never counts as empty.
    non_empty = [figure for figure in figures if figure.get("rows", figure.get("items", True))]
    content = join(*map(_figure, non_empty))
    return tag("div.figures", content) if content else Html()


def collapsed(title: str, content: Html) -> Html:
    """Return content that is collapsed under a title, or an empty string if there is no content."""
    return tag("details", tag("summary", title), content) if content else Html()


def table(columns: Sequence[str], rows: Iterable[Sequence[Any]], left_out: int = 0) -> Html:
    """Return an HTML table with right-aligned numbers.

    Rows beyond a limit are only counted. ``left_out`` adds the rows that the caller has already dropped.
    """
    all_rows = [list(row) for row in rows]
    is_numeric = [
        all(_is_number(row[index]) for row in all_rows if index < len(row)) for index in range(len(columns))
    ]

    def render_row(cell_tag: str, values: Sequence[Any]) -> Html:
        cells = (_cell(cell_tag, value, right) for value, right in zip(values, is_numeric, strict=False))
        return tag("tr", *cells)

    head = tag("thead", render_row("th", columns))
    body = tag("tbody", *(render_row("td", row) for row in all_rows[:_MAX_ROWS]))
    left_out += max(0, len(all_rows) - _MAX_ROWS)
    more = tag("p.quiet", f"and {left_out:,} more rows") if left_out else ""
    return join(tag("div.scroll", tag("table", head, body)), more)


def _is_number(value: Any) -> bool:
    """Return whether a value fits a numeric column: it is a number, or None for a missing value."""
    return value is None or (isinstance(value, int | float) and not isinstance(value, bool))


def _cell(name: str, value: Any, right: bool) -> Html:
    if value is None:
        text = "–"
    elif isinstance(value, float):
        text = f"{value:.6g}"
    else:
        text = f"{value:,}" if _is_number(value) else str(value)
    return tag(f"{name}.number" if right else name, text)


def _figure(figure: Mapping[str, Any]) -> Html:
    """Render one figure of a ``telemetry.Report``, or a placeholder if its kind is unknown."""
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
        content = tag("p.quiet", f"a figure of unknown kind {kind}")
    wide = ".wide" if kind == "texts" or (kind == "table" and _is_wide(figure)) else ""
    title = tag("figcaption", figure["title"])
    return tag(f"figure.{kind}{wide}", title, content)


def _is_wide(figure: Mapping[str, Any]) -> bool:
    """Return whether a table needs the full page width, for many columns or multi-line cells."""
    return len(figure["columns"]) > 4 or any("\n" in str(value) for row in figure["rows"] for value in row)


def _bars(rows: Sequence[Sequence[Any]], unit: str) -> Html:
    """Render (label, value) rows as horizontal bars.

    >>> ">1 shard<" in _bars([("native", 1)], "shards")
    True
    """
    largest = max((value for _, value in rows), default=0)
    lines = []
    for label, value in rows[:_MAX_ROWS]:
        noun = unit.removesuffix("s") if value == 1 and unit in _COUNTED_UNITS else unit
        bar = meter(max(0, value), largest, "c0", f"{_short(value)} {noun}")
        lines.append(tag("tr", tag("th", label), tag("td", bar)))
    return tag("table.bars", tag("tbody", *lines))


def _short(value: float) -> str:
    return f"{value:,}" if isinstance(value, int) and abs(value) < 1e6 else units.si(value)


def _samples(items: Sequence[Mapping[str, str]]) -> Html:
    """Render text samples, with all but the first few collapsed."""
    shown = [_sample(item) for item in items[:_MAX_ROWS]]
    rest = shown[_NUM_OPEN_TEXTS:]
    more = collapsed(f"{len(rest)} more", tag("div.samples", *rest)) if rest else ""
    return join(tag("div.samples", *shown[:_NUM_OPEN_TEXTS]), more)


def _sample(item: Mapping[str, str]) -> Html:
    text = item["text"]
    shown = text if len(text) <= _MAX_CHARACTERS else f"{text[:_MAX_CHARACTERS]} …"
    note = tag("p.quiet", item["note"]) if item.get("note") else ""
    return tag("article", tag("h4", item["title"]), note, tag("blockquote", shown))
