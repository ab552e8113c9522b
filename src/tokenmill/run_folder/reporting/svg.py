"""Draw the figures of a report as inline SVG: line plots, the job graph and the timeline.

These are pure functions from plain values to markup. Colours are classes of the report's style sheet, so that
one drawing works in both light and dark mode.

>>> ticks(0, 10, 5)
[0.0, 2.0, 4.0, 6.0, 8.0, 10.0]
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.stylesheet import PLOT_STYLE

_MAX_POINTS = 600
_NUM_COLOURS = 8
_PLOT_WIDTH = 480.0
"""Width of a plot. Drawings up to this width shrink to fit a phone, and wider drawings scroll."""
_PLOT_HEIGHT = 260
_LEGEND_PITCH = 16
_MAX_GRAPH_WIDTH = 1800
"""Width above which the job graph may be drawn top to bottom, since it cannot shrink to fit a report."""
_MIN_BOX_WIDTH = 100.0
"""Minimum width of a job's box in the graph."""
_BOX_HEIGHT = 48
_ROW_PITCH = 64
"""Vertical distance between the tops of two boxes in the graph."""
_GAP = 22.0
"""Horizontal space between two boxes in the graph."""
_NUM_LETTERS = 13
"""Number of letters to which the name in a box is shortened."""
_LETTER_WIDTH = 7.0
_TIME_WIDTH, _TIME_HEIGHT = 1000, 24
"""Size of a row of the timeline, in units that the page stretches."""
_MIN_BAND = 4
"""Minimum width of a job's band in the timeline."""
_MAX_FAILURE_MARKS = 200
Point = tuple[float, float]
_Lines = Mapping[str, Sequence[Sequence[float]]]


def ticks(low: float, high: float, count: int) -> list[float]:
    """Return round axis ticks that cover a range in about ``count`` steps."""
    if not high > low:
        return [low]
    # The step is 1, 2 or 5 times a power of ten. The small tolerances absorb rounding errors.
    raw_step = (high - low) / count
    power = 10.0 ** math.floor(math.log10(raw_step))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= raw_step * 0.999)
    first = math.floor(low / step + 1e-9)
    last = math.ceil(high / step - 1e-9)
    return [round(index * step, 12) for index in range(first, last + 1)]


def line_plot(x_label: str, y_label: str, lines: _Lines, dots: _Lines | None = None) -> Html:
    """Return a line plot with axes, grid and legend.

    ``dots`` are series that are drawn as unconnected points. Points that are not finite are left out.
    """
    dots = dots or {}
    series = {label: _downsample(_finite(line)) for label, line in {**lines, **dots}.items()}
    if not any(series.values()):
        return tag("p.quiet", "no points")
    title = f"{y_label} over {x_label}: {', '.join(series)}"
    parts = _plot_parts(x_label, y_label, series, dotted=list(dots))
    return join(picture(_PLOT_WIDTH, _PLOT_HEIGHT, parts, title), legend(list(series)))


def plot_file(x_label: str, y_label: str, lines: Mapping[str, Sequence[Sequence[float]]]) -> Html:
    """Return a line plot as a standalone SVG document. At least one point must be finite."""
    series = {label: _downsample(_finite(line)) for label, line in lines.items()}
    parts = _plot_parts(x_label, y_label, series)
    # The legend is drawn below the plot, one line for each series.
    for index, label in enumerate(series):
        y = _PLOT_HEIGHT + _LEGEND_PITCH * (index + 0.5)
        parts.append(tag(f"path.curve.c{index % _NUM_COLOURS}", d=f"M74 {y:.1f}h16"))
        parts.append(text(96, y + 4, label, "label"))
    height = _PLOT_HEIGHT + _LEGEND_PITCH * (len(series) + 0.5)
    return tag(
        "svg.tokenmill-plot",
        tag("style", Html(PLOT_STYLE)),
        tag("rect", width="100%", height="100%", fill="#ffffff"),
        *parts,
        xmlns="http://www.w3.org/2000/svg",
        width=f"{_PLOT_WIDTH:.0f}",
        height=f"{height:.0f}",
        viewBox=f"0 0 {_PLOT_WIDTH:.0f} {height:.0f}",
    )


