"""Estimate how many pages a job has lost by testing their language before the extraction.

A pipeline with ``language_first`` extracts a random sample of the pages that it drops, and counts those that
the usual order would have kept. The counters are summed over the finished shards of the job.
"""

import math
from collections.abc import Mapping
from typing import Any

from tokenmill.run_folder.reporting.units import counted

_Z_SCORE = 1.96
"""The width of a 95% confidence interval, in standard deviations."""


def language_loss_figures(job: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return a table with the estimated loss, or no table if the job does not check its dropped pages."""
    counters = job.get("counters", {})
    if "page_language/checked" not in counters:
        return []
    note = _describe_loss(
        job["name"],
        num_dropped=int(counters.get("page_language/dropped/other_language", 0)),
        num_checked=int(counters["page_language/checked"]),
        num_wrong=int(counters.get("page_language/wrongly_dropped", 0)),
    )
    title = f"Pages lost by testing the language first in {job['name']}"
    return [{"kind": "table", "title": title, "columns": ["note"], "rows": [[note]]}]


def _describe_loss(job_name: str, *, num_dropped: int, num_checked: int, num_wrong: int) -> str:
    if not num_dropped:
        return "No page was dropped before the extraction, so none was lost."
    dropped = f"The test dropped {counted(num_dropped, 'page')} before the extraction."
    if not num_checked:
        option = f"--set jobs.{job_name}.config.language_check_share=1"
        return f"{dropped} None was in the sample, so the loss is unknown. To check all of them, add {option}"
    passed = f"{num_wrong:,} would have passed the language filter after the extraction."
    if num_checked == num_dropped:
        check = f"Every dropped page was checked, and {passed}"
        loss = f"So the loss is exactly {counted(num_wrong, 'page')}"
    else:
        check = f"In a sample of {num_checked:,} of them, {passed}"
        estimate = round(num_dropped * num_wrong / num_checked)
        low, high = _estimate_interval(num_wrong, num_checked)
        num_unchecked = num_dropped - num_checked
        fewest = num_wrong + math.floor(low * num_unchecked)
        most = num_wrong + math.ceil(high * num_unchecked)
        loss = f"The estimated loss is {counted(estimate, 'page')} (95% interval: {fewest:,} to {most:,})"
    return f"{dropped} {check} {loss}, before any quality filter."


def _estimate_interval(count: int, total: int) -> tuple[float, float]:
    """Return Wilson's interval of a share, which is also valid for a count of zero."""
    squared = _Z_SCORE**2
    centre = (count + squared / 2) / (total + squared)
    margin = _Z_SCORE * math.sqrt(count * (total - count) / total + squared / 4) / (total + squared)
    return max(centre - margin, 0), min(centre + margin, 1)
