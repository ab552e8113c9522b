"""The scores view of the web UI: a table of all evaluated models and benchmarks.

The table has the scores that the shown runs hold, and those that other runs have computed for their models.
All are ``MeasuredScore`` values, as on the start page. ``dashboard.views.frame`` renders this view, and the
curves and items views reuse its helpers.
"""

import functools
import itertools
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.api.evaluation_results import port_files, read_result
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.experiments.score_index import FoundScore
from tokenmill.cli.dashboard.experiments.stored_scores import (
    BenchmarkMeasure,
    MeasuredScore,
    find_best,
    list_scores,
    title_measures,
)
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.score_labels import (
    GivenNames,
    format_score,
    format_value,
    is_share,
)
from tokenmill.cli.dashboard.trainings import has_curves, label_of
from tokenmill.errors import FormatError, StorageError
from tokenmill.evaluation.analysis.leaderboard import model_of
from tokenmill.evaluation.analysis.scorecard import primary_score
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.reporting.markup import Html, join, link, note, section, table, tag
from tokenmill.run_folder.reporting.units import counted

_TEXT_METRIC = "bits_per_byte"


@dataclass(frozen=True, kw_only=True)
class ScoredModel:
    """One model's evaluation results, with the run and the job that produced them."""

    run: OpenRun
    job: str
    results: Mapping[str, Any]

    @property
    def name(self) -> str:
        """The model's name within its job."""
        return model_of(self.results)

    @property
    def entries(self) -> Mapping[str, Any]:
        """The results of the model's tasks and task groups, by name."""
        return {**self.results["tasks"], **self.results["groups"]}

    @property
    def digest(self) -> str:
        """The checksum of the scored checkpoint's index. Empty if the model was not a checkpoint."""
        return self.results["model"].get("digest") or ""

    @functools.cached_property
    def primary_scores(self) -> list[MeasuredScore]:
        """The score of each benchmark's first metric."""
        return [score for score in list_scores(self.results) if score.is_primary]

    def format_score(self, task: str) -> str:
        """Format the primary score of a task or a task group, or return "" if it has none."""
        score = main_score(self.entries[task])
        return format_score(score, in_percent=is_share(self.results, task)) if score else ""

    def address(self, task: str) -> str:
        """Return the URL of the page with a task's items, or with a group's tasks."""
        return Query().address(run=self.run.name, view="items", job=self.job, model=self.name, task=task)


@dataclass(frozen=True, kw_only=True)
class _ScoreRow:
    """One model's scores in the table, each with the URL of its items."""

    label: str
    cells: dict[BenchmarkMeasure, tuple[MeasuredScore, str]] = field(default_factory=dict)
    other_runs: set[str] = field(default_factory=set)
    """The runs that hold the scores, if they are not among the shown runs."""


def render(catalog: RunCatalog, runs: Sequence[OpenRun], query: Query) -> list[Html]:
    """Return the table of scores, and the command that evaluates the runs' models."""
    missing = note("No evaluation in the served folders has scored a model here yet.")
    parts = [render_score_table(catalog, runs) or section("Scores", missing)]
    urls = [run.url for run in runs if any(has_curves(run, job) for job in run.now.jobs)]
    if urls:
        command = tag("code", f"tokenmill evaluate {shlex.join(urls)} --tasks FILE")
        parts.append(
            note("To start an evaluation, pass a file of test rows or a benchmark's name: ", command)
        )
    return parts


def find_scored_models(run: OpenRun) -> list[ScoredModel]:
    """Return the evaluated models of a run, including results so far of a job that is still running."""
    models: dict[tuple[str, str], ScoredModel] = {}
    for job in run.now.jobs:
        for digest, model in _read_models(run, job).items():
            # A job that merges a single shard outputs the same file as that shard, so skip the duplicate.
            if not any((parent, digest) in models for parent in run.now.lineage(job)):
                models[job, digest] = model
    names = _name_models(run)
    return sorted(
        models.values(), key=lambda model: names.find_position(names.find(model.job, model.results))
    )


def label_models(models: Sequence[ScoredModel]) -> list[str]:
    """Return a label for each evaluated model of one run.

    The label is the name that the user gave the model. If that name is missing or not unique, the label is
    the job's name and the model's name within the job.
    """
    if not models:
        return []
    names = _name_models(models[0].run)
    given_names = [names.find(model.job, model.results) for model in models]
    counts = Counter(given_names)
    return [
        name if name and counts[name] == 1 else label_of(model.job, model.name)
        for model, name in zip(models, given_names, strict=True)
    ]


def _name_models(run: OpenRun) -> GivenNames:
    return GivenNames(run.now.record["recipe"], read_kinds(run.now.record))


