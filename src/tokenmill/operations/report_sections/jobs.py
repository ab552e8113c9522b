"""The report's section for one job: its figures, counters, outputs and definition."""

from collections.abc import Mapping
from typing import Any

from tokenmill.operations.curves.stored import is_curve, other_curves, training_curves
from tokenmill.operations.report_sections.parts import (
    fact_list,
    pill,
    preformatted,
)
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import collapsed, figure_grid, table
from tokenmill.storage import dump_json


def job_html(job: Mapping[str, Any], reported: float) -> Html:
    """Render the section ``#job-NAME`` for one job of a report.

    ``reported`` is the time at which the report was made, in seconds since 1970.
    """
    facts = [
        f"{job['done']} of {units.counted(job['num_shards'], 'shard')} done" if job["num_shards"] else "",
        "attempts: " + ", ".join(f"{count} {outcome}" for outcome, count in job["outcomes"].items()),
        f"{units.duration(job['seconds'])} over all tasks" if job["seconds"] else "",
        f"at most {units.size(job['max_rss_bytes'])} of memory" if job["max_rss_bytes"] else "",
    ]
    if job["num_outputs"]:
        facts.append(f"{units.size(job['output_bytes'])} in {units.counted(job['num_outputs'], 'file')}")
    # A job without attempts shows none of these facts.
    facts_line = join(*(tag("span", fact) for fact in facts if fact and job["outcomes"]))
    values = {"entry": job["entry"], "folder": job["folder"], "identity": job["identity"]}
    config = preformatted(dump_json(job["config"], indent=2).decode()) if job["config"] else ""
    figures = figure_grid(_choose_figures(job))
    definition = collapsed("Definition", join(fact_list(values), config))
    badge = pill(job["state"], reported)
    return tag(
        "section",
        tag("h2", f"{job['name']} ", badge),
        tag("p.facts-line", facts_line),
        preformatted(job["message"]) if job["message"] else "",
        figures,
        tag(
            "div.more",
            collapsed("Counters", _counters(job["counters"])),
            collapsed("Outputs", _outputs(job)),
            definition,
        ),
        id=f"job-{job['name']}",
    )


def _choose_figures(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the figures of a job that the report's Results part does not show."""
    figures = training_curves(job) if job.get("is_swept") else []
    figures += other_curves(job)
    if not job["is_last"]:
        figures += [figure for figure in job["figures"] if not is_curve(job, figure)]
    return figures


def _counters(counters: Mapping[str, float]) -> Html:
    return table(["counter", "value"], counters.items()) if counters else Html()


def _outputs(job: Mapping[str, Any]) -> Html:
    rows = [(output["name"], units.size(output["bytes"]), output["sha256"]) for output in job["outputs"]]
    return table(["file", "size", "SHA-256"], rows, job["outputs_left_out"]) if rows else Html()
