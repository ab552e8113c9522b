"""The funnel of a run: what every job, and every block in it, lets through.

Blocks count ``<block>/documents_in``, ``<block>/documents_out``, ``<block>/bytes_in``,
``<block>/bytes_out`` and ``<block>/dropped/<reason>``, readers count ``read/broken/<kind>``;
nothing else is known of them here. As figure 2 of Penedo et al. 2023, arXiv 2306.01116, shows a crawl.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

_MOST_REASONS = 8
_UNREAD = "read/broken/"
_READ = "read/"


def funnel_of(jobs: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Documents and bytes that each job passes on, rejects left out, and the reasons of what it drops.

    A block may also divide documents, so that more come out than went in.

    Args:
        jobs: the jobs of a report.
    """
    rows = []
    for job in jobs:
        counters: Mapping[str, float] = job["counters"]
        blocks = blocks_of(counters, job["config"])
        if not blocks:
            continue
        dropped: Counter[str] = Counter()
        for name, value in counters.items():
            block, found, reason = name.partition("/dropped/")
            if found:
                dropped[f"{block}: {reason}"] += int(value)
        rows.append(
            {
                "name": job["name"],
                "documents_in": blocks[0]["documents_in"] or blocks[0]["documents"],
                "documents": blocks[-1]["documents"],
                "bytes": job["kept_bytes"],
                "dropped": [list(item) for item in dropped.most_common(_MOST_REASONS)],
                "unread": _unread(counters),
                "blocks": blocks,
            }
        )
    return rows


def reading_of(jobs: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Counts of what each job found beside sound documents; jobs that found nothing else are left out.

    Args:
        jobs: the jobs of a report.
    """
    rows = []
    for job in jobs:
        counts: Mapping[str, float] = job["counters"]
        row: dict[str, Any] = {"name": job["name"], "documents": int(counts.get("read/documents", 0))}
        for group in ("broken", "skipped", "noted"):
            prefix = f"{_READ}{group}/"
            kinds = {key.removeprefix(prefix): int(n) for key, n in counts.items() if key.startswith(prefix)}
            row[group] = [list(item) for item in Counter(kinds).most_common(_MOST_REASONS)]
        if row["broken"] or row["skipped"] or row["noted"]:
            rows.append(row)
    return rows


def _unread(counters: Mapping[str, float]) -> list[list[Any]]:
    """Kinds of damage for which records did not become documents, with their numbers."""
    kinds = {
        name.removeprefix(_UNREAD): int(value) for name, value in counters.items() if name.startswith(_UNREAD)
    }
    return [list(item) for item in Counter(kinds).most_common(_MOST_REASONS)]


def blocks_of(counters: Mapping[str, float], config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """A job's blocks in the order in which documents meet them.

    Counters come without an order; but what goes into a block came out of the one before.

    Args:
        counters: of the job.
        config: of the job; where its ``blocks`` name all of them, their order is that of the config.
    """
    listed = config.get("blocks")
    kinds = (
        [block.get("function", block.get("kind")) for block in listed if isinstance(block, Mapping)]
        if isinstance(listed, list)
        else []
    )
    names = [name.removesuffix("/documents_out") for name in counters if name.endswith("/documents_out")]
    found = []
    for name in names:
        reasons = Counter(
            {
                key.removeprefix(f"{name}/dropped/"): int(value)
                for key, value in counters.items()
                if key.startswith(f"{name}/dropped/")
            }
        )
        found.append(
            {
                "name": name,
                "documents_in": counters.get(f"{name}/documents_in", 0),
                "documents": counters[f"{name}/documents_out"],
                "bytes_in": counters.get(f"{name}/bytes_in", 0),
                "bytes": counters.get(f"{name}/bytes_out", 0),
                "dropped": [list(item) for item in reasons.most_common(_MOST_REASONS)],
            }
        )

    def place(block: Mapping[str, Any]) -> tuple[float, float, int]:
        at = kinds.index(block["name"]) if block["name"] in kinds else len(kinds)
        return -block["documents_in"], -block["documents"], at

    if all(block["name"] in kinds for block in found):
        return sorted(found, key=lambda block: kinds.index(block["name"]))
    return sorted(found, key=place)
