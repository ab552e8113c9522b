"""Read the curves of a running, failed or complete training job for ``operations.report``."""

import math
from typing import Any

from tokenmill.errors import TokenmillError
from tokenmill.operations.curves.curve_files import list_curve_files
from tokenmill.operations.curves.figures import figures_so_far
from tokenmill.operations.curves.history import Curves
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.subscriptions import read_scores

_MAX_NAMED_STEPS = 8
_NOTE_BEGINNINGS = {"not finite": "The loss was not finite at", "restart": "Training was restarted after"}


def collect_curves(folder: JobFolder, *, is_complete: bool, has_plots: bool = True) -> dict[str, Any]:
    """Return a job's ``curves`` and ``curve_notes`` for the report.

    ``curves`` are the plots of all steps so far. ``curve_notes`` are sentences about restarts, non-finite
    losses and missing data. A complete job that has stored its own plots (``has_plots``) and has no curve
    files gets neither, since they would add nothing.
    """
    reader = CurveReader(folder)
    try:
        if is_complete and has_plots and not list_curve_files(folder.url) and not read_scores(folder.url):
            return {}
        curves = reader.poll()
    except TokenmillError as error:
        return {"curve_notes": [f"The curves cannot be read, since {error.what}: {error.where}"]}
    figures = figures_so_far(curves)
    pairs = zip(curves.spikes("step"), curves.spikes("loss"), strict=True)
    spikes = [[int(step), float(loss)] for step, loss in pairs if math.isfinite(loss)]
    for figure in figures:
        if spikes and figure["title"] == "Loss":
            figure["dots"] = {"rolled back": spikes}
    return {"curves": figures, "curve_notes": [*_describe_marks(curves), *reader.problems.values()]}


def _describe_marks(curves: Curves) -> list[str]:
    marks = curves.marks()
    notes = []
    for kind, beginning in _NOTE_BEGINNINGS.items():
        if steps := [str(mark.step) for mark in marks if mark.kind == kind]:
            earlier = ", and earlier ones" if len(steps) > _MAX_NAMED_STEPS else ""
            noun = "steps" if len(steps) > 1 else "step"
            notes.append(f"{beginning} {noun} {', '.join(steps[-_MAX_NAMED_STEPS:])}{earlier}.")
    omitted_rows = curves.on_other_samples()
    if len(omitted_rows):
        step = curves.column("step")[omitted_rows[-1]]
        notes.append(
            "Held-out losses that were measured on a sample of a different size are not shown, "
            f"the last at step {step:.0f}."
        )
    return notes
