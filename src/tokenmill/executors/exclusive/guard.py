"""The guard: a small helper process that kills the children of a task or a pool that has died.

Jobs that write outside their run folder start a guard, because two attempts at a shard must not overlap. The
guard also sends a task's heartbeats while native code holds the GIL. Other tasks would otherwise consider
that task dead, and attempt its shard at the same time.
"""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from tokenmill.base.child_python import same_path_command
from tokenmill.errors import TokenmillError
from tokenmill.executors.exclusive.children import kill_children, make_key

_POLL_SECONDS = 0.1
_PIPE_BYTES = 1 << 20
_LATE_SHARE = 0.25
"""Share of a lease after which a heartbeat is overdue."""


@contextlib.contextmanager
def guarding(
    job_url: str, launch: str, tasks: Iterable[int], lease_seconds: float = 0.0
) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Run a guard for ``tasks`` during the block, and yield a function that passes it each heartbeat."""
    pid = os.getpid()
    arguments = [job_url, launch, str(pid), str(lease_seconds), *map(str, tasks)]  # those of ``_main``
    command = same_path_command(__name__, *arguments)
    # The guard inherits this signal mask, and so survives the signals that a scheduler sends to all processes
    # of a task.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2])
    try:
        guard = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
    pipe = guard.stdin
    assert pipe is not None
    os.set_blocking(pipe.fileno(), False)

    def pass_heartbeat(heartbeat: Mapping[str, Any]) -> None:
        with contextlib.suppress(OSError, ValueError):  # the guard has ended
            pipe.write(json.dumps(heartbeat).encode() + b"\n")

    with guard:
        try:
            yield pass_heartbeat
        finally:
            if os.getpid() == pid:  # the workers of a pool exit through this block too
                guard.kill()


def _watch(job_url: str, launch: str, parent: int, lease_seconds: float) -> None:
    """Wait until the parent process is gone, and meanwhile write the heartbeats that are overdue.

    The parent sends each of its heartbeats to standard input, as a line of JSON.
    """
    heartbeat: dict[str, Any] = {}
    sent_at = time.monotonic()
    while os.getppid() == parent:  # end of file is not enough: the parent's forks keep the pipe open
        readable, _, _ = select.select([0], [], [], _POLL_SECONDS)
        if readable:
            lines = os.read(0, _PIPE_BYTES).splitlines()
            if not lines:
                return
            heartbeat = json.loads(lines[-1])
            sent_at = time.monotonic()

        # The parent is alive but silent, so write its last heartbeat again with the times brought up to date.
        silent_seconds = time.monotonic() - sent_at
        if heartbeat.get("state") == "working" and silent_seconds > _LATE_SHARE * lease_seconds:
            from tokenmill.run_folder.ledger import JobFolder  # most guards never need this slow import

            sent_at += silent_seconds
            heartbeat["number"] += 1
            heartbeat["seconds"] += silent_seconds
            heartbeat["uptime_seconds"] += silent_seconds
            with contextlib.suppress(TokenmillError, OSError):  # the next heartbeat may succeed
                JobFolder(job_url).write_heartbeat(launch, heartbeat)


def _main(job_url: str, launch: str, parent: str, lease_seconds: str, *tasks: str) -> None:
    """Run the guard: wait for the parent process to end, and then kill the children of its tasks."""
    _watch(job_url, launch, int(parent), float(lease_seconds))
    kill_children({make_key(job_url, launch, int(task)) for task in tasks})


if __name__ == "__main__":
    _main(*sys.argv[1:])
