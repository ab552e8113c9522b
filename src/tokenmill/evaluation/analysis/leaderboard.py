"""A job that ranks models by their evaluation results, and writes a sortable HTML leaderboard.

The config names the models and the inputs that hold their results. Without ``models``, every file of the
input ``results`` counts as one model. The outputs are ``leaderboard/index.html`` and
``leaderboard/leaderboard.json``, plus ``leaderboard/comparison.json`` if details are given. The job can also
report a *scorecard*, the table of all scores by benchmark and model.

Models are ranked by their mean over the benchmarks that all models have. For the suite ``core``, this is
CORE's centered mean. A model's rank is a range, which excludes only the significantly better and worse
models. Models without a significant difference therefore share ranks.
"""

import functools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill import storage
from tokenmill.config.values import added
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis import confusions, score_table, scorecard, step_curves
from tokenmill.evaluation.analysis.comparison import Comparison, compare_models, dump_comparison
from tokenmill.evaluation.analysis.scorecard import benchmarks_of, percent, primary_score
from tokenmill.evaluation.analysis.signal import check_comparable
from tokenmill.evaluation.clean import table as clean_table
from tokenmill.evaluation.clean.records import read_searches
from tokenmill.evaluation.metrics import Estimate, Record, mean_of
from tokenmill.evaluation.results import read_details, read_header
from tokenmill.evaluation.uncertainty import extreme_interval, interval
from tokenmill.operations.results import SCORES_NOTE_TITLE
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import card, figure_grid, full_page
from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.storage.names import OBJECTS

Scores = Mapping[str, Estimate]
"""The scores of one model, by benchmark."""

# The path of a table that was passed in Python and stored in the run folder. The group is its name.
_STORED_TABLE = re.compile(
    rf"(?:\w+://|/)[^,]*?/{OBJECTS}/[\w-]+-[0-9a-f]{{20}}/([^/,]+?)\.(?:jsonl|parquet)"
)
_SCRIPT = Html("""<script>
for (const button of document.querySelectorAll("th button")) button.onclick = () => {
  const head = button.parentElement, table = head.closest("table"), place = head.cellIndex
  const down = head.getAttribute("aria-sort") !== "descending"
  for (const other of head.parentElement.cells) other.removeAttribute("aria-sort")
  head.setAttribute("aria-sort", down ? "descending" : "ascending")
  const key = row => row.cells[place].dataset.value
  const order = (a, b) => isNaN(key(a)) || isNaN(key(b)) ? key(a).localeCompare(key(b)) : key(a) - key(b)
  table.tBodies[0].append(...[...table.tBodies[0].rows].sort((a, b) => down ? order(b, a) : order(a, b)))
}
</script>""")
_STYLE = Html("""<style>
th button { font: inherit; color: inherit; background: none; border: 0; padding: 0; cursor: pointer }
th[aria-sort] button { color: var(--ink); font-weight: 600 }
th[aria-sort=descending] button::after { content: " ▾" }
th[aria-sort=ascending] button::after { content: " ▴" }
th button { text-align: left } td { white-space: nowrap }
td svg { display: inline-block; vertical-align: middle; max-width: none; height: 14px }
</style>""")
# Size of the drawing of a confidence interval, in pixels.
_WIDTH = 150
_HEIGHT = 14
_REPORT_WIDTH = 100
"""Line width of the report's tables in characters. The terminal that will show them is not known."""
COMPARISON_FILE = "comparison.json"


