"""Compute the funnel of a run: how many documents each job and block keeps and drops.

The run report, the dataset card and the pilot run use this module. It works from counters alone, and knows
nothing else about the blocks:

- Blocks count ``<block>/documents_in``, ``<block>/documents_out``, ``<block>/bytes_in``,
  ``<block>/bytes_out`` and ``<block>/dropped/<reason>``.
- Readers count ``read/broken/<kind>``.
- Pipelines count ``content/<kind>/kept`` and ``content/<kind>/rejected/<block>/<reason>`` for each kind
  of content.

The funnel follows figure 2 of Penedo et al. 2023, arXiv 2306.01116.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

_CONTENT = re.compile(r"content/(\w+)/(?:kept|rejected/.*)")


def funnel_of(jobs: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a funnel row for each job that has blocks: documents and bytes kept, and drop reasons.

    A block may also split documents, so that more come out than went in.
    """
    rows = []
    for job in jobs:
        counters: Mapping[str, float] = job["counters"]
        blocks = blocks_of(counters, job["config"])
        if not blocks:
            continue
        dropped: Counter[str] = Counter()
        for name, value in counters.items():
            block, is_drop, reason = name.partition("/dropped/")
            if is_drop:
                dropped[f"{block}: {reason}"] += int(value)
        num_dropped_by_writer = dropped["writer: raised"] + dropped["writer: removed"]
        row: dict[str, Any] = {
            "name": job["name"],
            "documents_in": blocks[0]["documents_in"] or blocks[0]["documents"],
            "documents": blocks[-1]["documents"] - num_dropped_by_writer,
            "bytes": job["kept_bytes"],
            "dropped": [list(item) for item in dropped.most_common()],
            "unread": _list_counts(counters, "read/broken/"),
            "blocks": blocks,
        }
        # Content kinds are counted as documents leave the pipeline. For a job that only upsamples, the
        # copies would look like input documents, so such a job gets no content rows.
        has_rejections = any(name.startswith("content/") and "/rejected/" in name for name in counters)
        only_copies = not has_rejections and row["documents"] > row["documents_in"]
        content = [] if only_copies else _count_content(counters)
        if content:
            row["content"] = content
        if prefiltered := _find_prefiltered(job, jobs):
            row["prefiltered"] = prefiltered
        rows.append(row)
    return rows


