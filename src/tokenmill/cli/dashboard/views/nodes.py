"""The UI's Nodes view: the nodes that a run has used, with its stragglers and excluded nodes."""

import statistics
from collections import defaultdict
from dataclasses import dataclass, field

from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.pagination import paginate
from tokenmill.cli.dashboard.query import Query
from tokenmill.executors.nodes.exclusions import read_exclusions
from tokenmill.operations.report import FAILED_OUTCOMES
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, note, pill, section, table

_PAGE_SIZE = 100
_MAX_EVENTS = 100
_MIN_SHARDS = 5
"""Minimum number of finished shards that is needed to judge a node's speed."""


@dataclass
class _Node:
    """The work and the faults of one node."""

    num_running: int = 0
    num_done: int = 0
    num_failed: int = 0
    relative_times: list[float] = field(default_factory=list)
    """The time of each of its shards, divided by the median of that shard's job."""
    remarks: dict[str, str] = field(default_factory=dict)
    """An explanation under the key "straggler" or "excluded", if the node is one of these."""

    @property
    def slowdown(self) -> float:
        """The median of ``relative_times``, or 0 if the node has finished too few shards."""
        return statistics.median(self.relative_times) if len(self.relative_times) >= _MIN_SHARDS else 0.0


def render(run: OpenRun, query: Query) -> list[Html]:
    """Return the table of nodes, those with faults first, and the events that name a node."""
    nodes: defaultdict[str, _Node] = defaultdict(_Node)
    for job in run.now.jobs:
        _count_attempts(run, job, nodes)
    events = [event for event in run.events() if event.kind in ("straggler", "excluded_node", "restart")]
    for event in events:
        if event.kind == "straggler":
            nodes[event.details["host"]].remarks["straggler"] = f"{units.moment(event.time)}: {event.text}"
    for exclusion in read_exclusions(run.url):
        nodes[exclusion.node].remarks["excluded"] = exclusion.reason

    # The table of nodes: first those with remarks, then by failures, then by slowdown.
    names = sorted(
        nodes,
        key=lambda name: (not nodes[name].remarks, -nodes[name].num_failed, -nodes[name].slowdown, name),
    )
    shown, pages = paginate(names, query, _PAGE_SIZE)
    columns = ["node", "running", "done", "failed", "time of a shard", ""]
    remark = note(
        "The counts are attempts, one for each rank. The time of a shard is relative to the job's median."
    )
    parts = [
        section("Nodes", table(columns, (_build_row(name, nodes[name]) for name in shown)), pages, remark)
    ]

    # The table of the latest events, newest first.
    rows = [(units.moment(event.time), event.job, event.text) for event in reversed(events[-_MAX_EVENTS:])]
    event_table = table(["time", "job", "event"], rows) if rows else note("There have been none.")
    older_events_hint = (
        note("`tokenmill alerts RUN` lists the earlier ones.") if len(events) > len(rows) else ""
    )
    return [*parts, section("Stragglers, exclusions and restarts", event_table, older_events_hint)]


def _count_attempts(run: OpenRun, job: str, nodes: defaultdict[str, _Node]) -> None:
    """Add a job's attempts, and the relative times of its finished shards, to ``nodes``."""
    records = run.read_attempts(job)
    status = run.now.jobs[job].status
    for record in records:
        node = nodes[record.host]
        if record.outcome == "running" and status.running > 0:
            node.num_running += 1
        if record.outcome == "done":
            node.num_done += 1
        if record.outcome in FAILED_OUTCOMES:
            node.num_failed += 1
    done = [
        (record.host, record.seconds) for record in records if record.outcome == "done" and record.seconds
    ]
    if done and status.done >= _MIN_SHARDS:
        median = statistics.median(seconds for _, seconds in done)
        for host, seconds in done:
            nodes[host].relative_times.append(seconds / median)


def _build_row(name: str, node: _Node) -> list[object]:
    counts = (f"{count:,}" for count in (node.num_running, node.num_done, node.num_failed))
    remarks = join(*(note(pill(kind), " ", text) for kind, text in node.remarks.items()))
    return [name, *counts, f"{node.slowdown:.2f} ×" if node.slowdown else "", remarks]
