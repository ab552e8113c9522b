"""A page that ranks models by their results: one file, sorted by a click on a column.

inputs   results of evaluations, one input for each model; the config gives the names. Without it every file
         of the input ``results`` is a model
outputs  leaderboard/index.html and leaderboard/leaderboard.json

The mean is that over the benchmarks that all models have. A model's place is a range: it ends at the first
one that is surely worse, so two that cannot be told apart share their places.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.metrics import Estimate, mean_of
from tokenmill.evaluation.signal import LOWER_IS_BETTER, check_alike
from tokenmill.evaluation.uncertainty import interval
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports
from tokenmill.html.page import page_section, whole_page

Scores = Mapping[str, Estimate]
"""Benchmark -> score of a model."""

_SCRIPT = """<script>
for (const button of document.querySelectorAll("th button")) button.onclick = () => {
  const head = button.parentElement, table = head.closest("table"), place = head.cellIndex
  const down = head.getAttribute("aria-sort") !== "descending"
  for (const other of head.parentElement.cells) other.removeAttribute("aria-sort")
  head.setAttribute("aria-sort", down ? "descending" : "ascending")
  const key = row => row.cells[place].dataset.value
  const order = (a, b) => isNaN(key(a)) || isNaN(key(b)) ? key(a).localeCompare(key(b)) : key(a) - key(b)
  table.tBodies[0].append(...[...table.tBodies[0].rows].sort((a, b) => down ? order(b, a) : order(a, b)))
}
</script>"""
_STYLE = """<style>
th button { font: inherit; color: inherit; background: none; border: 0; padding: 0; cursor: pointer }
th[aria-sort] button { color: var(--ink); font-weight: 600 }
th[aria-sort=descending] button::after { content: " ▾" }
th[aria-sort=ascending] button::after { content: " ▴" }
th button { text-align: left } td { white-space: nowrap }
td svg { display: inline-block; vertical-align: middle; max-width: none; height: 14px }
</style>"""
_WIDTH, _HEIGHT = 150, 14
_USUAL = "accuracy_per_character"
"""Counts for tasks of users' own that do not say what counts."""


@dataclass(frozen=True, kw_only=True)
class LeaderboardConfig:
    """What is ranked."""

    models: Mapping[str, str] = field(default_factory=dict)
    """Name of a model -> input with its results; empty: every file of the input ``results`` is one."""
    metric: str = ""
    """By which models are ranked; higher must be better. Empty: the one that counts for each benchmark."""
    title: str = "Leaderboard"
    """Head of the page."""
    confidence: float = 0.95
    """Probability that an interval holds the true score."""


@dataclass(frozen=True, kw_only=True)
class Place:
    """A model on the board."""

    name: str
    """Of the model."""
    first: int
    """Best place it may deserve."""
    last: int
    """Worst place it may deserve."""
    mean: Estimate
    """Over the benchmarks that all models have."""
    scores: Scores
    """Of every benchmark that it has."""


@ports(lambda config: Ports(needs=tuple(config.models.values()) or ("results",), gives=("leaderboard",)))
def run(config: LeaderboardConfig, task: Task) -> None:
    """Entry: rank the models.

    Raises:
        ConfigError: no result has the metric.
        IdentityError: results are of different items or prompts.
        InputError: a model has no results, or the models share no benchmark.
    """
    results = {name: _read(task, source, name) for name, source in config.models.items()}
    for piece in task.inputs("results") if not config.models else ():
        result = storage.read_json(piece.url)
        results[model_of(result)] = result
    board = board_of(results, config)
    with task.output("leaderboard/leaderboard.json") as file:
        file.write(storage.dump_json(plain(board), indent=1))
    with task.output("leaderboard/index.html") as file:
        file.write(page(board, config).encode())
    columns, cells = table_of(board)
    task.report.table(config.title, columns=columns, rows=cells)