def _find_prefiltered(job: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Return how many documents the jobs before ``job`` have dropped by its condition, by their names."""
    condition = list_conditions(job["config"]).get("where")
    parents = {source.partition(".")[0] for source in job.get("inputs", {}).values()}
    counts: Counter[str] = Counter()
    for parent in jobs:
        if condition and parent["name"] in parents and parent["config"].get("prefilter") == condition:
            drops = _list_counts(parent["counters"], "where/dropped/")
            counts[parent["name"]] = sum(count for _, count in drops)
    return dict(+counts)


def _count_content(counters: Mapping[str, float]) -> list[dict[str, Any]]:
    """Count the documents that a job read and kept by kind of content, the most frequent kind first."""
    totals: Counter[str] = Counter()
    for name, value in sorted(counters.items()):
        if match := _CONTENT.fullmatch(name):
            totals[match[1]] += int(value)
    return [
        {
            "kind": kind,
            "documents_in": total,
            "documents": int(counters.get(f"content/{kind}/kept", 0)),
            "dropped": [
                [name.replace("/", ": ", 1), count]
                for name, count in _list_counts(counters, f"content/{kind}/rejected/")
            ],
        }
        for kind, total in totals.most_common()
    ]


def list_content(funnel: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return a row for each job and kind of content.

    Of the jobs that count content kinds, the first is always listed. A later job is listed only if it drops
    documents.
    """
    jobs = [row for row in funnel if row.get("content")]
    shown = jobs[:1] + [job for job in jobs[1:] if any(kind["dropped"] for kind in job["content"])]
    return [{"job": job["name"], **kind} for job in shown for kind in job["content"]]


def remaining_shares(
    funnel: Sequence[Mapping[str, Any]], jobs: Sequence[Mapping[str, Any]]
) -> list[tuple[float, float]]:
    """Return the share of the original documents that remains before and after each block.

    A share is the product of the keep rates of all blocks up to that point. Splitting or copying documents
    therefore does not raise it, and each source of a run starts at 1.
    """
    blocks = {row["name"]: row.get("blocks", ()) for row in funnel}
    # For each job, the number of its output documents and their share of the original documents.
    outputs: dict[str, tuple[float, float]] = {}
    shares = []
    for job in jobs:
        # A job with several inputs starts with their combined share: all remaining documents over all
        # original documents.
        parents = dict.fromkeys(source.partition(".")[0] for source in job.get("inputs", {}).values())
        parent_outputs = [outputs[name] for name in parents if name in outputs]
        sources = [(count, share) for count, share in parent_outputs if share]
        num_input = sum(count for count, _ in sources)
        num_original = sum(count / share for count, share in sources)
        remaining = num_input / num_original if num_original else 1.0
        if sources and job.get("kind", {}).get("role") == "concatenation":  # it passes all documents on
            outputs[job["name"]] = (num_input, remaining)
        for block in blocks.get(job["name"], ()):
            keep_rate = min(1.0, block["documents"] / max(1, block["documents_in"]))
            shares.append((remaining if block["documents_in"] else 0.0, remaining * keep_rate))
            remaining *= keep_rate
            outputs[job["name"]] = (block["documents"], remaining)
    return shares


def reading_of(jobs: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Count the broken, skipped and unusual input records of each job that has any."""
    rows = []
    for job in jobs:
        counts: Mapping[str, float] = job["counters"]
        row: dict[str, Any] = {"name": job["name"], "documents": int(counts.get("read/documents", 0))}
        for group in ("broken", "skipped", "noted"):
            row[group] = _list_counts(counts, f"read/{group}/")
        if row["broken"] or row["skipped"] or row["noted"]:
            rows.append(row)
    return rows


def _list_counts(counters: Mapping[str, float], prefix: str) -> list[list[Any]]:
    """Return the counters whose names start with ``prefix`` as [rest of the name, count], largest first."""
    counts = {name.removeprefix(prefix): int(n) for name, n in counters.items() if name.startswith(prefix)}
    return [list(item) for item in Counter(counts).most_common()]


def list_configured_blocks(config: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the blocks that a job's config lists.

    In a custom job the option ``blocks`` may hold anything, so other values are ignored.
    """
    listed = config.get("blocks")
    if not isinstance(listed, list | tuple):
        return []
    return [block for block in listed if isinstance(block, Mapping)]


def list_conditions(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the conditions of a job's prefilter and ``where`` blocks, by their names in the counters."""
    blocks = [block for block in list_configured_blocks(config) if block.get("kind") == "where"]
    conditions = filter(None, [config.get("prefilter"), *(block.get("condition") for block in blocks)])
    return {f"where_{number}" if number > 1 else "where": text for number, text in enumerate(conditions, 1)}


def blocks_of(counters: Mapping[str, float], config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the counts of each block of a job, in pipeline order.

    The order comes from ``config`` if it lists all the blocks. Otherwise the blocks are sorted by their
    document counts, since a block's input is the output of the block before it.
    """
    kinds = [block.get("function", block.get("kind")) for block in list_configured_blocks(config)]
    names = [name.removesuffix("/documents_out") for name in counters if name.endswith("/documents_out")]
    blocks: list[dict[str, Any]] = [
        {
            "name": name,
            "documents_in": counters.get(f"{name}/documents_in", 0),
            "documents": counters[f"{name}/documents_out"],
            "bytes_in": counters.get(f"{name}/bytes_in", 0),
            "bytes": counters.get(f"{name}/bytes_out", 0),
            "dropped": _list_counts(counters, f"{name}/dropped/"),
        }
        for name in names
    ]

    def by_counts(block: Mapping[str, Any]) -> tuple[float, float, int]:
        position = kinds.index(block["name"]) if block["name"] in kinds else len(kinds)
        return -block["documents_in"], -block["documents"], position

    if all(block["name"] in kinds for block in blocks):
        return sorted(blocks, key=lambda block: kinds.index(block["name"]))
    return sorted(blocks, key=by_counts)
