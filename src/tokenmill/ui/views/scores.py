"""The scores of all evaluated models with their standard errors; each leads to its items."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.api.evaluation_results import port_files, read_result
from tokenmill.errors import FormatError, StorageError
from tokenmill.evaluation.analysis.leaderboard import model_of
from tokenmill.evaluation.analysis.scorecard import benchmarks_of, primary_score
from tokenmill.evaluation.results import show
from tokenmill.executors.quota.marks import released_ports
from tokenmill.html.markup import Html, join, link, note, section, table, tag
from tokenmill.ui.open_run import OpenRun
from tokenmill.ui.query import Query
from tokenmill.ui.trainings import label_of

__all__: list[str] = []

_TEXT_METRIC = "bits_per_byte"


@dataclass(frozen=True, kw_only=True)
class ScoredModel:
    """The results of a model in a job."""

    run: OpenRun
    job: str
    results: Mapping[str, Any]

    @property
    def name(self) -> str:
        """The model's name within its job."""
        return model_of(self.results)

    @property
    def entries(self) -> Mapping[str, Any]:
        """Its tasks and groups, by name."""
        return {**self.results["tasks"], **self.results["groups"]}

    def address(self, task: str) -> str:
        """Return the address of a task's items, or of a group's members."""
        return Query().address(run=self.run.name, view="items", job=self.job, model=self.name, task=task)


def render(runs: Sequence[OpenRun], query: Query) -> list[Html]:
    """Return the table of scores."""
    return [render_score_table(runs) or section("Scores", note("No evaluation has results yet."))]


def find_scored_models(run: OpenRun) -> list[ScoredModel]:
    """Return the results of a run, also those that a running training has so far."""
    found: dict[tuple[str, str], ScoredModel] = {}
    for job in run.now.jobs:
        for digest, model in _read_models(run, job).items():
            # The job that merges a single shard repeats that shard's file.
            if not any((parent, digest) in found for parent in run.now.lineage(job)):
                found[job, digest] = model
    return list(found.values())


def _read_models(run: OpenRun, job: str) -> dict[str, ScoredModel]:
    now = run.now
    folder = now.folder(job)

    def list_files() -> dict[str, str]:
        files = {} if "results" in released_ports(folder.url) else port_files(folder, "results")
        return {digest: url for digest, url in files.items() if url.endswith(".json")}

    is_running = now.jobs[job].status.state == "running"
    files = list_files() if is_running else run.remember(("result files", job), now.stage(job), list_files)
    if not files:
        return {}
    known: dict[str, ScoredModel | None] = run.remember(("results", job), folder.url, dict)
    for digest in files.keys() - known.keys():
        try:
            known[digest] = ScoredModel(run=run, job=job, results=read_result(files[digest]))
        except (FormatError, StorageError):
            if folder.job.entry.startswith("tokenmill."):
                raise
            known[digest] = None  # a custom job may give any port this name
    return {digest: model for digest in files if (model := known[digest])}


def main_score(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return value and error of a task's or a group's primary metric; empty if it has none."""
    score = primary_score(entry) or entry["metrics"].get(_TEXT_METRIC)
    return dict(score) if score and score["value"] is not None else {}


def render_score_table(runs: Sequence[OpenRun]) -> Html:
    """Return a row for each model and a column for each benchmark; nothing if there are no results."""
    models = [model for run in runs for model in find_scored_models(run)]
    if not models:
        return join()
    benchmarks = sorted({name for model in models for name in benchmarks_of(model.results)})
    columns = [_column(name, models) for name in benchmarks]
    labels = [label_of(each.run.name if runs[1:] else "", each.job, each.name) for each in models]
    head, *rows = zip(["model", *labels], *columns, strict=True)
    if len(benchmarks) > len(models):
        head, *rows = [("benchmark", *labels), *map(tuple, columns)]
    remark = "Each score has its standard error, and leads to its items. Of several, the best is bold."
    return section("Scores", table(head, rows, "scores"), note(remark))


def _column(benchmark: str, models: Sequence[ScoredModel]) -> list[object]:
    """Return the heading of a benchmark, and the cell of each model."""
    entries = [model.entries.get(benchmark) for model in models]
    scores = [main_score(entry) if entry else {} for entry in entries]
    is_text = any(entry and primary_score(entry) is None for entry in entries)
    values = [score["value"] for score in scores if score]
    setups = {_setup(model, benchmark) for model in models if benchmark in model.entries}
    best = (min if is_text else max)(values) if values[1:] and len(setups) == 1 else None
    heading = join(
        benchmark,
        note("bits per byte; lower is better") if is_text else _metric_note(next(filter(None, entries))),
        note("not comparable: items or prompts differ") if len(setups) > 1 else "",
    )
    cells = [
        link(tag("b" if score["value"] == best else "span", show(score)), model.address(benchmark))
        if score
        else ""
        for model, score in zip(models, scores, strict=True)
    ]
    return [heading, *cells]


def _metric_note(entry: Mapping[str, Any]) -> Html:
    score = primary_score(entry)
    name = next((name for name, each in entry["metrics"].items() if each is score), "mean of its tasks")
    chance = f"; chance {entry['random_baseline']:.2f}" if entry.get("random_baseline") else ""
    return note(name.replace("_", " "), chance)


def _setup(model: ScoredModel, benchmark: str) -> tuple[object, ...]:
    """Return what must be equal for two scores of a benchmark to be compared."""
    entries = model.entries
    tasks = [entries.get(name, {}) for name in entries[benchmark].get("members", [benchmark])]
    return tuple((task.get("digest"), task.get("prompt_version"), task.get("metric")) for task in tasks)