@dataclass(frozen=True, kw_only=True)
class LeaderboardConfig:
    """Config of the leaderboard job."""

    models: Mapping[str, str | tuple[str, ...]] = field(default_factory=dict)
    """For each model name, the input with its results, or several inputs for different benchmarks.

    If empty, every file of the input ``results`` counts as one model.
    """
    metric: str = ""
    """The metric to rank by, for which higher must be better. Empty uses each benchmark's primary metric."""
    title: str = "Leaderboard"
    """Page title."""
    confidence: float = 0.95
    """Confidence level of the intervals."""
    columns: tuple[str, ...] = added(())
    """Model names in the order of the scorecard's columns. If set, the report includes the scorecard."""
    fixes: Literal["job", "section", "command"] = added("job")
    """Whether warnings suggest options of a ``job``, of the benchmarks ``section``, or of the ``command``."""
    brief: bool = added(False)
    """Leave the ranks, perplexities, mean and notes out of the report. The HTML page keeps them."""
    note: str = added("")
    """A sentence that is printed below the scorecard, to say what to expect of the scores."""
    details: Mapping[str, tuple[str, ...]] | None = added(None)
    """For each model name, the inputs with its details. If set, the scorecard shows paired differences."""
    checkpoints: Mapping[str, str] | None = added(None)
    """For each model whose inputs hold several checkpoints, the ``model.name`` of the results to use."""
    curves: Mapping[str, tuple[str, ...]] | None = added(None)
    """For each training run, the models that are its checkpoints. Their scores are plotted by step."""
    clean_scores: str = added("")
    """The input with the models' scores on unseen items, which the HTML page then shows too."""

    def __post_init__(self) -> None:
        if (self.brief or self.note) and not self.columns:
            raise ConfigError(
                "brief and note apply only to the scorecard, and there is no scorecard unless columns is set",
                where="columns",
                fix="list the names of the models in columns",
            )

    @property
    def sources(self) -> dict[str, tuple[str, ...]]:
        """The input names of each model, with the models in the order of ``columns``."""
        names = [name for name in (*self.columns, *self.models) if name in self.models]
        inputs_by_name = {name: self.models[name] for name in names}
        return {
            name: (inputs,) if isinstance(inputs, str) else inputs for name, inputs in inputs_by_name.items()
        }


@dataclass(frozen=True, kw_only=True)
class LeaderboardEntry:
    """One model on the leaderboard."""

    name: str
    first: int
    """Best plausible rank."""
    last: int
    """Worst plausible rank."""
    mean: Estimate
    """Mean over the benchmarks that all models have."""
    scores: Scores
    limits: tuple[float, float] | None = None
    """Confidence interval of the mean. If None, it is computed from the standard error."""


def _list_ports(config: LeaderboardConfig) -> Ports:
    results = [source for sources in config.sources.values() for source in sources] or ["results"]
    details = [source for sources in (config.details or {}).values() for source in sources]
    clean_scores = [config.clean_scores] if config.clean_scores else []
    return Ports(needs=tuple(dict.fromkeys([*results, *details, *clean_scores])), gives=("leaderboard",))


@role("leaderboard")
@ports(_list_ports)
def run(config: LeaderboardConfig, task: Task) -> None:
    """Rank models by their scores.

    Raises:
        ConfigError: no result has the metric.
        IdentityError: results are of different items or prompts.
        InputError: a model has no results, or the models share no benchmark.
    """
    results = _read_results(config, task)
    # A scorecard that has only perplexities lists the models without ranking them.
    is_ranked = not config.columns or any(map(scores_of, results.values()))
    board = board_of(results, config) if is_ranked else []
    comparison = Comparison()
    if config.details:
        comparison = compare_models(results, _read_records(config, task), config.confidence)
        with task.output(f"leaderboard/{COMPARISON_FILE}") as file:
            file.write(dump_comparison(comparison))
    with task.output("leaderboard/leaderboard.json") as file:
        file.write(storage.dump_json(plain(board), indent=1))
    searches = read_searches(task.inputs(config.clean_scores)[0].url) if config.clean_scores else {}
    with task.output("leaderboard/index.html") as file:
        file.write(page(board, config, results, comparison, searches).encode())
    if board and not config.brief:
        columns, cells = table_of(board)
        task.report.table(shorten_title(config.title), columns=columns, rows=cells)
    if config.columns:
        _report_scores(results, comparison, config, task.report)
    step_curves.draw_step_curves(results, config.curves or {}, task.report)


