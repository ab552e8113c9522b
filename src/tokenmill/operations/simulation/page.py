"""Render the results of a simulation as an HTML page with plots."""

from collections.abc import Mapping, Sequence
from typing import Any

import tokenmill
from tokenmill.config.values import plain
from tokenmill.operations.report_sections.parts import tiles
from tokenmill.operations.simulation import tables
from tokenmill.operations.simulation.compare import Variant
from tokenmill.operations.simulation.scenario import Scenario
from tokenmill.operations.simulation.simulate import Outcome
from tokenmill.run_folder.reporting import page, svg, units
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.storage import dump_json

# The geometry of the stacked bars in pixels: the height of a row, the left margin and the longest bar.
_ROW = 30.0
_LEFT = 190.0
_WIDTH = 560.0


def simulation_page(recipe: str, scenario: Scenario, variants: Sequence[Variant]) -> Html:
    """Return the HTML page of a simulation: first the run as planned, then the variants."""
    outcome = variants[0].outcome
    body = [
        _header(recipe, scenario, outcome),
        page.card("The run as planned", page.figure_grid(_run_figures(outcome))),
        page.card("Wasted core-hours", stack([_waste(variant) for variant in variants])),
        page.card("Other ways to run it", page.figure_grid(_comparisons(variants))),
        page.card(
            "In numbers",
            page.table(tables.COMPARISON_COLUMNS, [tables.comparison_row(variant) for variant in variants]),
        ),
        page.card("Controller and file system", page.table(["", ""], tables.load(outcome))),
        page.card("Assumptions", tag("pre", dump_json(plain(scenario), indent=2).decode())),
        tag("footer", f"tokenmill {tokenmill.__version__}, simulated"),
    ]
    return page.full_page(f"{recipe} · tokenmill simulation", body)


def _header(recipe: str, scenario: Scenario, outcome: Outcome) -> Html:
    figures = [
        (f"{outcome.num_done:,}", f"of {outcome.num_shards:,} shards done"),
        (units.duration(outcome.makespan_seconds), "makespan"),
        (f"{outcome.tasks:,}", f"tasks on {scenario.machines.slots:,} slots"),
        (f"{sum(outcome.core_hours.values()):,.0f}", "core-hours"),
        (f"{100 * (1 - outcome.waste_share):.1f} %", "of them useful"),
        (f"{outcome.deaths:,}", "tasks died"),
        (f"{1000 * outcome.load.tick_seconds:.1f} ms", "CPU time per controller poll"),
    ]
    state = tag(f"span.pill.{outcome.state}", outcome.state)
    failures = join(*(tag("pre", line) for line in outcome.failures))
    return tag(
        "header",
        tag("p.kicker", "tokenmill · run on a simulated cluster"),
        tag("h1", f"{recipe}: {scenario.name} ", state),
        failures,
        tiles(figures),
    )


def _run_figures(outcome: Outcome) -> list[dict[str, Any]]:
    unit, unit_seconds = _unit(outcome.makespan_seconds)
    moments = outcome.moments
    lines = {
        "running": [(moment.seconds / unit_seconds, float(moment.running)) for moment in moments],
        "queued": [(moment.seconds / unit_seconds, float(moment.queued)) for moment in moments],
    }
    done = {"done": [(moment.seconds / unit_seconds, float(moment.done)) for moment in moments]}
    calls = {"calls": [(when / unit_seconds, value) for when, value in outcome.load.operations_over_time]}
    polls = {"poll": [(when / unit_seconds, 1000 * spent) for when, spent in outcome.load.ticks_over_time]}
    return [
        _series("Tasks over time", unit, "tasks", lines),
        _series("Shards done over time", unit, "shards", done),
        _series("File system calls of tasks", unit, "calls per second", calls),
        _series("CPU time of the controller's polls", unit, "milliseconds", polls),
    ]