def _read_models(run: OpenRun, job: str) -> dict[str, ScoredModel]:
    """Read the files in a job's output ``results``, and return the models by the file's digest."""
    now = run.now
    folder = now.folder(job)

    def list_files() -> dict[str, str]:
        files = {} if "results" in released_ports(folder.url) else port_files(folder, "results")
        return {digest: url for digest, url in files.items() if url.endswith(".json")}

    is_running = now.jobs[job].status.state == "running"
    files = list_files() if is_running else run.remember(("result files", job), now.stage(job), list_files)
    if not files:
        return {}
    # `known` is a cached dict that is updated in place, so each result file is read only once.
    known: dict[str, ScoredModel | None] = run.remember(("results", job), folder.url, dict)
    for digest in files.keys() - known.keys():
        try:
            known[digest] = ScoredModel(run=run, job=job, results=read_result(files[digest]))
        except (FormatError, StorageError):
            if folder.job.kind.is_built_in:
                raise
            known[digest] = None  # a custom job may write anything to an output named "results"
    return {digest: model for digest in files if (model := known[digest])}


def main_score(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the value and standard error of a task's or group's main metric, or {} if it has none."""
    score = primary_score(entry) or entry["metrics"].get(_TEXT_METRIC)
    return dict(score) if score and score["value"] is not None else {}


def render_score_table(catalog: RunCatalog, runs: Sequence[OpenRun]) -> Html:
    """Render the table of scores by model and benchmark, or nothing if there are no results."""
    index = catalog.index_scores()
    shown_runs = {run.name for run in runs}
    rows = []
    for run in runs:
        prefix = run.name if len(runs) > 1 else ""
        scored_models = find_scored_models(run)
        rows += _list_own_rows(scored_models, prefix)
        # Another run may have scored the same weights with the same result, which is shown only once.
        own_scores = {(model.digest, score) for model in scored_models for score in model.primary_scores}
        models = catalog.trained_models(run.name)
        for model in models:
            other_scores = [
                found
                for found in itertools.chain.from_iterable(index.find(model.weights).values())
                if found.origin.run not in shown_runs
                and (found.origin.stored.digest, found.score) not in own_scores
            ]
            rows += _list_other_rows(other_scores, label_of(prefix, model.job if len(models) > 1 else ""))
    titles = title_measures(dict.fromkeys(measure for row in rows for measure in row.cells))
    if not titles:
        return join()
    columns = [_build_column(measure, title, rows) for measure, title in titles.items()]
    labels = [row.label for row in rows]
    # Models are the rows, unless there are more benchmarks than models. Then the table is transposed.
    head, *lines = zip(["model", *labels], *columns, strict=True)
    if len(columns) > len(rows):
        head, *lines = [("benchmark", *labels), *map(tuple, columns)]
    remark = "Each score shows its standard error and links to its items. The best score is bold."
    other_runs = sorted({name for row in rows for name in row.other_runs})
    links = Html(", ".join(link(name, Query().address(run=name, view="scores")) for name in other_runs))
    origin = note("Evaluated in other runs: ", links) if links else ""
    return section("Scores", table(head, lines, "scores"), note(remark), origin)


def _list_own_rows(models: Sequence[ScoredModel], prefix: str) -> list[_ScoreRow]:
    """Return a row for each result that a run holds. Its label begins with ``prefix``."""
    rows = []
    for model, name in zip(models, label_models(models), strict=True):
        row = _ScoreRow(label=label_of(prefix, name))
        for score in model.primary_scores:
            row.cells[score.measure] = (score, model.address(score.measure.benchmark))
        rows.append(row)
    return rows


def _list_other_rows(scores: Sequence[FoundScore], label: str) -> list[_ScoreRow]:
    """Return the rows for a model's scores from runs that are not shown, with the final weights first.

    Scores of the same weights share a row, unless it already has a score of their measure.
    """
    rows: list[_ScoreRow] = []
    for found in sorted(scores, key=lambda found: (bool(found.mark), found.origin.stored.step or 0)):
        if not found.score.is_primary:
            continue
        measure = found.score.measure
        row_label = label_of(label, found.mark) or "result"
        row = next((row for row in rows if row.label == row_label and measure not in row.cells), None)
        if row is None:
            row = _ScoreRow(label=row_label)
            rows.append(row)
        row.cells[measure] = (found.score, found.address)
        row.other_runs.add(found.origin.run)
    return rows


def _build_column(measure: BenchmarkMeasure, title: str, rows: Sequence[_ScoreRow]) -> list[object]:
    """Return the heading of a measure, and the cell of each row."""
    scores = [row.cells[measure][0] for row in rows if measure in row.cells]
    best = find_best(scores)
    in_percent = all(score.is_share for score in scores)
    heading = join(
        title,
        _render_metric_note(scores[0]),
        note(counted(scores[0].num_items, "item")) if scores[0].num_items else "",
        note("a numbered benchmark has other items or prompts") if title != measure.benchmark else "",
    )
    cells: list[object] = [heading]
    for row in rows:
        if measure not in row.cells:
            cells.append("")
            continue
        score, address = row.cells[measure]
        text = format_score({"value": score.value, "stderr": score.stderr}, in_percent=in_percent)
        cells.append(link(tag("b" if score.value == best else "span", text), address))
    return cells


def _render_metric_note(score: MeasuredScore) -> Html:
    """Render the name of a score's metric, its direction, and the score of random guessing if known."""
    parts = [score.measure.metric.replace("_", " ")]
    if score.is_lower_better:
        parts.append("lower is better")
    if score.random_baseline:
        parts.append(f"chance {format_value(score.random_baseline, in_percent=True)}")
    return note("; ".join(parts))
