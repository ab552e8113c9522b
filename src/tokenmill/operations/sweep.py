"""Rank the members of a hyperparameter sweep, and plot their curves.

The report and `tokenmill status` use this module. A sweep makes a *copy* of a recipe's job for each
combination of swept values. That job is the copies' *origin*, and a *member* is one combination. Each origin
gets a table of its copies with the best one marked.

If seeds are swept, copies that differ only in the seed form a group. A table of the groups then comes first,
and only that table names a winner.

The results are read from the job folders each time they are shown. So they are available before all members
have finished, and the same jobs can be ranked by another metric.
"""

import json
import logging
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import nearest
from tokenmill.config.yaml_values import format_value
from tokenmill.errors import TokenmillError
from tokenmill.operations.curves.logged_steps import read_logged_steps
from tokenmill.operations.seeds.groups import describe_verdict, group_seeds, is_seed
from tokenmill.operations.sweep_measures import (
    Measures,
    join_measures,
    name_primary_scores,
    read_followed_scores,
)
from tokenmill.operations.tables import print_heading, print_table
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.jobs.sweep import Sweep, SweptJob, recorded_sweep
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import diverged_jobs, folders_of, read_run
from tokenmill.run_folder.reporting.telemetry import Report

_DEFAULT_METRICS = ("heldout_loss", "loss")
_BITS_PER_BYTE = "heldout.bits_per_byte"
_SCALE_FREE_METRICS = {_BITS_PER_BYTE: "min", "heldout_accuracy": "max", "accuracy": "max"}
"""The default metrics, with their modes, for members whose losses have different scales."""
_PARAMETERS_COUNTER = "model_parameters"
"""Name of the counter in which a pretraining job records its number of parameters."""
_MAX_CURVES = 8
"""Maximum number of curves in a plot, which is the number of available colours."""
_MAX_NAMES = 30
_MAX_LOSS_RISE = 1.5
"""Loss plots omit points above this multiple of the highest initial loss.

Otherwise one diverged curve would make all others look flat.
"""
_log = logging.getLogger("tokenmill")

_Row = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class _Copy:
    """One copy of a swept job, with its state and metrics."""

    name: str
    job: SweptJob
    state: str
    numbers: Mapping[str, float] = field(default_factory=dict)
    """The last value of each metric. If the job kept its best step as its result, later steps are ignored."""
    measures: Mapping[str, float] = field(default_factory=dict)
    """The loss on each validation set, and the primary score of each benchmark."""
    lines: Mapping[str, list[list[float]]] = field(default_factory=dict)
    """The [step, value] points of each metric that may be plotted. Empty if the job has not started."""
    loss_scale: Mapping[str, str] = field(default_factory=dict)
    """The known values that scale the job's loss: its tokenizer, and DPO's ``beta`` and ``loss``."""


