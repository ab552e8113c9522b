"""The cluster that SLURM's client programs talk to. See SLURM's page "Multi-Cluster Operation".

It is a context and not an argument, since every query below a call must go to the same cluster, however deep.
A new thread begins on the local cluster, unless it runs in a copy of the context.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

__all__: list[str] = []

_cluster: ContextVar[str] = ContextVar("cluster", default="")


@contextlib.contextmanager
def on_cluster(name: str) -> Iterator[None]:
    """Send the client calls of the block to a cluster; with an empty name, to the local one."""
    token = _cluster.set(name)
    try:
        yield
    finally:
        _cluster.reset(token)


def current_cluster() -> str:
    """Return the name that the innermost ``on_cluster`` was given."""
    return _cluster.get()


def with_cluster(command: Sequence[str]) -> list[str]:
    """Return a client's command for the current cluster."""
    program, *arguments = command
    if not current_cluster() or program == "sacctmgr":  # its database serves all clusters
        return list(command)
    return [program, f"--clusters={current_cluster()}", *arguments]


def without_heading(answer: str) -> str:
    """Return an answer without the line that some clients print for ``--clusters`` despite ``--noheader``."""
    return re.sub(r"\ACLUSTER: \S+\n", "", answer)
