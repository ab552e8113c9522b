"""Choose the nodes for a gang job's next attempt from the nodes of its allocation.

Before each start of the ranks, the supervisor has ``NodeChooser`` check that every node can use the run
folder. A node that fails repeatedly is excluded, and good nodes beyond the number needed stay idle as spares.
A job with a range of nodes takes as many as it can use. If many nodes fail at once, the storage is the more
likely cause, so the chooser waits instead of blaming them.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from tokenmill import storage
from tokenmill.backends.slurm.commands.queued import nodes_of_partitions
from tokenmill.backends.slurm.supervisor.allocation import check_nodes, find_node_faults
from tokenmill.base.environment import variable
from tokenmill.errors import NodeError
from tokenmill.executors.nodes.blame import exclude_faulty
from tokenmill.executors.nodes.exclusions import Exclusion, read_exclusions
from tokenmill.executors.nodes.suspects import is_minority
from tokenmill.run_folder.ledger import JobFolder

NUM_CHECKS = 2
"""Number of checks that a node must fail to be excluded, with no sign of a storage outage between."""
MAX_COMMON_FAULT_SECONDS = 1800.0
"""Time for which a failure of many nodes is blamed on the storage rather than on the nodes."""
MAX_ALONE_SECONDS = 60.0
"""Time for which the batch host may lack the run folder while the other nodes have it."""
_RECHECK_SECONDS = 3.0
_log = logging.getLogger("tokenmill.worker")


class NodeChooser:
    """Chooses the nodes that get ranks, among the nodes of the SLURM job that this process runs in.

    Args:
        folder: the job's folder.
        launch: token of the launch.
        num_spares: number of nodes in the allocation that the ranks do not need.
        pause: sleeps for some seconds, and raises if the job ends meanwhile.
        node_counts: the numbers of nodes that the ranks can run on. Empty if the job has a fixed number.

    Attributes:
        spares: the good nodes that the last choice has left idle.
    """

    def __init__(
        self,
        folder: JobFolder,
        launch: str,
        num_spares: int,
        pause: Callable[[float], None],
        node_counts: Sequence[int] = (),
    ) -> None:
        self._folder = folder
        self._path = str(storage.local_path(folder.at("submissions", launch)))
        self._num_spares = num_spares
        self._pause = pause
        self._batch_host = variable("SLURMD_NODENAME")
        self._possible_counts = node_counts
        self._node_counts: Sequence[int] = ()
        """The numbers of nodes that the ranks can run on in this allocation, in rising order."""
        self._initial_exclusions: list[Exclusion] | None = None
        """The exclusions that were in force when SLURM granted the allocation."""
        self._last_nodes: list[str] = []
        # The time since which the batch host has lacked the run folder while the other nodes have it.
        self._alone_since: float | None = None
        self.spares: list[str] = []

    @property
    def num_needed(self) -> int:
        """The fewest nodes that the ranks can run on. It is known after the first call of ``choose``."""
        return self._node_counts[0]

    def choose(
        self, list_nodes: Callable[[], list[str]], attempt: str, saw_outage: Callable[[], bool]
    ) -> list[str] | None:
        """Check the nodes from ``list_nodes``, and return those to use, or None if too few are good.

        No node is blamed while ``saw_outage`` returns True, since nodes regain a file system one by one.
        """
        self._alone_since = None
        self._node_counts = self._node_counts or self._list_node_counts(len(list_nodes()))

        # Check the usable nodes again and again, until all of them pass.
        excluded: set[str] = set()
        num_failed_checks: Counter[str] = Counter()
        deadline = time.monotonic() + MAX_COMMON_FAULT_SECONDS
        while True:
            usable = self._usable([node for node in list_nodes() if node not in excluded])
            if len(usable) < max(1, self.num_needed):
                return None
            failures = self._check(usable)
            if not failures:
                break
            are_few = is_minority(len(failures), len({*usable, self._batch_host}))
            is_common_fault = not are_few and time.monotonic() < deadline
            if is_common_fault or saw_outage():  # the storage may explain the failures
                num_failed_checks = Counter()
            else:
                num_failed_checks = num_failed_checks + Counter(failures.keys())
            faulty = {node: why for node, why in failures.items() if num_failed_checks[node] >= NUM_CHECKS}
            if faulty:
                self._exclude(faulty, attempt)
                excluded |= faulty.keys()
            else:
                self._pause(_RECHECK_SECONDS)
        num_used = max(count for count in self._node_counts if count <= len(usable))
        self._last_nodes = sorted(usable[:num_used])
        self.spares = usable[num_used:]
        return self._last_nodes

    def _list_node_counts(self, num_listed: int) -> list[int]:
        """Return the numbers of nodes that the ranks may use. Call it before the job loses further nodes."""
        num_granted = int(variable("SLURM_JOB_NUM_NODES") or 0) if self._num_spares else 0
        max_count = max(num_granted, num_listed) - self._num_spares
        if not self._possible_counts:
            return [max_count]
        lower_end, *larger_counts = self._possible_counts
        return [lower_end, *(count for count in larger_counts if count <= max_count)]

    def find_dead(self, nodes: Sequence[str], attempt: str) -> list[str]:
        """Exclude and return the nodes of a running step that do not answer a check.

        No node is blamed if the batch host fails the check too, or if many nodes do not answer.
        """
        faulty = find_node_faults(list(dict.fromkeys([*nodes, self._batch_host])), self._path) or {}
        dead = {node: fault.reason for node, fault in faulty.items() if not fault.has_answered}
        if self._batch_host in faulty or not is_minority(len(dead), len({*nodes, self._batch_host})):
            return []  # the storage is the likelier cause
        self._exclude(dead, attempt)
        return list(dead)

    def _usable(self, nodes: Sequence[str]) -> list[str]:
        """Return the nodes that may get ranks, in order of preference."""
        exclusions = read_exclusions(self._folder.run_url)
        excluded = [exclusion.node for exclusion in exclusions]
        if self._initial_exclusions is None:
            self._initial_exclusions = exclusions
        usable = [node for node in nodes if node not in excluded]
        # Prefer the nodes of the last attempt, which have warm caches. The batch host is the last to get
        # ranks.
        usable.sort(key=lambda node: (node == self._batch_host, node not in self._last_nodes))
        if len(usable) < self.num_needed:
            partition = nodes_of_partitions(variable("SLURM_JOB_PARTITION"))
            avoidable = partition.affordable(excluded, self.num_needed)
            # Reuse nodes that were already excluded when the job got them. No other nodes were left then, so
            # a new submission would get the same ones.
            excluded_at_start = {
                exclusion.node for exclusion in exclusions if exclusion in self._initial_exclusions
            }
            avoidable = [node for node in avoidable if node not in excluded_at_start]
            if reused := [node for node in excluded if node in nodes and node not in avoidable]:
                _log.warning(
                    "the partition has too few other nodes, so %s may be used again", ", ".join(reused)
                )
                usable += reused
        return usable

    def check_own_node(self, nodes: Sequence[str]) -> None:
        """Raise ``NodeError`` if the batch host has lacked the run folder for long while others have it."""
        others = [node for node in nodes if node != self._batch_host]
        faulty = check_nodes(others, self._path) if others else None
        if faulty is None or 2 * len(faulty) >= len(others):
            self._alone_since = None
            return
        self._alone_since = self._alone_since or time.monotonic()
        if time.monotonic() > self._alone_since + MAX_ALONE_SECONDS:
            raise NodeError(
                "this node can no longer reach the run folder", where=f"{self._batch_host}, {self._path}"
            )

    def _check(self, nodes: Sequence[str]) -> dict[str, str]:
        """Return the nodes that fail a check, with the reasons."""
        # If the batch host is the only node, skip the step: the supervisor itself writes from there.
        faulty = check_nodes(nodes, self._path) if list(nodes) != [self._batch_host] else None
        if faulty:
            _log.warning("%d of %d nodes failed the health check", len(faulty), len(nodes))
            # If the batch host fails too, this raises, and the supervisor waits for the storage.
            storage.write_atomic(storage.join(self._path, ".check"), b"ok")
        return faulty or {}

    def _exclude(self, faulty: Mapping[str, str], attempt: str) -> None:
        for node, reason in faulty.items():
            _log.warning("node %s failed its health check: %s", node, reason)
        exclude_faulty(self._folder, faulty, attempt)
