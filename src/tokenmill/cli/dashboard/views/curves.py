"""The Curves view of the UI: the legend, the controls, and the containers for the charts.

The page's script draws the charts. With several training jobs, their scores and differing options follow.
"""

from collections.abc import Sequence
from dataclasses import asdict

from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.series import AXIS_COLUMNS, DEFAULT_SMOOTHING, MAX_SMOOTHING
from tokenmill.cli.dashboard.trainings import ShownTraining, TrainingChoice, choose_trainings
from tokenmill.cli.dashboard.views.differences import render_differences
from tokenmill.cli.dashboard.views.scores import render_score_table
from tokenmill.operations.training_labels import goodput_label, progress_label
from tokenmill.run_folder.reporting.markup import Html, choices, join, note, section, tag

_NUM_COLOURS = 8
_SWITCHES = {"logx": "log x", "logy": "log y", "all": "all metrics"}
_HELP = "Drag to zoom, and double-click to zoom out."
_SAMPLES_HELP = "Click a point to see the samples of its step."
_EPISODES_HELP = "Click a point to see the best and the worst episode near its step."


def render(catalog: RunCatalog, runs: Sequence[OpenRun], query: Query) -> list[Html]:
    """Return the view's HTML parts, with empty containers that the page's script fills."""
    choice = choose_trainings(runs, query)
    parts = [section("Curves", note("No training job has started its steps yet."))]
    if choice.trainings:
        has_samples = any(training.has_samples for training in choice.trainings)
        has_episodes = any(training.has_episodes for training in choice.trainings)
        hints = [_HELP]
        if has_samples:
            hints.append(_SAMPLES_HELP)
        if has_episodes:
            hints.append(_EPISODES_HELP)
        parts = [
            _render_legend(choice, query),
            _render_controls(has_samples=has_samples or has_episodes),
            tag(
                "section",
                tag("div", id="chart-notes"),
                tag("div", id="charts", data_job=choice.origin),
                note(" ".join(hints)),
            ),
            tag("div", id="samples"),
        ]
    if len(runs) > 1 or len(choice.trainings) > 1:
        parts += [render_score_table(catalog, runs), render_differences(runs, choice.trainings)]
    return parts


def _render_controls(*, has_samples: bool) -> Html:
    axes = tag("select", *(tag("option", axis) for axis in AXIS_COLUMNS), name="x")
    slider = tag(
        "input", type="range", name="smooth", min=0, max=MAX_SMOOTHING, step=0.25, value=DEFAULT_SMOOTHING
    )
    switches = (
        tag("label", tag("input", type="checkbox", name=name, value=1), label)
        for name, label in _SWITCHES.items()
    )
    step = tag("input", type="number", name="step", min=1)
    return tag(
        "div.controls",
        tag("label", "x axis", axes),
        tag("label", "smoothing", slider),
        *switches,
        tag("label", "samples of step", step) if has_samples else "",
        tag("button", "Zoom out", id="zoom-out", hidden=True),
    )


def _render_legend(choice: TrainingChoice, query: Query) -> Html:
    """Render the job selector, with a single training job's progress or a legend of several jobs."""
    base_query = query.only("run", "view", "x", "smooth", *_SWITCHES)
    job_selector = choices(
        {origin: base_query.address(job=origin) for origin in choice.origins}, choice.origin
    )
    if len(choice.trainings) == 1:
        return join(job_selector, _render_progress(choice.trainings[0]))
    hidden = set(query.values("hide"))
    legend_entries = (
        tag(
            "a.off" if training.label in hidden else "a",
            tag(f"i.key.c{index % _NUM_COLOURS}.dash{index // _NUM_COLOURS % 3}"),
            training.label,
            href=query.address(hide=sorted(hidden ^ {training.label})),
            title="Hide or show its curves",
        )
        for index, training in enumerate(choice.trainings)
    )
    return join(job_selector, tag("div.legend", *legend_entries))


def _render_progress(training: ShownTraining) -> Html:
    """Render a training job's progress and goodput, and its message if it has failed or stopped."""
    view = training.run.now.jobs[training.job]
    failure = tag("pre.problem", view.status.message) if view.status.state in ("failed", "stopped") else ""
    if view.training is None:
        return join(failure)
    values = asdict(view.training)
    if view.status.state == "complete":  # a complete job's view is cached, so its age would be stale
        values["checkpoint_age_seconds"] = None
    return join(note(f"{training.job}: {progress_label(values)}; {goodput_label(values)}"), failure)