def _read(task: Task, source: str, name: str) -> Mapping[str, Any]:
    pieces = task.inputs(source)
    if len(pieces) != 1:
        raise InputError(
            "a model needs one file of results",
            where=f"models.{name}",
            expected="results.json of one evaluation",
            got=f"{len(pieces)} files in {source}",
        )
    found: Mapping[str, Any] = storage.read_json(pieces[0].url)
    return found


def model_of(result: Mapping[str, Any]) -> str:
    """What a model is called, by its results.

    >>> names = [("step-000500", 500), ("", 500), ("llama", None)]
    >>> [model_of({"model": {"name": name, "step": step}}) for name, step in names]
    ['step-000500', 'step 500', 'llama']
    """
    name, step = result["model"]["name"], result["model"]["step"]
    if step and not re.search(rf"step-0*{step}$", name):
        name = f"{name} step {step}".strip()
    return name or "model"


def board_of(results: Mapping[str, Mapping[str, Any]], config: LeaderboardConfig) -> list[Place]:
    """The board of some models, best first.

    Args:
        results: name of a model -> content of its ``results.json``.
        config: how they are ranked.

    Raises:
        ConfigError: no result has the metric.
        IdentityError: results are of different items or prompts.
        InputError: the models share no benchmark.
    """
    check_alike(list(results.values()))
    return ranked({name: scores_of(result, config.metric) for name, result in results.items()}, config)


def plain(board: Iterable[Place]) -> list[dict[str, Any]]:
    """The board as plain values."""
    return [
        {
            "model": place.name,
            "places": [place.first, place.last],
            "mean": place.mean.value,
            "stderr": place.mean.stderr,
            "scores": {name: [score.value, score.stderr] for name, score in place.scores.items()},
        }
        for place in board
    ]


def table_of(board: Sequence[Place]) -> tuple[list[str], list[list[str]]]:
    """Columns and cells of a table for people, in percent."""
    benchmarks = sorted({name for place in board for name in place.scores})
    cells = [
        [
            _places(place),
            place.name,
            _percent(place.mean),
            *(_percent(place.scores[name]) if name in place.scores else "–" for name in benchmarks),
        ]
        for place in board
    ]
    return ["place", "model", "mean", *(name.replace("_", " ") for name in benchmarks)], cells


def _places(place: Place) -> str:
    return str(place.first) if place.first == place.last else f"{place.first}–{place.last}"


def scores_of(result: Mapping[str, Any], metric: str = "") -> dict[str, Estimate]:
    """Benchmark -> score by a metric, or by the one that counts for it.

    A benchmark that is split into tasks counts as their group.
    """
    found = {**result["tasks"], **result["groups"]}
    return {
        name: Estimate(value=score["value"], stderr=score["stderr"])
        for name in benchmarks_of(result)
        if (score := found[name]["metrics"].get(metric) if metric else counting(found[name])) is not None
    }


def benchmarks_of(result: Mapping[str, Any]) -> list[str]:
    """Tasks and groups that are benchmarks or texts: not a part of one, and not a group of several."""
    found = {**result["tasks"], **result["groups"]}
    inner = {member for group in result["groups"].values() for member in group["members"] if ":" in member}
    return [
        name for name, of in found.items() if name not in inner and ("members" not in of or _is_benchmark(of))
    ]


