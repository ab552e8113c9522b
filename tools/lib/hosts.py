"""A SLURM cluster of separate hosts, from slurm/local_cluster/start --hosts."""

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tools.lib.program import CLUSTER

sys.path.insert(0, str(CLUSTER))

from daemons import ClusterError, run
from layout import ACCOUNTS, GROUP_ID
from machines import Machines

__all__ = ["ACCOUNTS", "GROUP_ID", "SLURMD_TIMEOUT", "ClusterError", "Hosts", "QueuedJob", "running_hosts"]

SLURMD_TIMEOUT = 8
"""Seconds of silence after which a node is DOWN; SLURM's default is 300."""


@dataclass(frozen=True, kw_only=True)
class QueuedJob:
    """A line of squeue."""

    id: str
    name: str
    state: str
    batch_host: str
    used_minutes: int
    """Whole minutes that it has run."""


class Hosts(Machines):
    """The hosts as their administrator sees them."""

    def on(self, host: str, *command: str, user: str = "root") -> subprocess.CompletedProcess[str]:
        """Run a command on a host; raises ClusterError if the host is down."""
        return run([*self.enter(host, user), *command], env={"PATH": "/usr/bin:/bin"}, seconds=120)

    def administer(self, host: str, *command: str, user: str = "root") -> str:
        """Output of a command; raises ClusterError if it fails."""
        result = self.on(host, *command, user=user)
        if result.returncode:
            raise ClusterError(f"{' '.join(command)} failed on {host}: {result.stdout}{result.stderr}")
        return result.stdout

    def signal(self, host: str, pid: int, name: str) -> None:
        """Send a signal, such as KILL, to a process of a host."""
        self.administer(host, "sh", "-c", f"kill -s {name} {pid}")

    def queue(self, user: str = "user1") -> list[QueuedJob] | None:
        """Jobs of a user; None if slurmctld does not answer."""
        try:
            lines = self.administer("login", "squeue", "-h", "-u", user, "-o", "%i|%j|%T|%B|%M").splitlines()
        except ClusterError:
            return None
        jobs = []
        for line in lines:
            number, name, state, batch_host, used = line.split("|")
            clock = [int(part) for part in used.split(":")[:-1]]  # [hours:]minutes:seconds, or INVALID
            minutes = sum(part * 60**place for place, part in enumerate(reversed(clock)))
            jobs.append(
                QueuedJob(id=number, name=name, state=state, batch_host=batch_host, used_minutes=minutes)
            )
        return jobs

    def resume_nodes(self) -> None:
        """Return the nodes that SLURM has drained to service."""
        drained = set(self.on("login", "sinfo", "-h", "-N", "-t", "drain", "-o", "%N").stdout.split())
        if drained:
            self.on("login", "scontrol", "update", f"nodename={','.join(drained)}", "state=resume")

    def outside(self, path: str) -> Path:
        """A path below /home, /srv/nfs or /srv/scratch as this machine sees it, without any fault."""
        return self.cluster.folder / path.removeprefix("/srv").removeprefix("/")


@contextlib.contextmanager
def running_hosts(num_nodes: int, keep: Path | None = None, *, num_cpus: int = 1) -> Iterator[Hosts]:
    """A new cluster that ends on exit, and its files stay only in the folder ``keep``."""
    if keep and keep.exists():
        sys.exit(f"error: {keep} exists: name a new folder")
    with tempfile.TemporaryDirectory(prefix="tm-hosts-", dir="/tmp") as temporary:
        folder = keep.absolute() if keep else Path(temporary) / "lab"
        command = [sys.executable, str(CLUSTER / "start"), "--folder", str(folder), "--hosts"]
        command += [f"--cpus={num_cpus}"]
        command += [f"--nodes={num_nodes}", f"--slurmd-timeout={SLURMD_TIMEOUT}", "--message-timeout=5"]
        try:
            started = subprocess.run(command, capture_output=True, text=True, check=False)
            if started.returncode:
                sys.exit(f"error: no cluster could be started: {started.stderr.strip()}")
            yield Hosts(Machines.open(folder).cluster)
        finally:
            command = [sys.executable, str(CLUSTER / "stop"), "--folder", str(folder)]
            subprocess.run([*command, *([] if keep else ["--purge"])], capture_output=True, check=False)