def _plot_parts(
    x_label: str, y_label: str, series: Mapping[str, Sequence[Point]], dotted: Sequence[str] = ()
) -> list[Html]:
    """Return the grid, the labels and the curves of a line plot."""
    points = [point for line in series.values() for point in line]
    x_ticks = ticks(min(x for x, _ in points), max(x for x, _ in points), 5)
    y_ticks = ticks(min(y for _, y in points), max(y for _, y in points), 5)
    left, right, top, bottom = 74.0, 464.0, 14.0, 216.0  # the edges of the plotting area

    def to_pixels(point: Point) -> Point:
        return (
            left + (right - left) * _share(point[0], x_ticks[0], x_ticks[-1]),
            bottom - (bottom - top) * _share(point[1], y_ticks[0], y_ticks[-1]),
        )

    parts = []
    for value in y_ticks:
        _, y = to_pixels((x_ticks[0], value))
        parts.append(tag("line.grid", x1=left, x2=right, y1=f"{y:.1f}", y2=f"{y:.1f}"))
        parts.append(text(left - 8, y + 4, units.si(value), "tick end"))
    for value in x_ticks:
        x, _ = to_pixels((value, y_ticks[0]))
        parts.append(tag("line.grid", x1=f"{x:.1f}", x2=f"{x:.1f}", y1=top, y2=bottom))
        parts.append(text(x, bottom + 18, units.si(value), "tick middle"))
    parts.append(text((left + right) / 2, bottom + 38, x_label, "label middle"))
    parts.append(
        tag("text.label.middle", y_label, transform=f"translate(11 {(top + bottom) / 2}) rotate(-90)")
    )
    for index, (label, line) in enumerate(series.items()):
        # ``_curve`` draws a single point as a dot.
        pieces = [[point] for point in line] if label in dotted else [line]
        parts.extend(_curve(index, label, [to_pixels(point) for point in piece]) for piece in pieces)
    return parts


def _curve(index: int, label: str, points: Sequence[Point]) -> Html:
    colour = f"c{index % _NUM_COLOURS}"
    title = tag("title", label)
    if len(points) == 1:
        x, y = points[0]
        return tag(f"circle.dot.{colour}", title, cx=f"{x:.1f}", cy=f"{y:.1f}", r="4")
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return tag(f"polyline.curve.{colour}", title, points=path)


def legend(labels: Sequence[str]) -> Html:
    """Return a legend that names the plot colours, in order."""
    keys = (tag("span", tag(f"i.key.c{index % _NUM_COLOURS}"), label) for index, label in enumerate(labels))
    return tag("div.legend", *keys)


def _finite(line: Sequence[Sequence[float]]) -> list[Point]:
    points = [(float(x), float(y)) for x, y in line]
    return [point for point in points if math.isfinite(point[0]) and math.isfinite(point[1])]


