"""Collect everything that the doctor's job left in its folder, whether or not it finished.

``tokenmill doctor`` reads the ``Evidence`` here, and ``diagnosis`` judges it. The ranks' own journals have
the measurements. For ranks that crashed or never started, the executor's records and srun's output fill in
what happened.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tokenmill import storage
from tokenmill.doctor.journal import RankRecord, read_records
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.ledger import JobFolder

_MAX_NAMED_NODES = 8


class RankExit(NamedTuple):
    """The abnormal end of a rank, as srun reports it."""

    rank: int
    node: str
    reason: str


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """The records from the last attempt of the doctor's job."""

    world_size: int
    records: Sequence[RankRecord]
    """The journals of the ranks that started their checks."""
    attempts: Sequence[Mapping[str, Any]] = field(default_factory=tuple)
    """The executor's records of the ranks that started."""
    exits: Sequence[RankExit] = field(default_factory=tuple)
    """The abnormal ends of ranks, in the order in which srun reported them."""
    failure: str = ""
    """The driver's explanation of why the job is not complete. Empty if it is complete."""

    @property
    def nodes(self) -> dict[int, str]:
        """The node of each rank, as far as it is known."""
        node_by_rank = {rank_exit.rank: rank_exit.node for rank_exit in self.exits}
        node_by_rank |= {attempt.rank: attempt.host for attempt in map(AttemptRecord, self.attempts)}
        node_by_rank |= {record.rank: record.node for record in self.records}
        return dict(sorted(node_by_rank.items()))

    @property
    def is_gpu(self) -> bool:
        """Whether the ranks computed on GPUs."""
        return "cuda" in self.values("node/device", "type").values()

    def values(self, check: str, key: str) -> dict[int, Any]:
        """Return one measurement of a check by rank, for the ranks that have it."""
        found = {record.rank: record.value(check, key) for record in self.records}
        return {rank: value for rank, value in found.items() if value is not None}

    def names(self, group: str) -> list[str]:
        """Return the names of the checks in a group, such as ``speed``, that any rank has finished."""
        return list(dict.fromkeys(name for record in self.records for name in record.group(group)))

    def describe(self, ranks: Iterable[int]) -> str:
        """Describe some ranks and their nodes for a message, as in "rank 0, 1 on n1"."""
        sorted_ranks = sorted(ranks)
        nodes = self.nodes
        if len(sorted_ranks) == self.world_size > 1:
            return "all ranks"
        by_node: dict[str, list[str]] = {}
        for rank in sorted_ranks:
            by_node.setdefault(nodes.get(rank, "an unknown node"), []).append(str(rank))
        parts = [f"rank {', '.join(numbers)} on {node}" for node, numbers in by_node.items()]
        more = [f"{len(parts) - _MAX_NAMED_NODES} more nodes"] if len(parts) > _MAX_NAMED_NODES else []
        return "; ".join(parts[:_MAX_NAMED_NODES] + more)


def srun_exits(output: str) -> list[RankExit]:
    """Parse the abnormal ends of ranks from srun's output.

    >>> [tuple(rank_exit) for rank_exit in srun_exits("srun: error: n2: tasks 2-3,5: Killed")]
    [(2, 'n2', 'Killed'), (3, 'n2', 'Killed'), (5, 'n2', 'Killed')]
    """
    exits = []
    for node, rank_ranges, reason in re.findall(
        r"srun: error: (\S+): tasks? (\d+(?:[-,]\d+)*): (.+)", output
    ):
        for rank_range in rank_ranges.split(","):  # "2-3" or "5"
            first, _, last = rank_range.partition("-")
            exits += [RankExit(rank, node, reason) for rank in range(int(first), int(last or first) + 1)]
    return exits


def read_evidence(folder: JobFolder, failure: str) -> Evidence:
    """Read the evidence from the job's last launch in which any rank started.

    If no rank ever started, the last launch is used. ``failure`` is the driver's explanation of why the job
    is not complete, or "".
    """
    world_size = folder.job.resources.tasks
    launches = folder.launch_order()
    if not launches:
        return Evidence(world_size=world_size, records=(), failure=failure)
    launch = next((token for token in reversed(launches) if folder.read_attempts(token)), launches[-1])
    attempts = folder.read_attempts(launch)
    last_attempt = attempts[-1].attempt if attempts else ""
    submission_url = folder.at("submissions", launch)
    log_urls = [
        storage.join(submission_url, name)
        for name in storage.list_names(submission_url)
        if name.endswith(".out")
    ]
    return Evidence(
        world_size=world_size,
        records=read_records(folder.url, last_attempt) if last_attempt else (),
        attempts=[record.stored for record in attempts if record.attempt == last_attempt],
        exits=srun_exits(b"\n".join(map(storage.read_bytes, log_urls)).decode(errors="replace")),
        failure=failure,
    )
