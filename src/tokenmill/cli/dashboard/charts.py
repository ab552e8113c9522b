"""Compute the data for the UI's charts from the curves of training jobs.

``dashboard.app`` calls this module for the route ``api/charts``. Curves are read incrementally, and kept in
memory up to a limit.
"""

import threading
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.series import SeriesOptions, build_series, read_options
from tokenmill.cli.dashboard.trainings import ShownTraining
from tokenmill.operations.curves.figures import choose_charts
from tokenmill.operations.curves.labels import HELDOUT_PREFIX, place_heldout
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.subscriptions import read_scores

_MAX_IDLE_BYTES = 100_000_000
"""Memory limit for the curves that no page is following. A million steps take about this much."""
_KEEP_SECONDS = 120.0
"""Seconds for which a growing curve is kept regardless of its size, since each poll needs it again."""
_PARSE_SECONDS = 0.2
"""Time limit in one request for parsing the logged steps of a job without curve files.

After it, the page shows the steps that have been read so far.
"""


class ChartSource:
    """Reads and caches the curves for all open pages. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._readers: dict[tuple[str, float], tuple[CurveReader, float]] = {}
        """Each job's reader with the time until which it is safe from eviction, least recently used first."""

    def charts(self, trainings: Sequence[ShownTraining], query: Query) -> dict[str, Any]:
        """Return the list of charts, the points of each training job that is not hidden, and notes."""
        options = read_options(query, len(trainings))
        shown = []
        notes = []
        for colour, training in enumerate(trainings):
            if training.label not in query.values("hide"):
                series = self._get_series(training, options)
                names = {"label": training.label, "run": training.run.name, "job": training.job}
                shown.append({**series, **names, "colour": colour})
                notes += _list_notes(training.label, series, options)
                # Read unfinished curves one at a time, or they would evict each other from memory.
                if series["is_behind"]:
                    break
        charts = _group_charts(sorted({metric for series in shown for metric in series["lines"]}))
        is_behind = any(series["is_behind"] for series in shown)
        return {"charts": charts, "trainings": shown, "notes": notes, "is_behind": is_behind}

    def _get_series(self, training: ShownTraining, options: SeriesOptions) -> dict[str, Any]:
        """Return the cached points of a training job, and update them if the job has made progress."""
        now = training.run.now
        key = ("series", training.job, options)
        view = now.jobs[training.job]
        scores = read_scores(now.folder(training.job).url)  # they may arrive after the job has ended
        version = (now.stage(training.job), view.status.message, view.training and view.training.step, scores)
        # The cache entry starts as an empty dict, which is filled in place below.
        cached_series: dict[str, Any] = training.run.remember(key, version, dict)
        with self._lock:
            if not cached_series or cached_series["is_behind"]:
                reader = self._get_reader(training)
                checkpoint_steps = sorted(
                    {saved.step for saved in TrainingHistory(now.folder(training.job)).checkpoints}
                )
                curves = reader.poll(_PARSE_SECONDS)
                cached_series.update(
                    build_series(curves, options, checkpoint_steps), num_rows=curves.num_rows
                )
                cached_series.update(is_behind=reader.is_behind, problems=list(reader.problems.values()))
            return dict(cached_series)

    def _get_reader(self, training: ShownTraining) -> CurveReader:
        """Return the curve reader of a training job, and evict idle readers that exceed the memory limit."""
        now = training.run.now
        folder = now.folder(training.job)
        key = (folder.url, now.record["created"])
        reader = self._readers.pop(key)[0] if key in self._readers else CurveReader(folder)
        idle_keys = [
            other_key for other_key, (_, kept_until) in self._readers.items() if kept_until < time.monotonic()
        ]
        while sum(self._readers[idle_key][0].num_bytes for idle_key in idle_keys) > _MAX_IDLE_BYTES:
            del self._readers[idle_keys.pop(0)]
        is_growing = reader.is_behind or now.jobs[training.job].status.state == "running"
        self._readers[key] = (reader, time.monotonic() + _KEEP_SECONDS if is_growing else 0.0)
        return reader


def _group_charts(metrics: Sequence[str]) -> list[dict[str, Any]]:
    """Return a chart for each metric. Held-out variants join their metric's chart, under ``heldout``."""
    charts: dict[str, dict[str, Any]] = {}
    for chart in choose_charts(metrics):
        base, label = place_heldout(chart.metric)
        if chart.metric.startswith(HELDOUT_PREFIX) and base in charts:
            charts[base]["heldout"][chart.metric] = label
        else:
            charts[chart.metric] = {**asdict(chart), "heldout": {}}
    return list(charts.values())


def _list_notes(label: str, series: dict[str, Any], options: SeriesOptions) -> list[str]:
    """Return the notes on a job's curves: read errors, and steps that are not shown."""
    notes = list(series["problems"])
    if series["is_behind"]:
        notes.append(f"{label} is still being read; these are its first {series['num_rows']:,} logged steps.")
    if count := series["num_unplaced"]:
        notes.append(
            f"{label} has not recorded the {options.axis} of {count:,} steps; "
            "to see them, choose `step` as the x axis."
        )
    return notes