def summarise_sweep(run_url: str, states: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the results of a run's sweep as plain values, or None if the run has no sweep.

    The keys are ``metric``, ``mode``, ``figures``, ``rows`` and ``groups``. A row describes one copy of a
    job. It has ``job``, ``origin``, ``values`` (the swept values as text), ``settings`` (the same values with
    their own types), ``overrides``, ``state``, ``value``, ``measures`` (the member's other validation
    losses and scores), ``num_parameters`` and ``is_best``, which marks the best value of any seed. The best
    row of each origin comes first. ``groups`` holds the result of ``group_seeds``
    for each origin that depends on a swept seed.

    Args:
        run_url: the folder of the run.
        states: the state of each job.
    """
    if (sweep := recorded_sweep(read_run(run_url))) is None:
        return None
    diverged = diverged_jobs(run_url)
    copies_by_origin = _read_copies_by_origin(
        run_url, sweep, {**states, **dict.fromkeys(diverged, "diverged")}
    )

    # Choose the metric and the origins to rank. A metric of the form JOB:METRIC ranks only that origin.
    only_origin = ""
    metric = sweep.metric
    if ":" in metric:
        only_origin, _, metric = metric.partition(":")
    candidates = [origin for origin in copies_by_origin if only_origin in ("", origin)]
    known_metrics = {
        name for origin in candidates for copy in copies_by_origin[origin] for name in copy.numbers
    }
    mode = sweep.mode
    differences = [] if metric else _find_scale_differences([copies_by_origin[name] for name in candidates])
    if differences:
        # If no job has such a metric, the members are listed without a winner.
        metric = next((name for name in _SCALE_FREE_METRICS if name in known_metrics), _BITS_PER_BYTE)
        mode = _SCALE_FREE_METRICS[metric]
    elif not metric:
        metric = next((name for name in _DEFAULT_METRICS if name in known_metrics), _DEFAULT_METRICS[0])
    origins_with_metric = [
        origin for origin in candidates if any(metric in copy.numbers for copy in copies_by_origin[origin])
    ]

    # Rank the copies of each origin. If no origin has the metric, still list the copies of the last
    # candidate.
    report = Report()
    rows = []
    seed_groups = []
    all_copies = [copy for copies in copies_by_origin.values() for copy in copies]
    measures = join_measures(run_url, sweep, {copy.name: copy.measures for copy in all_copies})
    for origin in origins_with_metric or candidates[-1:]:
        copies_by_origin[origin] = _rank(copies_by_origin[origin], metric, mode)
        origin_rows = _build_rows(copies_by_origin[origin], metric, all_copies, measures)
        rows += origin_rows
        seed_groups += _add_tables(report, origin_rows, metric, mode)
    for copies in copies_by_origin.values():
        _add_curves(report, copies, metric)

    # Warn about a metric that no job has, and about jobs that a diverged member keeps from running.
    warnings = []
    if not origins_with_metric and any(copy.state == "complete" for copy in copies_by_origin[candidates[-1]]):
        reason = f"The losses are not comparable, since they differ in {', '.join(differences)}. "
        warnings.append((reason if differences else "") + _describe_missing(metric, known_metrics))
    if blocked_jobs := sorted(diverged - sweep.jobs.keys()):
        warnings.append(
            f"These jobs depend on a member that diverged, so they have not run: {', '.join(blocked_jobs)}. "
            "They run once its value is removed from the sweep."
        )
    report.warn("Warnings of the sweep", *warnings)
    return {
        "metric": metric,
        "mode": mode,
        "rows": rows,
        "groups": seed_groups,
        "figures": report.figures,
    }


def list_winners(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return a label and the name of the winning job for each job of the recipe that was swept.

    If seeds are swept, the winner is the best seed of the leading group.
    """
    leading_groups: dict[str, Mapping[str, Any]] = {}
    for group in summary.get("groups", ()):  # a stored report may have none
        leading_groups.setdefault(group["origin"], group)
    rows = [row for row in summary["rows"] if row["is_best"] and row["origin"] not in leading_groups]
    winners = [(f"best {row['origin']}", row["job"]) for row in rows]
    for origin, group in leading_groups.items():
        if group["is_best"]:
            winners.append((f"best {origin}", group["jobs"][0]))
        elif group["num_seeds"]:
            winners.append((f"first {origin} (not shown to be the best)", group["jobs"][0]))
    return winners


def print_sweep(summary: Mapping[str, Any]) -> None:
    """Print the tables of ``summarise_sweep``, with all their rows."""
    for figure in summary["figures"]:
        if figure["kind"] != "table":
            continue
        print_heading(figure["title"])
        cells = [[_format_cell(cell) for cell in row] for row in figure["rows"]]
        if len(figure["columns"]) == 1:
            print("\n".join(f"  {row[0]}" for row in cells))
        else:
            print_table(figure["columns"], cells)


def _format_cell(value: Any) -> str:
    if value is None:
        return "-"
    return f"{value:.6g}" if isinstance(value, float) else str(value)


def _read_copies_by_origin(run_url: str, sweep: Sweep, states: Mapping[str, str]) -> dict[str, list[_Copy]]:
    """Return the copies of each swept job, by that job's name in the recipe."""
    folders = folders_of(run_url)
    copies_by_origin: dict[str, list[_Copy]] = {}
    for name, job in sweep.jobs.items():
        copy = _read_copy(name, job, states[name], folders[name])
        if copy.state not in ("waiting", "planned"):
            metrics = [sweep.metric.split(":", 1)[-1], *_DEFAULT_METRICS, *_SCALE_FREE_METRICS]
            copy = replace(copy, lines=_read_lines(folders[name], metrics))
        copies_by_origin.setdefault(job.origin, []).append(copy)
    return copies_by_origin


def _read_lines(folder: JobFolder, metrics: Sequence[str]) -> dict[str, list[list[float]]]:
    """Read the [step, value] points of some metrics of a job. Unreadable curves give a warning only."""
    from tokenmill.operations.curves.figures import line_points  # both import numpy
    from tokenmill.operations.curves.reading import CurveReader

    try:
        curves = CurveReader(folder).poll()
    except TokenmillError as error:  # the table needs no curves
        _log.warning("a member is missing from the sweep's plot, since %s: %s", error.what, error.where)
        return {}
    return {metric: line_points(curves, metric) for metric in metrics}


def _read_copy(name: str, job: SweptJob, state: str, folder: JobFolder) -> _Copy:
    """Read a copy's counters, its scores from the ``results`` output and its last logged metrics."""
    if (manifest := folder.manifest()) is None:
        return _Copy(name=name, job=job, state=state)
    output_urls = {output["name"]: folder.at(output["path"]) for output in manifest["outputs"]}
    # An output may have been deleted to save space.
    result_urls = {
        key: url for key, url in output_urls.items() if key.startswith("results/") and storage.exists(url)
    }
    numbers = dict(manifest["counters"])
    primary_names = []
    # A job that evaluates several checkpoints has a file for each step, and the last one counts.
    if result_files := sorted(key for key in result_urls if key.endswith(".json")):
        results = storage.read_json(result_urls[result_files[-1]])
        if isinstance(results, Mapping) and results.get("format") == "tokenmill.results":
            numbers |= _list_scores(results)
            primary_names = name_primary_scores(results)

    # Add the logged metrics up to the step that the job has kept as its result. A later value replaces an
    # earlier one. If that step is 0, the values are those measured before the first step.
    records = read_logged_steps(folder)
    result_step = numbers.get("result_step")  # set by a training job that keeps its best step as the result
    if result_step == 0 and records:
        numbers |= _select_finite(records[0].get("before", {}))
    for record in records:
        if result_step is None or record["step"] <= result_step:
            numbers |= _select_finite(record)
    # A training job that may skip any number of bad steps completes even after it has diverged. Its earlier
    # values then mean nothing.
    if records and _has_non_finite_metric(records[-1]):
        return _Copy(name=name, job=job, state="diverged")
    loss_scale = _read_loss_scale(folder, output_urls)
    followed_scores = read_followed_scores(folder, result_step)
    numbers = followed_scores | numbers
    loss_names = [key for key in numbers if key.partition("/")[0] == "heldout_loss"]
    measures = {
        key: numbers[key] for key in (*loss_names, *primary_names, *followed_scores) if key in numbers
    }
    return _Copy(name=name, job=job, state=state, numbers=numbers, measures=measures, loss_scale=loss_scale)


def _read_loss_scale(folder: JobFolder, output_urls: Mapping[str, str]) -> dict[str, str]:
    """Return the tokenizer's digest and the options of a finished job that set the scale of its loss."""
    scale = {}
    if role_of_entry(folder.job.entry).name == "dpo":
        scale = {name: str(folder.job.config.get(name)) for name in ("beta", "loss")}
    index_url = output_urls.get(f"checkpoint/{INDEX_NAME}")
    extra = state_of(read_index(index_url)).extra if index_url and storage.exists(index_url) else {}
    if extra.get("tokenizer_sha256"):
        scale["tokenizer"] = extra["tokenizer_sha256"]
    return scale


def _find_scale_differences(groups: Sequence[Sequence[_Copy]]) -> list[str]:
    """Return the keys of ``loss_scale`` in which the copies of any one job differ."""
    differences = set()
    for copies in groups:
        pairs = {pair for copy in copies for pair in copy.loss_scale.items()}
        differences |= {name for name, count in Counter(name for name, _ in pairs).items() if count > 1}
    return sorted(differences)


def _has_non_finite_metric(last_record: Mapping[str, Any]) -> bool:
    """Return whether the last step's loss, gradient norm or held-out loss is not finite."""
    # A step without valid tokens, such as one listed in skip_steps, has no loss or gradient to judge.
    names = [] if last_record.get("num_valid") == 0 else ["loss", "gradient_norm"]
    names += ["heldout_loss"] if "heldout_sequences" in last_record else []
    return not all(_is_finite(last_record.get(name, 0.0)) for name in names)


def _list_scores(results: Mapping[str, Any]) -> dict[str, float]:
    """Return the scores in an evaluation's results by ``BENCHMARK.METRIC``."""
    return {
        f"{name}.{metric}": score["value"]
        for name, entry in {**results["tasks"], **results["groups"]}.items()
        for metric, score in entry["metrics"].items()
        if _is_finite(score["value"])
    }


def _is_finite(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def _select_finite(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metrics whose values are finite numbers."""
    return {name: value for name, value in metrics.items() if _is_finite(value)}


def _rank(copies: Sequence[_Copy], metric: str, mode: str) -> list[_Copy]:
    """Return the copies with the best first, and those without the metric last."""
    sign = 1 if mode == "min" else -1
    return sorted(
        copies, key=lambda copy: sign * copy.numbers[metric] if metric in copy.numbers else math.inf
    )


def _build_rows(
    ranked: Sequence[_Copy], metric: str, all_copies: Sequence[_Copy], measures: Measures
) -> list[dict[str, Any]]:
    """Build a result row for each ranked copy of one job. ``all_copies`` holds the copies of all jobs."""
    return [
        {
            "job": copy.name,
            "origin": copy.job.origin,
            "values": dict(copy.job.values),
            "settings": {key: _parse_value(key, text) for key, text in copy.job.values.items()},
            "overrides": list(copy.job.overrides),
            "state": copy.state,
            "value": copy.numbers.get(metric),
            "measures": {name: value for name, value in measures[copy.name].items() if name != metric},
            "num_parameters": _find_parameters(copy, all_copies),
            "is_best": metric in copy.numbers and copy.numbers[metric] == ranked[0].numbers[metric],
        }
        for copy in ranked
    ]


def _parse_value(key: str, text: str) -> Any:
    """Parse the text of a swept value back into the value. Paths, labels and invalid JSON stay text.

    >>> [_parse_value("jobs.a.config.b", text) for text in ("1", "0.001", "true", "[1, 2]", "ipo", "007")]
    [1, 0.001, True, [1, 2], 'ipo', '007']

    ``format_value`` writes JSON for every value that a report can hold, so no YAML parser is needed.

    >>> [_parse_value("b", format_value(value, "b")) for value in (1e-5, None, {"rank": ["a"]}, math.inf)]
    [1e-05, None, {'rank': ['a']}, '.inf']
    """
    if key.startswith("inputs."):
        return text
    try:
        value = json.loads(text)
        round_trips = format_value(value, key) == text
        json.dumps(value, allow_nan=False)  # raises for NaN and infinity, which report.json cannot hold
    except (TokenmillError, ValueError):
        return text
    return value if round_trips else text


def _find_parameters(copy: _Copy, all_copies: Sequence[_Copy]) -> int | None:
    """Return the number of parameters of the model that a copy has trained.

    A copy that trains nothing gets the size of the model that other jobs of its member have trained. Returns
    None if there is no such size, or more than one.
    """
    if _PARAMETERS_COUNTER in copy.numbers:
        return int(copy.numbers[_PARAMETERS_COUNTER])
    # A job belongs to the same member if all of its swept values are among those of this copy.
    sizes = {
        int(other.numbers[_PARAMETERS_COUNTER])
        for other in all_copies
        if _PARAMETERS_COUNTER in other.numbers and other.job.values.items() <= copy.job.values.items()
    }
    return sizes.pop() if len(sizes) == 1 else None


def _add_tables(report: Report, rows: Sequence[_Row], metric: str, mode: str) -> list[dict[str, Any]]:
    """Add the tables for the copies of one job to the report. Return their seed groups, if any."""
    origin = rows[0]["origin"]
    keys = list(rows[0]["values"])
    groups = group_seeds(rows, mode) if any(map(is_seed, keys)) else []
    if groups:
        _add_group_table(report, groups, metric)
    measure_names = list(dict.fromkeys(name for row in rows for name in row["measures"]))
    cells = []
    for row in rows:
        numbers = [row["value"], *(row["measures"].get(name) for name in measure_names)]
        cells.append([row["job"], *row["values"].values(), *numbers, _describe(row, may_be_best=not groups)])
    columns = ["job", *_short_keys(keys), metric, *measure_names, "note"]
    report.table(f"Sweep of {origin}", columns=columns, rows=cells)
    return groups


def _add_group_table(report: Report, groups: Sequence[_Row], metric: str) -> None:
    origin = groups[0]["origin"]
    field_by_column = {"seeds": "num_seeds", metric: "mean", "stderr": "stderr", "p": "p_value"}
    if any(group["num_parameters"] for group in groups):
        field_by_column["parameters"] = "num_parameters"
    cells = [
        [
            *group["values"].values(),
            *(group[name] for name in field_by_column.values()),
            _describe_group(group),
        ]
        for group in groups
    ]
    columns = [*_short_keys(list(groups[0]["values"])), *field_by_column, "note"]
    report.table(f"Sweep of {origin}: means over seeds", columns=columns, rows=cells)
    if len(groups) > 1:
        report.note(f"Result of the sweep of {origin}", describe_verdict(groups))


def _describe(row: _Row, *, may_be_best: bool) -> str:
    """Return the note for a row of a sweep's table: best or its state, and then its overrides."""
    notes = []
    if may_be_best and row["is_best"]:
        notes.append("best")
    elif row["state"] != "complete":
        notes.append(row["state"])
    return ", ".join([*notes, *(f"with {text}" for text in row["overrides"])])


def _describe_group(group: _Row) -> str:
    notes = ["best"] if group["is_best"] else []
    if group["num_diverged"]:
        notes.append(f"{group['num_diverged']} diverged")
    if num_missing := len(group["jobs"]) - group["num_seeds"] - group["num_diverged"]:
        notes.append(f"{num_missing} without a result")
    return ", ".join([*notes, *(f"with {text}" for text in group["overrides"])])


def _short_keys(keys: Sequence[str]) -> list[str]:
    """Shorten each dotted key to its last part, unless another key has the same last part.

    >>> _short_keys(["jobs.train.config.seed", "jobs.a.config.beta", "jobs.b.config.beta"])
    ['seed', 'jobs.a.config.beta', 'jobs.b.config.beta']
    """
    last_parts = [key.removesuffix("+").rpartition(".")[2] for key in keys]
    return [
        last_part if last_parts.count(last_part) == 1 else key
        for key, last_part in zip(keys, last_parts, strict=True)
    ]


def _add_curves(report: Report, copies: Sequence[_Copy], metric: str) -> None:
    """Plot the metric over steps for the copies of one job, or the loss if the metric has no curve."""
    has_curve = any(len(copy.lines.get(metric, [])) > 1 for copy in copies)
    plotted_metric = metric if has_curve else "loss"
    lines = {label: points for label, points in (_curve(copy, plotted_metric) for copy in copies) if points}
    if not lines:
        return
    title = f"Curves of {copies[0].job.origin}"
    if len(lines) > _MAX_CURVES:
        title += f": {_MAX_CURVES} of {len(lines)}"
        lines = dict(list(lines.items())[:_MAX_CURVES])
    if plotted_metric.endswith("loss"):
        first_losses = [points[0][1] for copy in copies if (points := copy.lines.get("loss", []))]
        lines = _cut_rising(lines, _MAX_LOSS_RISE * max(first_losses, default=math.inf))
    report.series(title, x_label="step", y_label=plotted_metric, lines=lines)


def _curve(copy: _Copy, name: str) -> tuple[str, list[list[float]]]:
    """Return the label and the points of a copy's line."""
    points = copy.lines.get(name, [])
    if copy.state != "diverged":
        return copy.name, points
    if not points and name == "heldout_loss":  # it has diverged before the first evaluation
        return f"{copy.name} (diverged; its training loss)", copy.lines.get("loss", [])
    return f"{copy.name} (diverged)", points


def _cut_rising(lines: Mapping[str, list[list[float]]], limit: float) -> dict[str, list[list[float]]]:
    """Drop the points above ``limit`` from each line, and note that in the line's label.

    A limit of zero or less drops nothing.
    """
    cut_lines = {}
    for label, points in lines.items():
        kept = [point for point in points if point[1] <= limit or limit <= 0]
        highest = max(value for _, value in points)
        cut_lines[label if len(kept) == len(points) else f"{label} (off the plot, up to {highest:.3g})"] = (
            kept
        )
    return cut_lines


def _describe_missing(metric: str, known: set[str]) -> str:
    """Return the warning that no job has the sweep's metric, with the metrics that do exist."""
    names = sorted(known, key=lambda name: ("." not in name, name))  # the scores of benchmarks first
    listed = ", ".join(names[:_MAX_NAMES]) + (", …" if len(names) > _MAX_NAMES else "")
    suggestion = nearest(metric, known)
    hint = f"; {suggestion}" if suggestion else "."
    return (
        f"No job has the metric {metric!r}, so none is marked as the best{hint} "
        f"Adding --set sweep.metric=NAME to the same command reruns no job. Known metrics: {listed or 'none'}"
    )
