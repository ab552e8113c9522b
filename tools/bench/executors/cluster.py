"""A SLURM cluster of a benchmark's own, and the CPU seconds of everything that ever ran in it.

    benchmark ──starts──> keeper ──starts──> slurmctld, slurmd ──> slurmstepd ──> tasks

Daemons and step daemons leave their parents, so no parent's resource usage includes theirs. The keeper is
their subreaper (prctl(2)): orphans below it become its children, and the kernel adds up what they used.
"""

import ctypes
import os
import re
import select
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from tools.lib.program import CLUSTER

_PR_SET_CHILD_SUBREAPER = 36
_POLL_SECONDS = 0.1
_TICKS = os.sysconf("SC_CLK_TCK")
_QUEUE_SECONDS = 0.2


def become_subreaper() -> None:
    """Adopt the orphans below this process, so that ``tree_seconds`` counts them; exits if that fails."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        sys.exit("prctl refuses a subreaper")


def keep(folder: str, options: list[str]) -> int:
    """Body of the keeper: start the cluster, reap until standard input ends, stop the cluster."""
    become_subreaper()
    start = [sys.executable, str(CLUSTER / "start"), "--folder", folder, *options]
    done = subprocess.run(start, stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL, check=False)
    print("failed" if done.returncode else "up", flush=True)
    while not select.select([sys.stdin], [], [], _POLL_SECONDS)[0]:
        _reap()
    stop = [sys.executable, str(CLUSTER / "stop"), "--folder", folder, "--purge"]
    subprocess.run(stop, stdout=subprocess.DEVNULL, check=False)
    _reap()
    return done.returncode


def _reap() -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _times(pid: int) -> tuple[int, float] | None:
    """Parent of a process, and CPU seconds of it and of the children it waited for; None if gone."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return int(fields[1]), sum(map(int, fields[11:15])) / _TICKS


def tree_seconds(root: int) -> float:
    """CPU seconds of a process and all its descendants, running or ended."""
    processes = {}
    for name in os.listdir("/proc"):
        if name.isdigit() and (times := _times(int(name))):
            processes[int(name)] = times
    below = {root}
    while more := {pid for pid, (parent, _) in processes.items() if parent in below} - below:
        below |= more
    return sum(processes[pid][1] for pid in below if pid in processes)


class MeteredCluster:
    """A running cluster, as a context manager; its folder holds sockets, so the path must be short."""

    def __init__(self, folder: Path, nodes: int = 8, cpus: int = 8) -> None:
        self.folder = folder
        options = ["--nodes", str(nodes), "--cpus", str(cpus), "--max-array-size", "50001"]
        command = [sys.executable, "-m", __name__, str(folder), *options, "--no-accounting"]
        self._keeper = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._keeper.stdout
        if self._keeper.stdout.readline().strip() != "up":
            self._keeper.communicate()
            raise RuntimeError("the cluster did not start; see slurm/local_cluster/start")
        text = (folder / "env.sh").read_text()
        exports = dict(re.findall(r"(\w+)=(\S+)", text))
        self.environment = dict(os.environ) | {
            "SLURM_CONF": exports["SLURM_CONF"],
            "PATH": f"{os.environ['PATH']}:/usr/sbin",
        }

    def __enter__(self) -> "MeteredCluster":
        return self

    def __exit__(self, *_: object) -> None:
        self._keeper.communicate()  # its standard input ends

    def seconds(self) -> float:
        """CPU seconds of the cluster and its tasks so far."""
        return tree_seconds(self._keeper.pid)

    def wait_until_empty(self, limit_seconds: float) -> None:
        """Wait until the queue is empty, or raise TimeoutError."""
        deadline = time.monotonic() + limit_seconds
        while subprocess.run(
            ["squeue", "--noheader"], env=self.environment, capture_output=True, check=False
        ).stdout.strip():
            if time.monotonic() > deadline:
                raise TimeoutError(f"the queue is not empty after {limit_seconds:.0f} s")
            time.sleep(_QUEUE_SECONDS)


if __name__ == "__main__":  # FOLDER, then options of slurm/local_cluster/start
    sys.exit(keep(sys.argv[1], sys.argv[2:]))