def _report_scores(
    results: scorecard.Models, comparison: Comparison, config: LeaderboardConfig, report: Report
) -> None:
    """Add the scorecard to a report, with its notes, confusions and warnings."""
    width = _REPORT_WIDTH if len(results) > score_table.MAX_MODELS_SIDE_BY_SIDE else None
    layout = score_table.lay_out(results, comparison, width, is_brief=config.brief)
    # A report joins the rows of tables with the same title, but each block has its own columns.
    for number, (columns, cells) in enumerate(layout.blocks, start=1):
        title = scorecard.TITLE if number == 1 else f"{scorecard.TITLE}, part {number}"
        report.table(title, columns=columns, rows=cells)
    notes = [config.note] if config.note else []
    notes += layout.captions
    if not config.brief:
        notes += score_table.describe_comparison(results, comparison)
        notes += score_table.shorten_notes(scorecard.describe_counts(results))
    if notes:
        report.note(SCORES_NOTE_TITLE, *notes)
    tables = [] if config.brief else confusions.list_short_tables(results, _REPORT_WIDTH)
    for title, (columns, cells) in tables:
        report.table(title, columns=columns, rows=cells)
    report.warn("Warnings of benchmarks", *scorecard.warnings_of(results, config.fixes))


def _read_records(config: LeaderboardConfig, task: Task) -> Iterator[tuple[str, list[Record]]]:
    """Yield the name and the records of each model, which are read one model at a time."""
    read_model_name = functools.cache(lambda url: read_header(url)["model"]["name"])
    for name, sources in (config.details or {}).items():
        pieces = [piece for source in sources for piece in task.inputs(source)]
        checkpoint = (config.checkpoints or {}).get(name)
        if checkpoint is not None:
            pieces = [piece for piece in pieces if read_model_name(piece.url) == checkpoint]
        yield name, [record for piece in pieces for record in read_details(piece)[1]]


def _read_results(config: LeaderboardConfig, task: Task) -> dict[str, Mapping[str, Any]]:
    """Return the results of each model, by its name."""
    input_names = {source for sources in config.sources.values() for source in sources} or {"results"}
    results_by_input = {
        source: [storage.read_json(piece.url) for piece in task.inputs(source)] for source in input_names
    }
    if not config.models:
        return {model_of(result): result for result in results_by_input["results"]}
    results = {}
    for name, sources in config.sources.items():
        checkpoint = (config.checkpoints or {}).get(name)
        parts = []
        for source in sources:
            candidates = results_by_input[source]
            if checkpoint is not None:
                candidates = [result for result in candidates if result["model"]["name"] == checkpoint]
            if len(candidates) != 1:
                raise InputError(
                    "each input of a model must hold exactly one results file",
                    where=f"models.{name}",
                    expected="results.json of one evaluation",
                    got=f"{len(candidates)} files in {source}",
                )
            parts += candidates
        results[name] = scorecard.joined(parts)
    return results


def model_of(result: Mapping[str, Any]) -> str:
    """Return the display name of the model that a result belongs to.

    >>> names = [("step-000500", 500), ("", 500), ("llama", None)]
    >>> [model_of({"model": {"name": name, "step": step}}) for name, step in names]
    ['step-000500', 'step 500', 'llama']
    """
    name = result["model"]["name"]
    step = result["model"]["step"]
    if step and not re.search(rf"step-0*{step}$", name):
        name = f"{name} step {step}".strip()
    return name or "model"


def board_of(results: Mapping[str, Mapping[str, Any]], config: LeaderboardConfig) -> list[LeaderboardEntry]:
    """Return the leaderboard, best model first, given the content of each model's ``results.json``.

    Raises:
        ConfigError: no result has the metric.
        IdentityError: the results come from different items or prompts.
        InputError: the models share no benchmark.
    """
    check_comparable(list(results.values()))
    scores = {name: scores_of(result, config.metric) for name, result in results.items()}
    core_means = None if config.metric else scorecard.centered_means(results)
    # The sizes of the benchmarks whose primary metric is a proportion. They do not apply to CORE's mean.
    num_items = {
        row.benchmark: row.num_items
        for row in scorecard.list_primary_rows(results)
        if row.is_share and row.num_items
    }
    return rank_models(scores, config, core_means, None if core_means else num_items)


def plain(board: Iterable[LeaderboardEntry]) -> list[dict[str, Any]]:
    """Convert the leaderboard to JSON values."""
    return [
        {
            "model": entry.name,
            "places": [entry.first, entry.last],
            "mean": entry.mean.value,
            "stderr": entry.mean.stderr,
            "scores": {name: [score.value, score.stderr] for name, score in entry.scores.items()},
        }
        for entry in board
    ]


