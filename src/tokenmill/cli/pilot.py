"""``tokenmill plan --pilot``: run a recipe on a sample, and predict the cost of the whole input.

The *pilot* is a separate run next to the real run's folder. ``operations.planning`` builds its recipe and
extrapolates its measurements. This module runs it and prints the prediction.
"""

import contextlib
import shlex
import sys
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.api.admission import AdmissionOptions, admit_run
from tokenmill.api.driving import DriverArguments, drive_run
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor, site_of
from tokenmill.api.run_secrets import with_secrets
from tokenmill.base.jit.ahead import compile_ahead
from tokenmill.errors import ConfigError
from tokenmill.executors.kernel_needs import list_kernel_needs
from tokenmill.operations.planning.pilot import measure, pilot_recipe
from tokenmill.operations.planning.prediction import (
    Prediction,
    Range,
    disk_warnings,
    duplicate_warnings,
    predict,
)
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reporting import units


def pilot_url(run_dir: str) -> str:
    """Return the folder of a run's pilot: the run's folder with the suffix ``-pilot``."""
    return f"{storage.absolute(run_dir).rstrip('/')}-pilot"


def run_pilot(
    recipe: Recipe, run_dir: str, share: float, placement: PlacementOptions, output: Output
) -> Prediction:
    """Run a recipe on a sample of its input, or continue that pilot run, and predict the whole run.

    Raises:
        ConfigError: the recipe has no input to sample.
        JobError: a job of the pilot failed.
    """
    if placement.executor == "torchrun":
        raise ConfigError("a pilot does not run under torchrun", where="--pilot", fix="--executor processes")
    run_url = storage.absolute(run_dir)
    pilot_run_url = pilot_url(run_dir)
    pilot = pilot_recipe(recipe, run_url, share, _is_beyond_pilot)
    executor = make_executor(placement, pilot_run_url)
    admit_run(pilot, pilot_run_url, executor, AdmissionOptions())
    runs_on_this_machine = not executor.queues
    # Compile the kernels first, or compiling would be measured as part of the first shards.
    compile_ahead(list_kernel_needs(pilot.in_order()), is_here=runs_on_this_machine, wait=True)
    arguments = DriverArguments(recipe=with_secrets(pilot, executor), executor=executor, detach=False)
    with contextlib.redirect_stdout(sys.stderr):
        drive_run(
            arguments, pilot_run_url, placement, NotifyOptions(), Output(quiet=output.quiet or output.json)
        )
    return predict(recipe, lay_out(recipe, run_url), measure(pilot, pilot_run_url), executor)


def _is_beyond_pilot(job: Job) -> bool:
    """Return whether a pilot must skip a job: it needs GPUs, or its time does not scale with input."""
    return bool(job.resources.mean_gpus) or (job.layout == "gang" and job.kind.stage != "data")


def show_prediction(output: Output, found: Prediction, run_dir: str, placement: PlacementOptions) -> None:
    """Show a pilot's prediction by job, its totals, and warnings."""
    price = site_of(make_executor(placement, only_look=True)).core_hour_cost
    warnings = disk_warnings(storage.absolute(run_dir), found) + duplicate_warnings(found)
    totals = {
        "core_hours": found.core_hours,
        "cost": found.core_hours.times(price),
        "wall_seconds": found.wall_seconds,
        "bytes": found.stored_bytes,
        "peak_bytes_with_release": found.peak_bytes,
        "files": found.files,
    }
    jobs = [
        {"name": name, "shards": job.size.num_shards, "tasks": job.tasks, **_plain(job.figures)}
        for name, job in found.jobs.items()
    ]
    value = {
        "pilot": pilot_url(run_dir),
        **_plain(totals),
        "jobs": jobs,
        "left_out": found.left_out,
        "warnings": warnings,
    }

    def show() -> None:
        _print_jobs(found)
        print()
        print_table(
            ["whole run", "expected", "range"],
            [_row(key, estimate) for key, estimate in totals.items() if estimate.high],
        )
        print(
            "\nWall time assumes that all tasks run at once, with no wait in the queue. "
            "Duplicates are extrapolated."
        )
        if found.left_out:
            print(f"Not in the pilot: {', '.join(found.left_out)}; `tokenmill plan` predicts training jobs.")
        print(f"To see the pilot's documents: tokenmill inspect {shlex.quote(pilot_url(run_dir))}")

    output.show(value, show, quiet=f"{found.core_hours.expected:.6g}")
    for line in warnings:
        print(f"warning: {line}", file=sys.stderr)


def _plain(ranges: Mapping[str, Range]) -> dict[str, Any]:
    return {key: estimate._asdict() for key, estimate in ranges.items()}


def _format_value(key: str, value: float) -> str:
    """Format a predicted value in the unit that its ``key`` implies."""
    if key == "wall_seconds":
        return units.duration(value)
    if "bytes" in key:
        return units.size(value)
    if key == "core_hours":
        return units.hours(value)
    if key == "cost":
        return units.price(value)
    return units.si(round(value))


def _label(key: str) -> str:
    labels = {
        "wall_seconds": "wall time",
        "bytes": "disk",
        "peak_bytes_with_release": "peak disk with --release",
    }
    return labels.get(key, key.replace("_", "-"))


def _row(key: str, estimate: Range) -> list[str]:
    """Return the table row of one total: its label, expected value and range."""
    range_text = f"{_format_value(key, estimate.low)} to {_format_value(key, estimate.high)}"
    return [_label(key), _format_value(key, estimate.expected), range_text]


def _print_jobs(prediction: Prediction) -> None:
    """Print a row of expected values for each job, with their ranges in percent below it."""
    rows = []
    for name, job in prediction.jobs.items():
        figures = job.figures.items()
        cells = [
            _format_value(key, estimate.expected) if estimate.expected else "-" for key, estimate in figures
        ]
        rows.append([name, f"{job.size.num_shards:,}", f"{job.tasks:,}", *cells])
        spreads = [_spread(estimate) for _, estimate in figures]
        if any(spreads):
            rows.append(["", "", "", *spreads])
    keys = next(iter(prediction.jobs.values())).figures
    print_table(["job", "shards", "tasks", *map(_label, keys)], rows)


def _spread(estimate: Range) -> str:
    """Format a range relative to its expected value, such as "-5..+12 %", or "" if it has no width."""
    if not estimate.expected:
        return ""
    low = round(100 * (estimate.low / estimate.expected - 1))
    high = round(100 * (estimate.high / estimate.expected - 1))
    return f"{low:+d}..{high:+d} %" if low or high else ""
