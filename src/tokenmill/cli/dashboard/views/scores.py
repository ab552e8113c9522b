"""The scores view of the web UI: a table of all evaluated models and benchmarks.

Each score is shown with its standard error, and links to the benchmark's items. ``dashboard.views.frame``
renders this view, and the curves and items views reuse its helpers.
"""

import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.api.evaluation_results import port_files, read_result
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.score_labels import (
    GivenNames,
    describe_setup,
    format_score,
    format_value,
    is_share,
)
from tokenmill.cli.dashboard.trainings import has_curves, label_of
from tokenmill.errors import FormatError, StorageError
from tokenmill.evaluation.analysis.leaderboard import model_of
from tokenmill.evaluation.analysis.scorecard import benchmarks_of, find_row, primary_score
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

    def format_score(self, task: str) -> str:
        """Format the primary score of a task or a task group, or return "" if it has none."""
        score = main_score(self.entries[task])
        return format_score(score, in_percent=is_share(self.results, task)) if score else ""

    def address(self, task: str) -> str:
        """Return the URL of the page with a task's items, or with a group's tasks."""
        return Query().address(run=self.run.name, view="items", job=self.job, model=self.name, task=task)


def render(runs: Sequence[OpenRun], query: Query) -> list[Html]:
    """Return the table of scores."""
    return [render_score_table(runs) or section("Scores", note("No job here has scores yet."))]


def render_evaluations(catalog: RunCatalog, run: OpenRun) -> Html:
    """Render the scores that other runs computed for this run's models, and the command to add more."""
    if not any(has_curves(run, job) for job in run.now.jobs):
        return join()
    summaries = catalog.summaries()
    index = catalog.index_scores()
    models = catalog.facts(summaries[run.name]).models if run.name in summaries else ()
    rows = [
        [
            link(found.origin.run, Query().address(run=found.origin.run, view="scores")),
            label_of(model.job if len(models) > 1 else "", found.mark or "result"),
            measure.benchmark,
            format_value(found.score.value, in_percent=found.score.is_share),
        ]
        for model in models
        for measure, scores in index.find(model.weights).items()
        for found in scores
        if found.score.is_primary and found.origin.run != run.name
    ]
    command = tag("code", f"tokenmill evaluate {shlex.quote(run.url)} --tasks FILE")
    if rows:
        scores_table = table(["run", "weights", "benchmark", "score"], rows, "scores")
    else:
        scores_table = note("No other run in the served folders has evaluated these models.")
    return section(
        "Evaluations in other runs",
        scores_table,
        tag("p", "To start an evaluation, pass a file of test rows or a benchmark's name: ", command),
    )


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


def render_score_table(runs: Sequence[OpenRun]) -> Html:
    """Render the table of scores by model and benchmark, or nothing if there are no results."""
    by_run = {run.name: find_scored_models(run) for run in runs}
    models = [model for run_models in by_run.values() for model in run_models]
    if not models:
        return join()
    benchmarks = sorted({name for model in models for name in benchmarks_of(model.results)})
    columns = [_build_column(name, models) for name in benchmarks]
    labels = [
        label_of(run if len(runs) > 1 else "", name)
        for run, run_models in by_run.items()
        for name in label_models(run_models)
    ]
    # Models are the rows, unless there are more benchmarks than models. Then the table is transposed.
    head, *rows = zip(["model", *labels], *columns, strict=True)
    if len(benchmarks) > len(models):
        head, *rows = [("benchmark", *labels), *map(tuple, columns)]
    remark = "Each score shows its standard error and links to its items. The best score is bold."
    return section("Scores", table(head, rows, "scores"), note(remark))


def _build_column(benchmark: str, models: Sequence[ScoredModel]) -> list[object]:
    """Return the heading of a benchmark, and the cell of each model."""
    entries = [model.entries.get(benchmark) for model in models]
    scores = [main_score(entry) if entry else {} for entry in entries]
    # A benchmark without a primary score is a text corpus, which is scored in bits per byte.
    is_text = any(entry and primary_score(entry) is None for entry in entries)
    values = [score["value"] for score in scores if score]
    setups = {describe_setup(model.results, benchmark) for model in models if benchmark in model.entries}
    # A best score is marked only among several models that were scored on the same items and prompts.
    choose_best = min if is_text else max
    best = choose_best(values) if len(values) > 1 and len(setups) == 1 else None
    heading = join(
        benchmark,
        note("bits per byte; lower is better")
        if is_text
        else _render_metric_note(next(filter(None, entries))),
        _render_item_count(benchmark, models, "text" if is_text else "item"),
        note("not comparable: items or prompts differ") if len(setups) > 1 else "",
    )
    cells: list[object] = []
    for model, score in zip(models, scores, strict=True):
        if not score:
            cells.append("")
            continue
        element = "b" if score["value"] == best else "span"
        cells.append(link(tag(element, model.format_score(benchmark)), model.address(benchmark)))
    return [heading, *cells]


def _render_item_count(benchmark: str, models: Sequence[ScoredModel], unit: str) -> Html:
    """Render the number of a benchmark's items, or one number for each model if they differ."""
    counts = [
        find_row(model.results, benchmark).num_items or 0 for model in models if benchmark in model.entries
    ]
    if len(set(counts)) > 1:
        return note(", ".join(f"{count:,}" for count in counts), f" {unit}s")
    return note(counted(counts[0], unit)) if counts[0] else join()


def _render_metric_note(entry: Mapping[str, Any]) -> Html:
    """Render the name of a benchmark's primary metric, and the score of random guessing if known."""
    score = primary_score(entry)
    name = next((name for name, metric in entry["metrics"].items() if metric is score), "mean of its tasks")
    baseline = entry.get("random_baseline")
    chance = f"; chance {format_value(baseline, in_percent=True)}" if baseline else ""
    return note(name.replace("_", " "), chance)