def table_of(board: Sequence[LeaderboardEntry]) -> tuple[list[str], list[list[str]]]:
    """Return the column headings and the rows of the leaderboard, with scores in percent."""
    benchmarks = sorted({name for entry in board for name in entry.scores})
    rows = []
    for entry in board:
        scores = [percent(entry.scores[name]) if name in entry.scores else "–" for name in benchmarks]
        rows.append([_rank_range(entry), entry.name, percent(entry.mean), *scores])
    return ["place", "model", "mean", *(name.replace("_", " ") for name in benchmarks)], rows


def _rank_range(entry: LeaderboardEntry) -> str:
    return str(entry.first) if entry.first == entry.last else f"{entry.first}–{entry.last}"


def scores_of(result: Mapping[str, Any], metric: str = "") -> dict[str, Estimate]:
    """Return a model's score on each benchmark, by ``metric`` or else by the primary metric.

    A benchmark that is split into subtasks gets the score of their group.
    """
    entries = {**result["tasks"], **result["groups"]}
    scores = {}
    for name in benchmarks_of(result):
        score = entries[name]["metrics"].get(metric) if metric else primary_score(entries[name])
        if score is not None:
            scores[name] = Estimate(value=score["value"], stderr=score["stderr"])
    return scores


def rank_models(
    scores: Mapping[str, Scores],
    config: LeaderboardConfig,
    means: Scores | None = None,
    num_items: Mapping[str, int] | None = None,
) -> list[LeaderboardEntry]:
    """Rank models by their mean score, and return the leaderboard with the best model first.

    ``means`` replaces the plain mean of each model. ``num_items`` gives the sizes of the benchmarks whose
    scores are proportions. With it, a mean of exactly 0 or 1 gets Wilson's interval.

    Raises:
        ConfigError: no result has the metric.
        InputError: the models share no benchmark.
    """
    if not any(scores.values()):
        raise ConfigError(
            "no result has this metric", where="metric", got=config.metric or "the primary metric"
        )
    shared_benchmarks = sorted(set.intersection(*(set(model_scores) for model_scores in scores.values())))
    if not shared_benchmarks:
        raise InputError("the models have no benchmark in common", where="models", got=", ".join(scores))
    means = means or {
        name: mean_of([model_scores[benchmark] for benchmark in shared_benchmarks])
        for name, model_scores in scores.items()
    }

    # One benchmark of the effective size would be as precise as the mean. It stays 0 if a size is unknown.
    effective_size = 0.0
    if num_items and all(name in num_items for name in shared_benchmarks):
        effective_size = len(shared_benchmarks) ** 2 / sum(1 / num_items[name] for name in shared_benchmarks)
    intervals = {name: _find_limits(mean, effective_size, config.confidence) for name, mean in means.items()}

    # A model is significantly better than another if their intervals do not overlap.
    board = []
    for name, model_scores in scores.items():
        low, high = intervals[name]
        num_better = sum(other_low > high for other_low, _ in intervals.values())
        num_worse = sum(other_high < low for _, other_high in intervals.values())
        entry = LeaderboardEntry(
            name=name,
            first=1 + num_better,
            last=len(scores) - num_worse,
            mean=means[name],
            scores=model_scores,
            limits=(low, high),
        )
        board.append(entry)
    return sorted(board, key=lambda entry: (-entry.mean.value, entry.name))


def _find_limits(mean: Estimate, num_items: float, confidence: float) -> tuple[float, float]:
    """Return the confidence interval of a mean. Without a standard error, both ends are the mean."""
    ends = extreme_interval(mean, num_items, confidence) or interval(mean, confidence)
    return ends or (mean.value, mean.value)