def counting(found: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """The score that counts for a task or a group of results; None for texts, where less is better."""
    if found.get("kind") == "text":
        return None
    known: Mapping[str, Mapping[str, Any]] = found["metrics"]
    rising = (score for name, score in known.items() if name not in LOWER_IS_BETTER)
    return found.get("score") or known.get(found.get("metric", _USUAL)) or next(rising, None)


def _is_benchmark(group: Mapping[str, Any]) -> bool:
    """Whether a group's members are the tasks of one benchmark, not benchmarks."""
    return all(":" in member for member in group["members"])


def ranked(scores: Mapping[str, Scores], config: LeaderboardConfig) -> list[Place]:
    """The board, best first.

    Raises:
        ConfigError: no result has the metric.
        InputError: the models share no benchmark.
    """
    if not any(scores.values()):
        raise ConfigError("no result has this metric", where="metric", got=config.metric or "the usual one")
    shared = sorted(set.intersection(*(set(of) for of in scores.values())))
    if not shared:
        raise InputError("the models share no benchmark", where="models", got=", ".join(scores))
    means = {name: mean_of([of[benchmark] for benchmark in shared]) for name, of in scores.items()}
    limits = {name: interval(mean, config.confidence) or (mean.value,) * 2 for name, mean in means.items()}
    board = [
        Place(
            name=name,
            first=1 + sum(low > limits[name][1] for low, _ in limits.values()),
            last=len(scores) - sum(high < limits[name][0] for _, high in limits.values()),
            mean=means[name],
            scores=of,
        )
        for name, of in scores.items()
    ]
    return sorted(board, key=lambda place: (-place.mean.value, place.name))


def page(board: Sequence[Place], config: LeaderboardConfig) -> str:
    """The HTML page."""
    benchmarks = sorted({name for place in board for name in place.scores})
    heads = ["place", "model", "mean", "", *(name.replace("_", " ") for name in benchmarks)]
    limits = [interval(place.mean, config.confidence) or (place.mean.value,) * 2 for place in board]
    ends = (min(low for low, _ in limits), max(high for _, high in limits))
    rows = (
        _row(place, benchmarks, _whisker(place.mean.value, limit, ends))
        for place, limit in zip(board, limits, strict=True)
    )
    head = "".join(f"<th>{f'<button>{escape(name)}</button>' if name else ''}</th>" for name in heads)
    table = f"<thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody>"
    note = (
        f"{config.metric.replace('_', ' ') or 'the score that counts for each benchmark'}, in percent, with "
        f"standard errors; lines are intervals that hold the true mean with a probability of "
        f"{config.confidence:.0%}. Models whose places overlap cannot be told apart. "
        "A click on a column sorts."
    )
    body = [
        _STYLE,
        f'<header><p class="kicker">tokenmill</p><h1>{escape(config.title)}</h1></header>',
        page_section(
            f"{len(board)} models, {len(benchmarks)} benchmarks",
            f'<p class="quiet">{escape(note)}</p><div class="scroll"><table>{table}</table></div>',
        ),
        _SCRIPT,
    ]
    return whole_page(config.title, body)


def _row(place: Place, benchmarks: Iterable[str], whisker: str) -> str:
    cells = [
        (str(place.first), _places(place)),
        (place.name, place.name),
        (str(place.mean.value), _percent(place.mean)),
    ]
    scores = [
        (str(place.scores[name].value), _percent(place.scores[name])) if name in place.scores else ("-1", "–")
        for name in benchmarks
    ]
    found = [f'<td data-value="{escape(value)}">{escape(text)}</td>' for value, text in (*cells, *scores)]
    found.insert(3, f'<td data-value="{place.mean.value}">{whisker}</td>')
    return f"<tr>{''.join(found)}</tr>"


def _whisker(value: float, limit: tuple[float, float], ends: tuple[float, float]) -> str:
    """The interval as a line, with a dot at the value; all rows share the scale."""
    span = (ends[1] - ends[0]) or 1.0
    low, middle, high = (
        round(6 + (_WIDTH - 12) * (at - ends[0]) / span, 1) for at in (limit[0], value, limit[1])
    )
    y = _HEIGHT / 2
    return (
        f'<svg width="{_WIDTH}" height="{_HEIGHT}" aria-hidden="true">'
        f'<line class="curve c0" x1="{low}" x2="{high}" y1="{y}" y2="{y}"/>'
        f'<circle class="dot c0" cx="{middle}" cy="{y}" r="4"/></svg>'
    )


def _percent(score: Estimate) -> str:
    error = "" if score.stderr is None else f" ± {100 * score.stderr:.1f}"
    return f"{100 * score.value:.1f}{error}"
