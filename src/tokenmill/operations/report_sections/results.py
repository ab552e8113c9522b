"""The results of a run."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.html.page import figure_grid, page_section
from tokenmill.operations.results import results_of

__all__ = ["results_html"]


def results_html(report: Mapping[str, Any], *, with_curves: bool = True) -> str:
    """Return the sections with a run's results."""
    curves = [figure for job in report["jobs"] if with_curves for figure in job.get("curves", ())]
    sweep = page_section("Sweep", figure_grid(report["sweep"]["figures"])) if "sweep" in report else ""
    return (
        sweep
        + page_section("Curves", figure_grid(curves))
        + page_section("Results", _results(report["jobs"]))
    )


def _results(jobs: Sequence[Mapping[str, Any]]) -> str:
    """Tables that the terminal shows, and figures of the jobs that no other job reads; notes come last."""
    last = [figure for job in jobs if job["is_last"] for figure in job["figures"]]
    read = {job["name"] for job in jobs if not job["is_last"]}
    earlier = [
        {key: value for key, value in result.items() if key != "job"}
        for result in results_of({"jobs": jobs})
        if result["job"] in read and result["kind"] == "table"
    ]
    figures = [figure for figure in earlier if figure not in last] + last
    return figure_grid(
        sorted(figures, key=lambda one: (one.get("columns") == ["note"], one["kind"] == "texts"))
    )