def page(
    board: Sequence[LeaderboardEntry],
    config: LeaderboardConfig,
    results: scorecard.Models | None = None,
    comparison: Comparison | None = None,
    searches: clean_table.Searches | None = None,
) -> Html:
    """Return the leaderboard as an HTML page. With ``results``, the page also has the scorecard."""
    benchmarks = sorted({name for entry in board for name in entry.scores})
    table = _render_table(board, benchmarks, config.confidence)
    note = _explain_table(config, results, comparison)
    curves = Report()
    step_curves.draw_step_curves(results or {}, config.curves or {}, curves)
    body = [
        _STYLE,
        tag("header", tag("p.kicker", "tokenmill"), tag("h1", shorten_title(config.title))),
        card(
            f"{_count(len(board), 'model')}, {_count(len(benchmarks), 'benchmark')}",
            join(tag("p.quiet", note), tag("div.scroll", table)) if board else Html(),
        ),
        score_table.build_sections(results, comparison or Comparison(), config.fixes) if results else Html(),
        clean_table.build_section(searches or {}),
        card(step_curves.TITLE, figure_grid(curves.figures)),
        _SCRIPT,
    ]
    return full_page(shorten_title(config.title), body)


def _render_table(board: Sequence[LeaderboardEntry], benchmarks: Sequence[str], confidence: float) -> Html:
    """Return the sortable table. Its fourth column has no heading, and draws each mean's interval."""
    headings = ["place", "model", "mean", "", *(name.replace("_", " ") for name in benchmarks)]
    intervals = [entry.limits or _find_limits(entry.mean, 0, confidence) for entry in board]
    # All intervals are drawn on one axis, which spans them all.
    axis = (min((low for low, _ in intervals), default=0), max((high for _, high in intervals), default=0))
    rows = (
        _render_row(entry, benchmarks, _draw_interval(entry.mean.value, bounds, axis))
        for entry, bounds in zip(board, intervals, strict=True)
    )
    heading_cells = join(*(tag("th", tag("button", name) if name else "") for name in headings))
    return tag("table", join(tag("thead", tag("tr", heading_cells)), tag("tbody", *rows)))


def _explain_table(
    config: LeaderboardConfig, results: scorecard.Models | None, comparison: Comparison | None
) -> str:
    """Return the note above the table, which says how to read it."""
    note = (
        f"{config.metric.replace('_', ' ') or 'the primary metric of each benchmark'}, in percent, with "
        f"standard errors; lines are {config.confidence:.0%} confidence intervals of the mean. "
        "Models whose ranges of places overlap do not differ significantly. Click a column to sort."
    )
    if results and not config.metric and scorecard.centered_means(results):
        note += " The mean is that of CORE's centered accuracies."
    if comparison and comparison.differences:
        note += (
            " The ranking does not take into account that all models answered the same items, but the "
            "paired differences below do."
        )
    return note


def shorten_title(title: str) -> str:
    """Replace the paths of stored Python tables in a title with the names of those tables.

    >>> shorten_title("core and a/b.csv, /runs/x/objects/tasks_news-084395dfa6f7e10ea035/news.jsonl")
    'core and a/b.csv, news'
    """
    return _STORED_TABLE.sub(r"\1", title)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _render_row(entry: LeaderboardEntry, benchmarks: Iterable[str], interval_drawing: Html) -> Html:
    """Return a model's HTML table row. Each cell carries the value by which its column sorts."""
    cells = [
        tag("td", _rank_range(entry), data_value=str(entry.first)),
        tag("td", entry.name, data_value=entry.name),
        tag("td", percent(entry.mean), data_value=str(entry.mean.value)),
        tag("td", interval_drawing, data_value=entry.mean.value),
    ]
    for name in benchmarks:
        if name in entry.scores:
            cells.append(tag("td", percent(entry.scores[name]), data_value=str(entry.scores[name].value)))
        else:
            cells.append(tag("td", "–", data_value="-1"))
    return tag("tr", *cells)


def _draw_interval(value: float, bounds: tuple[float, float], axis: tuple[float, float]) -> Html:
    """Draw the interval ``bounds`` as a line with a dot at ``value``. ``axis`` is the range that is shown."""
    low, high = bounds
    axis_start, axis_end = axis
    axis_length = (axis_end - axis_start) or 1.0

    def to_pixels(score: float) -> float:
        return round(6 + (_WIDTH - 12) * (score - axis_start) / axis_length, 1)  # with margins of 6 pixels

    y = _HEIGHT / 2
    return tag(
        "svg",
        tag("line.curve.c0", x1=to_pixels(low), x2=to_pixels(high), y1=y, y2=y),
        tag("circle.dot.c0", cx=to_pixels(value), cy=y, r="4"),
        width=_WIDTH,
        height=_HEIGHT,
        aria_hidden="true",
    )
