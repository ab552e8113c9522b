"""Compute how many documents each source has brought into a run, and what has become of them.

Jobs count ``source:NAME/read``, ``source:NAME/kept``, ``source:NAME/rejected/<block>/<reason>`` and
``source:NAME/kept_tokens``. This module adds them up along the path that the documents take:

    clean ──> dedup ──> tokens        read by the first job, dropped by any, kept by the last

A run whose documents take several paths gets rows for the last job of each.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.run_folder.source_names import make_safe

_COUNTER = re.compile(r"source:([^/]+)/(.+)", re.DOTALL)
_Job = Mapping[str, Any]


def name_counter(source: str, what: str) -> str:
    """Return the name of a source's counter.

    >>> name_counter("news", "kept")
    'source:news/kept'
    """
    return f"source:{make_safe(source)}/{what}"


@dataclass
class _Totals:
    """The counts of one source, from the first job of a path up to some job."""

    read: int = 0
    kept: int = 0
    dropped: Counter[str] = field(default_factory=Counter)
    tokens: int | None = None


def list_source_rows(jobs: Sequence[_Job]) -> list[dict[str, Any]]:
    """Return a row for each source and last job, with the documents read, kept and dropped, and the tokens.

    ``jobs`` are a report's entries, each after its parents. Sources that have lost most of their documents
    come first, so that a shortened table shows them. Larger sources come before smaller ones.
    """
    totals_by_job: dict[str, dict[str, _Totals]] = {}
    counting_ancestors: dict[str, set[str]] = {}
    kept_outputs: set[str] = set()
    last_jobs: list[str] = []
    for job in jobs:
        name = job["name"]
        parents = {source.partition(".")[0] for source in job["inputs"].values()} & totals_by_job.keys()
        ancestors = {ancestor for parent in parents for ancestor in counting_ancestors[parent]}
        document_parents = [source.partition(".")[0] for source in set(job["inputs"].values()) & kept_outputs]
        kept_outputs.add(_name_kept_output(job))
        earlier = _merge(totals_by_job[parent] for parent in sorted(document_parents))
        counts = _read_counters(job["counters"])
        # A job that is still running has not seen all documents yet, so the job before it stays the last.
        if counts and (job["state"] == "complete" or not ancestors):
            totals_by_job[name] = _continue(earlier, counts)
            counting_ancestors[name] = ancestors | {name}
            last_jobs = [*(other for other in last_jobs if other not in ancestors), name]
        else:
            totals_by_job[name] = earlier
            counting_ancestors[name] = ancestors
    return [row for name in last_jobs for row in _build_rows(name, totals_by_job[name])]


def _name_kept_output(job: _Job) -> str:
    """Return the output with a job's kept documents, as ``JOB.PORT``."""
    writer = job["config"].get("writer")  # in a custom job it may be anything
    port = writer.get("port", "documents") if isinstance(writer, Mapping) else "documents"
    return f"{job['name']}.{port}"


def count_sources(counters: Mapping[str, float]) -> int:
    """Return the number of sources that a job has read."""
    return len(_read_counters(counters))


def _read_counters(counters: Mapping[str, float]) -> dict[str, dict[str, int]]:
    """Return the counts of each source in one job, by what they count."""
    counts: dict[str, dict[str, int]] = {}
    for name, value in counters.items():
        if match := _COUNTER.fullmatch(name):
            counts.setdefault(match[1], {})[match[2]] = int(value)
    return counts


def _merge(paths: Iterable[Mapping[str, _Totals]]) -> dict[str, _Totals]:
    """Add up the totals of the paths that meet in one job."""
    merged: dict[str, _Totals] = {}
    for path in paths:
        for source, totals in path.items():
            total = merged.setdefault(source, _Totals())
            total.read += totals.read
            total.kept += totals.kept
            total.dropped += totals.dropped
    return merged


def _continue(earlier: Mapping[str, _Totals], counts: Mapping[str, Mapping[str, int]]) -> dict[str, _Totals]:
    """Return the totals after a job, given those before it and the job's own counts."""
    has_tokens = any("kept_tokens" in own for own in counts.values())
    continued = {}
    for source in {**earlier, **counts}:
        own = counts.get(source, {})
        before = earlier.get(source, _Totals(read=own.get("read", 0)))
        dropped = Counter(before.dropped)
        for what, count in own.items():
            if what.startswith("rejected/"):
                dropped[what.removeprefix("rejected/").replace("/", ": ", 1)] += count
        tokens = own.get("kept_tokens", 0) if has_tokens else None
        continued[source] = _Totals(before.read, own.get("kept", 0), dropped, tokens)
    return continued


def _build_rows(job: str, totals_by_source: Mapping[str, _Totals]) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = [
        {
            "job": job,
            "source": source,
            "documents_in": totals.read,
            "documents": totals.kept,
            "dropped": [list(item) for item in totals.dropped.most_common()],
            "tokens": totals.tokens,
        }
        for source, totals in totals_by_source.items()
    ]
    return sorted(rows, key=lambda row: (not has_lost_most(row), -row["documents_in"], row["source"]))


def count_dropped(row: Mapping[str, Any]) -> int:
    """Return the number of a source's documents that were dropped for any reason."""
    return sum(count for _, count in row["dropped"])


def share_kept(row: Mapping[str, Any]) -> float:
    """Return the share of a source that was kept. Splitting documents does not hide the drops."""
    kept: int = row["documents"]
    return kept / max(1, int(row["documents_in"]), kept + count_dropped(row))


def has_lost_most(row: Mapping[str, Any]) -> bool:
    """Return whether a source has lost more than half of its documents."""
    return share_kept(row) < 0.5


def group_by_last_job(rows: Sequence[Mapping[str, Any]]) -> dict[str, list[Mapping[str, Any]]]:
    """Group the rows by their last job. A single source is left out, since the funnel has the same counts."""
    groups: dict[str, list[Mapping[str, Any]]] = {}
    for row in rows:
        groups.setdefault(row["job"], []).append(row)
    return {job: group for job, group in groups.items() if len(group) > 1}
