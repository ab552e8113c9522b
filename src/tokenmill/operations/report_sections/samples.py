"""Summarize the scores that a judge has given to the samples of a batch job."""

from collections.abc import Mapping
from typing import Any

from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.run_folder.reporting.units import counted


def build_sample_figures(job: str, counters: Mapping[str, float]) -> list[dict[str, Any]]:
    """Return a table of the mean scores, and warnings about the kept rows. Other jobs get no figures."""
    num_prompts = int(counters.get("sample_scores/prompts", 0))
    if not num_prompts:
        return []
    num_samples = int(counters["sample_scores/samples"])
    mean = counters.get("sample_scores/sum", 0) / num_samples
    mean_of_best = counters.get("sample_scores/sum_of_best", 0) / num_prompts
    report = Report()
    report.table(
        "Scores of the samples",
        columns=["prompts", "samples", "mean score", "mean of each prompt's best"],
        rows=[[num_prompts, num_samples, f"{mean:.4g}", f"{mean_of_best:.4g}"]],
    )
    if not counters.get("judge/documents_out"):
        report.warn(
            f"Warnings of {job}",
            "No prompt was kept, so there is nothing to train on. To read the samples with their scores: "
            "--keep all. For more varied samples, raise --samples or --temperature. If the answers were cut "
            "off, raise --max-new-tokens.",
        )
    if num_cut_off := int(counters.get("sample_scores/rejected_cut_off", 0)):
        num_pairs = int(counters["judge/documents_out"])
        report.warn(
            f"Warnings of {job}",
            f"The rejected answer was cut off in {num_cut_off:,} of {counted(num_pairs, 'pair')}, so DPO may "
            "learn from them only to prefer short answers. For whole answers, raise --max-new-tokens.",
        )
    return report.figures
