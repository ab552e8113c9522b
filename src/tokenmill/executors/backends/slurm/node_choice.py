"""The supervisor's choice of nodes for the next step of a gang: those that pass a check, without spares."""

import logging
import time
from collections.abc import Callable, Sequence

from tokenmill import storage
from tokenmill.errors import NodeError
from tokenmill.executors import worker
from tokenmill.executors.backends.slurm.allocation import check_nodes
from tokenmill.executors.backends.slurm.queued import nodes_of_partitions
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.nodes.exclusions import Exclusion, affordable, exclude_node, excluded_nodes

__all__ = ["NodeChooser"]

NUM_CHECKS = 2
"""Checks in a row that a node must fail: after an outage, nodes get the file system back one by one."""
MAX_ALONE_SECONDS = 60.0
"""Time for which the batch host may be the only node without the run folder."""
_RECHECK_SECONDS = 3.0
_log = logging.getLogger("tokenmill.worker")


class NodeChooser:
    """Chooses among the nodes of the job that this process runs in.

    Args:
        folder: the job's folder.
        launch: token of the launch.
        num_spares: nodes of the allocation that the ranks do not need.
        pause: sleeps for some seconds, and raises if the job ends meanwhile.

    Attributes:
        spares: the good nodes that the last choice has left idle.
    """

    def __init__(
        self, folder: JobFolder, launch: str, num_spares: int, pause: Callable[[float], None]
    ) -> None:
        self._folder = folder
        self._path = str(storage.local_path(folder.at("submissions", launch)))
        self._num_spares = num_spares
        self._pause = pause
        self._batch_host = worker.variable("SLURMD_NODENAME")
        self._num_needed = 0
        self._last: list[str] = []
        self._alone_since: float | None = None
        self.spares: list[str] = []

    def choose(self, list_nodes: Callable[[], list[str]], attempt: str) -> list[str] | None:
        """Check the nodes that ``list_nodes`` returns and choose; None if too few are good."""
        self._alone_since = None
        nodes = list_nodes()
        granted = int(worker.variable("SLURM_JOB_NUM_NODES") or 0) if self._num_spares else 0
        self._num_needed = self._num_needed or max(granted, len(nodes)) - self._num_spares
        faulty = self._find_faulty(list_nodes, attempt)
        nodes = [node for node in list_nodes() if node not in faulty]
        excluded = excluded_nodes(self._folder.run_url)
        good = [node for node in nodes if node not in excluded]
        # Nodes that have worked stay, with their caches. The batch host is the last to get ranks.
        good.sort(key=lambda node: (node == self._batch_host, node not in self._last))
        if len(good) < self._num_needed:
            cluster = nodes_of_partitions(worker.variable("SLURM_JOB_PARTITION"))
            avoided = affordable(excluded, nodes=cluster, num_needed=self._num_needed)
            good += [node for node in excluded if node in nodes and node not in avoided]
        if len(good) < self._num_needed or not good:
            return None
        self._last = [node for node in nodes if node in good[: self._num_needed]]
        self.spares = good[self._num_needed :]
        if reused := [node for node in self._last if node in excluded]:
            _log.warning("the partition has too few other nodes, so %s is used again", ", ".join(reused))
        return self._last

    def check_own_node(self, nodes: Sequence[str]) -> None:
        """Raise ``NodeError`` if the batch host has long been without the run folder while others have it."""
        others = [node for node in nodes if node != self._batch_host]
        faulty = check_nodes(others, self._path) if others else None
        if faulty is None or 2 * len(faulty) >= len(others):
            self._alone_since = None
            return
        self._alone_since = self._alone_since or time.monotonic()
        if time.monotonic() > self._alone_since + MAX_ALONE_SECONDS:
            raise NodeError("this node has lost the run folder", where=f"{self._batch_host}, {self._path}")

    def _find_faulty(self, list_nodes: Callable[[], list[str]], attempt: str) -> set[str]:
        """Return the nodes that fail their check, and exclude them."""
        found: set[str] = set()
        num_failed = 0
        while True:
            nodes = [node for node in list_nodes() if node not in found]
            # A gang on the batch host alone needs no step for this: the supervisor writes there itself.
            faulty = check_nodes(nodes, self._path) if len(nodes) > 1 else None
            if not faulty:
                return found
            num_failed += 1
            if 2 * len(faulty) > len(nodes) and self._batch_host in faulty:
                _log.warning(
                    "most nodes fail their check, so the storage is at fault: %s", faulty[self._batch_host]
                )
                num_failed = 0
            if num_failed < NUM_CHECKS:
                self._pause(_RECHECK_SECONDS)
                continue
            for node, reason in faulty.items():
                _log.warning("node %s fails its check: %s", node, reason)
                exclusion = Exclusion(node=node, reason=reason, job=self._folder.job.name, evidence=attempt)
                exclude_node(self._folder.run_url, exclusion)
            found |= faulty.keys()
            num_failed = 0