def _downsample(line: list[Point]) -> list[Point]:
    """Reduce a line to at most ``_MAX_POINTS`` points, keeping each bucket's minimum and maximum."""
    if len(line) <= _MAX_POINTS:
        return line
    bucket_size = math.ceil(len(line) / (_MAX_POINTS // 2))
    kept: list[Point] = []
    for start in range(0, len(line), bucket_size):
        bucket = line[start : start + bucket_size]
        kept.extend(sorted({min(bucket, key=lambda p: p[1]), max(bucket, key=lambda p: p[1])}))
    return kept


def _share(value: float, low: float, high: float) -> float:
    """Return a value's position between ``low`` (0) and ``high`` (1), or 0.5 if the two are equal."""
    return (value - low) / (high - low) if high > low else 0.5


# The job graph


def job_graph(jobs: Sequence[Mapping[str, Any]], inputs: Sequence[str]) -> Html:
    """Draw the job graph of a recipe, with parents left of their children.

    A graph that would be too wide for the page is drawn from top to bottom instead.

    Args:
        jobs: mappings with ``name``, ``state``, ``note`` and ``parents`` (jobs or recipe inputs), in
            topological order.
        inputs: names of recipe inputs.
    """
    # 1. Assign each job and each input that is read to a level, which is a column or a row.
    used_inputs = [name for name in inputs if any(name in job["parents"] for job in jobs)]
    level_by_name = _assign_levels(jobs, used_inputs)

    # 2. Choose the size of the boxes and the direction, and centre each level's boxes.
    num_letters = _count_letters(list(level_by_name))
    box_width = max(_MIN_BOX_WIDTH, _LETTER_WIDTH * num_letters + 8)
    levels: list[list[str]] = [[] for _ in range(max(level_by_name.values()) + 1)]
    for name, level in level_by_name.items():
        levels[level].append(name)
    max_level_size = max(map(len, levels))
    is_top_down = len(levels) * (box_width + _GAP) > _MAX_GRAPH_WIDTH and max_level_size < len(levels)
    corners: dict[str, Point] = {}  # the top left corner of each box
    for depth, names in enumerate(levels):
        for index, name in enumerate(names):
            across = index + (max_level_size - len(names)) / 2
            column, row = (across, depth) if is_top_down else (depth, across)
            corners[name] = (8 + column * (box_width + _GAP), 40.0 + row * _ROW_PITCH)

    # 3. Draw the edges first, so that the boxes cover them.
    draw_edge = _downward_edge if is_top_down else _edge
    parts = [
        draw_edge(corners[parent], corners[job["name"]], box_width)
        for job in jobs
        for parent in job["parents"]
    ]
    parts += [
        _node(name, "recipe input", "input", "", corners[name], box_width, num_letters)
        for name in used_inputs
    ]
    for job in jobs:
        name = job["name"]
        link = f"#job-{name}"
        parts.append(_node(name, job["note"], job["state"], link, corners[name], box_width, num_letters))

    # From top to bottom, some edges go around the right side of the boxes, and need room there.
    width = max(x for x, _ in corners.values()) + box_width + 8 + (box_width if is_top_down else 0)
    height = max(y for _, y in corners.values()) + _ROW_PITCH
    return picture(width, height, parts, "job graph")


def _assign_levels(jobs: Sequence[Mapping[str, Any]], inputs: Sequence[str]) -> dict[str, int]:
    """Put each job one level after its last parent, and each input one level before its first reader."""
    levels = dict.fromkeys(inputs, 0)
    level_before_jobs = 0 if inputs else -1
    for job in jobs:
        levels[job["name"]] = 1 + max((levels[name] for name in job["parents"]), default=level_before_jobs)
    for name in inputs:
        levels[name] = min(levels[job["name"]] for job in jobs if name in job["parents"]) - 1
    return levels


def _count_letters(names: Sequence[str]) -> int:
    """Return how many letters of a name a node shows: all of them, if shortened names would collide."""
    is_distinct = len({_cut(name, _NUM_LETTERS) for name in names}) == len(names)
    return _NUM_LETTERS if is_distinct else max(map(len, names))


def _cut(name: str, num_letters: int) -> str:
    return name if len(name) <= num_letters else f"{name[: num_letters - 1]}…"


def _edge(start: Point, end: Point, box_width: float) -> Html:
    """Draw an edge from left to right, between the boxes with these top left corners."""
    half_height = _BOX_HEIGHT / 2
    x1, y1 = start[0] + box_width, start[1] + half_height
    x2, y2 = end[0], end[1] + half_height
    if x2 - x1 > _GAP and y1 == y2:  # the edge skips a column, so it arches over that column's box
        apex = y1 - 60
        return _bezier([(x1 - 20, y1 - half_height), (x1, apex), (x2, apex), (x2 + 20, y2 - half_height)])
    bend = _GAP / 2
    return _bezier([(x1, y1), (x1 + bend, y1), (x2 - bend, y2), (x2, y2)])


def _downward_edge(start: Point, end: Point, box_width: float) -> Html:
    """Draw an edge from top to bottom, between the boxes with these top left corners."""
    x1, y1 = start
    x2, y2 = end
    bottom = y1 + _BOX_HEIGHT
    if y2 - y1 > _ROW_PITCH:  # the edge skips a row, so it goes around the right side of that row's boxes
        half_height = _BOX_HEIGHT / 2
        side = max(x1, x2) + 2 * box_width
        points = [
            (x1 + box_width, y1 + half_height),
            (side, bottom),
            (side, y2),
            (x2 + box_width, y2 + half_height),
        ]
    else:
        points = [(x + box_width / 2, y) for x, y in ((x1, bottom), (x1, y2), (x2, bottom), (x2, y2))]
    return _bezier(points)


def _bezier(points: Sequence[Point]) -> Html:
    """Draw a cubic Bézier curve from its start, its two control points and its end."""
    first, *rest = (f"{x:.0f} {y:.0f}" for x, y in points)
    return tag("path.edge", d=f"M{first} C{' '.join(rest)}")


def _node(
    name: str, note: str, state: str, link: str, corner: Point, box_width: float, num_letters: int
) -> Html:
    """Draw the box of a job or an input, with its name and a note."""
    x, y = corner
    box = tag(
        f"rect.node.{state}", x=f"{x:.0f}", y=f"{y:.0f}", width=f"{box_width:.0f}", height=_BOX_HEIGHT, rx="8"
    )
    body = join(
        box,
        tag("title", f"{name}: {state}"),
        text(x + box_width / 2, y + 21, _cut(name, num_letters), "name middle"),
        text(x + box_width / 2, y + 38, note, "tick middle"),
    )
    return tag("a", body, href=link) if link else tag("g", body)


# The timeline


def timeline(rows: Sequence[Mapping[str, Any]]) -> Html:
    """Draw a timeline of each job's attempts. A band's height is the number of concurrent attempts.

    Args:
        rows: mappings with ``name``, ``state``, ``spans`` (list of start and end in seconds) and ``failed``
            (ends of failed attempts in seconds), all from the start of the run.
    """
    spans = [span for row in rows for span in row["spans"]]
    if not spans:
        return tag("p.quiet", "no attempt yet")
    x_ticks = ticks(0.0, max(0.001, *(end for _, end in spans)), 3)
    scale = _TIME_WIDTH / x_ticks[-1]
    grid_xs = [f"{value * scale:.1f}" for value in x_ticks]
    grid = join(*(tag("line.grid", x1=x, x2=x, y1=0, y2=_TIME_HEIGHT) for x in grid_xs))
    lines = []
    for row in rows:
        band_svg = tag(
            "svg",
            grid,
            _band(row, scale),
            viewBox=f"0 0 {_TIME_WIDTH} {_TIME_HEIGHT}",
            preserveAspectRatio="none",
            role="img",
            aria_label=f"attempts of {row['name']} over time",
        )
        note = ""
        if row["spans"]:
            first_start = min(start for start, _ in row["spans"])
            last_end = max(end for _, end in row["spans"])
            note = units.duration(last_end - first_start)
        lines.append(join(tag("b", row["name"]), band_svg, tag("span", note)))
    clock = join(*(tag("span", _clock(value)) for value in x_ticks))
    return tag("div.timeline", *lines, tag("b"), tag("div.clock", clock))


def _band(row: Mapping[str, Any], scale: float) -> Html:
    """Draw one job's number of running attempts over time, with a mark for each failed attempt."""
    # Each start adds a running attempt, and each end removes one.
    starts = [(start, 1) for start, _ in row["spans"]]
    ends = [(max(end, start + 1e-6), -1) for start, end in row["spans"]]  # a clock may have been set back
    changes = sorted(starts + ends)
    num_running = 0
    peak = 0
    for _, change in changes:
        num_running += change
        peak = max(peak, num_running)
    if not peak:
        return Html()

    # Draw that number as a step function, whose peak has the full height.
    base = _TIME_HEIGHT - 3
    height = _TIME_HEIGHT - 6
    path = []
    num_running = 0
    for moment, change in changes:
        x = moment * scale
        path.append(f"L{x:.1f} {base - height * num_running / peak:.1f}")
        num_running += change
        path.append(f"L{x:.1f} {base - height * num_running / peak:.1f}")
    start = changes[0][0] * scale
    end = changes[-1][0] * scale
    attempts = units.counted(len(row["spans"]), "attempt")
    title = tag("title", f"{row['name']}: {attempts}, at most {peak} at a time")
    band = tag(f"path.band.{row['state']}", title, d=f"M{start:.1f} {base} {' '.join(path)} Z")
    if end - start < _MIN_BAND:  # too short to be visible
        band = tag(
            f"rect.band.{row['state']}",
            title,
            x=f"{start:.1f}",
            y=base - height,
            width=_MIN_BAND,
            height=height,
        )
    failure_xs = [f"{moment * scale:.1f}" for moment in row["failed"][:_MAX_FAILURE_MARKS]]
    hint = tag("title", "failed attempt")
    return join(band, *(tag("line.mark", hint, x1=x, x2=x, y1=0, y2=_TIME_HEIGHT) for x in failure_xs))


def _clock(seconds: float) -> str:
    """Format a tick of the timeline's axis, as seconds below a minute and otherwise as H:MM:SS."""
    if seconds < 60:
        return f"{seconds:g} s"
    whole = round(seconds)
    return f"{whole // 3600}:{whole % 3600 // 60:02d}:{whole % 60:02d}"


def text(x: float, y: float, words: str, classes: str) -> Html:
    """Return an SVG text element at a position."""
    return tag(f"text.{classes}", words, x=f"{x:.1f}", y=f"{y:.1f}")


def picture(width: float, height: float, parts: Sequence[Html], title: str) -> Html:
    """Return an SVG drawing that shrinks with the page, but not below a legible width."""
    min_width = 0 if width <= _PLOT_WIDTH else min(width, max(520, 0.6 * width))
    style = f"width:{width:.0f}px;min-width:{min_width:.0f}px"
    return tag(
        "div.drawing",
        tag(
            "svg", *parts, viewBox=f"0 0 {width:.0f} {height:.0f}", style=style, role="img", aria_label=title
        ),
    )
