"""The list of nodes that a run avoids in all its jobs, until an operator clears them.

Each excluded node has a file ``<run>/nodes/<node>.json``. ``nodes.blame`` adds exclusions after failures,
``tokenmill nodes`` edits them by hand, and the SLURM back end reads them when it submits jobs.
"""

import re
import time
from collections.abc import Sequence, Set
from dataclasses import asdict, dataclass, field

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.files.events import Event, record_event

_NODE_NAME = re.compile(r"\w[\w.-]*", re.ASCII)


@dataclass(frozen=True, kw_only=True)
class Exclusion:
    """A node that the run avoids."""

    node: str
    """The scheduler's name of the node."""
    reason: str
    job: str = ""
    """Job that failed there; empty if an operator excluded the node."""
    evidence: str = ""
    """Name of the attempt or the launch that failed there."""
    time: float = field(default_factory=time.time)
    """Seconds since the epoch."""


def check_node_name(node: str) -> None:
    """Raise ``ConfigError`` for a name that is unsafe in a path or in a batch script."""
    if not _NODE_NAME.fullmatch(node):
        raise ConfigError(
            "this is not a valid node name",
            expected="letters, digits, dots, _ and -, as `sinfo --Node` prints them",
            got=repr(node),
        )


def exclude_node(run_url: str, exclusion: Exclusion) -> None:
    """Record that the run avoids a node, replacing any earlier record of it, and send an alert."""
    check_node_name(exclusion.node)
    if not run_url:  # a job folder outside of any run
        return
    storage.write_atomic(_url(run_url, exclusion.node), storage.dump_json(asdict(exclusion), indent=1))
    event = Event(
        kind="excluded_node",
        text=f"node {exclusion.node} is excluded from the run: {exclusion.reason}",
        job=exclusion.job,
        key=f"{exclusion.node} {exclusion.evidence or exclusion.time}",
        details={"host": exclusion.node},
    )
    record_event(run_url, event)


def clear_node(run_url: str, node: str, reason: str) -> None:
    """Let the run use an excluded node again, and send an alert that says so."""
    check_node_name(node)
    if run_url and storage.exists(_url(run_url, node)):
        storage.remove(_url(run_url, node))
        details = {"host": node, "is_cleared": True}
        record_event(
            run_url,
            Event(kind="excluded_node", text=f"node {node} is no longer excluded: {reason}", details=details),
        )


def read_exclusions(run_url: str) -> list[Exclusion]:
    """Return the exclusions of a run, oldest first."""
    if not run_url:
        return []
    exclusions = []
    for name in storage.list_names(storage.join(run_url, "nodes")):
        url = storage.join(run_url, "nodes", name)
        try:
            if name.endswith(".json"):
                exclusions.append(Exclusion(**storage.read_json(url)))
        except InputError:
            if storage.exists(url):  # else it was cleared a moment ago
                raise
    return sorted(exclusions, key=lambda exclusion: (exclusion.time, exclusion.node))


def excluded_nodes(run_url: str) -> list[str]:
    """Return the names of the excluded nodes, oldest first."""
    return [exclusion.node for exclusion in read_exclusions(run_url)]


def affordable(
    excluded: Sequence[str], *, nodes: Set[str], num_needed: int, unavailable: Set[str] = frozenset()
) -> list[str]:
    """Return the excluded nodes that a job can afford to avoid and still start.

    A job that excludes too many nodes could never start. So the nodes that have been excluded for the longest
    time, which are the most likely to have been repaired, are used again.

    Args:
        excluded: names of the excluded nodes, oldest exclusion first.
        nodes: all nodes that the job could run on, or an empty set if they are unknown.
        num_needed: number of nodes that the job needs.
        unavailable: nodes that the job cannot get now, such as those that are down.
    """
    if not nodes:
        return list(excluded)
    known = [node for node in excluded if node in nodes]  # SLURM refuses a name that it does not know
    num_lacking = num_needed - len(nodes - unavailable - set(known))
    reusable = [node for node in known if node not in unavailable]
    reused = reusable[: max(0, num_lacking)]
    return [node for node in known if node not in reused]


def _url(run_url: str, node: str) -> str:
    return storage.join(run_url, "nodes", f"{node}.json")