def _comparisons(variants: Sequence[Variant]) -> list[dict[str, Any]]:
    first = variants[0]
    unit, unit_seconds = _unit(max(variant.outcome.makespan_seconds for variant in variants))
    task_variants = [variant for variant in variants if variant.kind == "tasks"]
    by_tasks = sorted([first, *task_variants], key=lambda variant: variant.value)
    packed = [variant for variant in variants if variant.kind == "packing"]
    speculation = [variant for variant in variants if variant.kind == "speculation"]
    figures: list[dict[str, Any]] = []
    if len(by_tasks) > 1:
        figures.append(_bars(f"Makespan by number of tasks, {unit}", by_tasks, unit, unit_seconds))
    if packed:
        figures.append(_bars(f"Makespan by packing, {unit}", packed, unit, unit_seconds))
    if speculation:
        figures.append(_bars(f"Makespan and speculation, {unit}", [first, *speculation], unit, unit_seconds))
    return figures


def _series(title: str, x_label: str, y_label: str, lines: Mapping[str, Any]) -> dict[str, Any]:
    return {"kind": "series", "title": title, "x_label": x_label, "y_label": y_label, "lines": lines}


def _bars(title: str, variants: Sequence[Variant], unit: str, unit_seconds: float) -> dict[str, Any]:
    """Return a bar chart of the variants' makespans."""
    is_by_tasks = "tasks" in title  # the bars then show the task counts that were really launched
    labels = {
        variant.name: f"{variant.outcome.tasks:,} tasks" if is_by_tasks else variant.name
        for variant in variants
    }
    rows = [(labels[variant.name], variant.outcome.makespan_seconds / unit_seconds) for variant in variants]
    return {"kind": "bars", "title": title, "unit": unit, "rows": rows}


def _unit(seconds: float) -> tuple[str, float]:
    """Return the name and the length in seconds of a time unit that suits a duration."""
    if seconds < 600:
        return "seconds", 1.0
    if seconds < 36_000:
        return "minutes", 60.0
    return "hours", 3600.0


def _waste(variant: Variant) -> tuple[str, dict[str, float], str]:
    """Return a variant's row for ``stack``: its name, its wasted core-hours by cause, and their total."""
    groups = tables.hours_by_group(variant.outcome)
    useful = groups.pop("useful")
    wasted = sum(groups.values())
    share = 100 * wasted / (wasted + useful) if wasted else 0.0
    return variant.name, groups, f"{wasted:,.1f}, {share:.1f} % of all"


def stack(rows: Sequence[tuple[str, Mapping[str, float], str]]) -> Html:
    """Draw stacked horizontal bars with a legend. A row has a name, its parts, and a note after the bar."""
    longest = max((sum(values.values()) for _, values, _ in rows), default=0.0) or 1.0
    shapes: list[Html] = []

    # The grid lines and the labels of the x axis.
    x_ticks = [tick for tick in svg.ticks(0.0, longest, 5) if tick <= 1.02 * longest]
    bottom = 8 + _ROW * len(rows)
    for tick in x_ticks:
        x = _LEFT + _WIDTH * tick / longest
        shapes.append(tag("line.grid", x1=f"{x:.1f}", x2=f"{x:.1f}", y1="4", y2=f"{bottom:.1f}"))
        shapes.append(svg.text(x, bottom + 16, units.si(tick), "tick middle"))

    # One bar per row, with the note at its end.
    for index, (name, values, note) in enumerate(rows):
        top = 8 + _ROW * index
        shapes.extend(_stacked(name, values, top, _WIDTH / longest))
        bar_end = _LEFT + _WIDTH * sum(values.values()) / longest
        shapes.append(svg.text(bar_end + 8, top + 18, note, "tick"))
    legend = svg.legend(list(rows[0][1])) if rows else ""
    return join(svg.picture(_LEFT + _WIDTH + 150, bottom + 24, shapes, "core-hours by cause"), legend)


def _stacked(name: str, values: Mapping[str, float], top: float, scale: float) -> list[Html]:
    """Draw one stacked bar with its name. ``scale`` is in pixels per core-hour."""
    shapes = [svg.text(_LEFT - 10, top + 17, name, "name end")]
    x = _LEFT
    for index, (group, value) in enumerate(values.items()):
        title = tag("title", f"{name}, {group}: {value:,.2f} core-hours")
        width = value * scale
        rectangle = tag(
            f"rect.dot.c{index}", title, x=f"{x:.2f}", y=f"{top + 4:.1f}", width=f"{width:.2f}", height=20
        )
        shapes.append(rectangle)
        x += width
    return shapes
