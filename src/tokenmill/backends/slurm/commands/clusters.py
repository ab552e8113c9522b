"""Select the cluster that SLURM's commands talk to, for sites with several clusters.

Code wraps its SLURM calls in ``on_cluster``, and ``run_client`` then adds ``--clusters``. See SLURM's page
"Multi-Cluster Operation".

The cluster is a context variable rather than an argument, because all nested calls must go to the same
cluster. A new thread starts on the local cluster, unless it runs in a copy of the context.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

_cluster: ContextVar[str] = ContextVar("cluster", default="")


@contextlib.contextmanager
def on_cluster(name: str) -> Iterator[None]:
    """Send the SLURM commands in the block to cluster ``name``. An empty name is the local cluster."""
    token = _cluster.set(name)
    try:
        yield
    finally:
        _cluster.reset(token)


def current_cluster() -> str:
    """Return the cluster selected by the innermost ``on_cluster``, or "" for the local cluster."""
    return _cluster.get()


def with_cluster(command: Sequence[str]) -> list[str]:
    """Add the ``--clusters`` flag for the current cluster to a SLURM command."""
    program, *arguments = command
    if not current_cluster() or program == "sacctmgr":  # its database serves all clusters
        return list(command)
    return [program, f"--clusters={current_cluster()}", *arguments]


def without_heading(answer: str) -> str:
    """Strip the ``CLUSTER:`` line that some commands print with ``--clusters`` despite ``--noheader``."""
    return re.sub(r"\ACLUSTER: \S+\n", "", answer)
