"""A SLURM cluster from slurm/local_cluster/start, and ways to break it."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tools.lib import injection
from tools.lib.program import CLUSTER

sys.path.insert(0, str(CLUSTER))

from daemons import environment_of, is_dead, pid_of, read_or_empty, wait_until

__all__ = ["environment_of", "is_dead", "read_or_empty"]  # re-exported

SLURMD_TIMEOUT = 8
"""Seconds of silence after which a node of the cluster is DOWN."""
MESSAGE_TIMEOUT = 8
"""Seconds that SLURM's programs wait for an answer."""


def node_of(pid: int) -> str:
    """SLURM node of a process; empty outside SLURM."""
    return environment_of(pid).get("SLURMD_NODENAME", "")


def parent_of(pid: int) -> int:
    """Parent of a process; 0 if it is gone."""
    fields = read_or_empty(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split()
    return int(fields[1]) if fields else 0


def marked_processes(variable: str, *values: str) -> list[int]:
    """Running processes in whose environment a variable has one of some values."""
    pids = [int(path.name) for path in Path("/proc").glob("[0-9]*")]
    return [pid for pid in pids if environment_of(pid).get(variable) in values]


def kill(pid: int, signum: int = signal.SIGKILL) -> bool:
    """Send a signal to a process; False if it is gone."""
    try:
        os.kill(pid, signum)
    except ProcessLookupError:
        return False
    return True


def inject_signal(pid: int, signum: int = signal.SIGKILL) -> bool:
    """Kill or stop a living process as a fault; return whether the kernel shows that it has happened."""
    if is_dead(pid):
        return False
    injection.act(kill, pid, signum)
    status = Path(f"/proc/{pid}/status")
    if signum == signal.SIGSTOP:
        return bool(wait_until(lambda: "(stopped)" in read_or_empty(status), 10))
    # SIGKILL stays pending until the process is gone. Waiting for its end would also count a regular exit.
    pending = re.search(r"ShdPnd:\s+(\w+)", read_or_empty(status))
    return pending is None or bool(int(pending[1], 16) & 1 << (signum - 1))


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """A real SLURM on this machine, in a folder of its own."""

    folder: Path
    """Must be a short path, because it holds sockets."""
    accounting: bool = False
    """With slurmdbd, so that sacct answers."""
    nodes: int = 4
    """Number of slurmd."""
    profile: str = "plain"
    """Its rules, see slurm/local_cluster/profiles.py."""
    member: str = ""
    """A further user of the profile's accounts."""
    real_size: bool = False
    """With a centre's real nodes, for which jobs are queued but never run."""
    options: tuple[str, ...] = ()
    """Further options of its start, which prevail."""

    @property
    def environment(self) -> dict[str, str]:
        """Environment of SLURM's programs."""
        kept = {key: value for key, value in os.environ.items() if not key.startswith(("SLURM", "SBATCH"))}
        return kept | {"SLURM_CONF": f"{self.folder}/etc/slurm.conf", "PATH": f"{kept['PATH']}:/usr/sbin"}

    def start(self) -> str:
        """Start dead daemons and resume nodes that are DOWN; returns the error, or an empty string."""
        command = [sys.executable, str(CLUSTER / "start"), "--folder", str(self.folder)]
        command += ["--nodes", str(self.nodes)]
        command += ["--slurmd-timeout", str(SLURMD_TIMEOUT)]
        command += ["--message-timeout", str(MESSAGE_TIMEOUT), "--profile", self.profile]
        command += ["--accounting"] if self.accounting else []
        command += ["--real-size"] if self.real_size else ["--max-array-size", "11"]
        command += ["--member", self.member, *self.options]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)
        return "" if done.returncode == 0 else done.stderr.strip()

    def stop(self) -> None:
        """End everything and remove the folder."""
        command = [sys.executable, str(CLUSTER / "stop"), "--folder", str(self.folder), "--purge"]
        subprocess.run(command, capture_output=True, check=False, timeout=300)
        shutil.rmtree(self.folder, ignore_errors=True)

    def client(self, *command: str, seconds: float = 60.0) -> str:
        """Output of a SLURM command; empty if it fails."""
        try:
            done = subprocess.run(
                command, env=self.environment, capture_output=True, text=True, timeout=seconds, check=False
            )
        except subprocess.TimeoutExpired:
            return ""
        return done.stdout if done.returncode == 0 else ""

    def wait_until_idle(self, seconds: float = 60.0) -> bool:
        """Wait until the queue is empty, as the next case wants it."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if "is UP" in self.client("scontrol", "ping") and not self.client("squeue", "-h").strip():
                return True
            time.sleep(0.5)
        return False

    def undrain(self) -> None:
        """Take back nodes that SLURM drained, as an administrator would.

        A controller that has forgotten its jobs gives their ids out again; a node that still knows the old
        job is drained with "Duplicate jobid" and stays so, and the case would wait in vain.
        """
        drained = self.client("sinfo", "-h", "-N", "-t", "drain", "-o", "%N").split()
        if drained:
            self.client("scontrol", "update", f"nodename={','.join(sorted(set(drained)))}", "state=resume")

    def renew(self) -> str:
        """Start anew if the controller has forgotten its jobs; returns what went wrong, or nothing.

        Nodes still know the old jobs and would be drained (see ``undrain``) in the middle of the next case,
        which then measures a smaller cluster.
        """
        if not self._forgot.exists():
            return ""
        self.stop()
        return self.start()

    @property
    def _forgot(self) -> Path:
        """A file that is there once the controller's state was wiped."""
        return self.folder / "forgot"

    # daemons

    def pid(self, daemon: str) -> int | None:
        """Process of ``slurmctld``, ``slurmdbd`` or ``slurmd.NODE``; None if it is dead."""
        return pid_of(self.folder / "run" / f"{daemon}.pid", self.folder)

    def signal(self, daemon: str, signum: signal.Signals) -> bool:
        """Kill, stop or continue a daemon; return whether that has happened."""
        pid = self.pid(daemon)
        if pid is None:
            return False
        if signum == signal.SIGCONT:
            return kill(pid, signum)
        return inject_signal(pid, signum)

    def kill(self, daemon: str) -> bool:
        """Kill a daemon with signal 9; return whether that has happened."""
        return self.signal(daemon, signal.SIGKILL)

    def kill_node(self, node: str, *, zombie: bool = False) -> None:
        """Kill a node's daemon and, unless they are to live on as zombies, its tasks."""
        self.kill(f"slurmd.{node}")
        pids = [] if zombie else self.node_processes(node)
        # These go first, or they would report the end of their tasks. SLURM 26.05 clears their environment.
        parents = {parent_of(pid) for pid in pids}
        steps = [pid for pid in parents if read_or_empty(Path(f"/proc/{pid}/comm")).startswith("slurmstepd")]
        for pid in [*steps, *pids]:
            injection.act(kill, pid)

    def lose_tasks(self, pids: Iterable[int], num_others: int) -> int:
        """Kill the first node of some tasks, and ``num_others`` elsewhere; returns the number lost."""
        nodes = {pid: node_of(pid) for pid in pids}
        lost = min(nodes.values())
        others = [pid for pid, node in nodes.items() if node != lost]
        self.kill_node(lost)
        for pid in others[:num_others]:
            injection.act(kill, pid)
        print(f"killed {num_others} tasks, and {lost} with {len(nodes) - len(others)}", flush=True)
        return len(nodes) - len(others) + num_others

    def preempt(self, node: str) -> None:
        """Submit a job of a higher partition that takes a whole node."""
        options = ("--partition=high", f"--nodelist={node}", "--exclusive", "--time=1", "--output=/dev/null")
        if injection.is_on():
            assert self.client("sbatch", *options, "--wrap=sleep 3"), "the preempting job was refused"

    def wipe_state(self) -> None:
        """Remove all that the controller remembers: it forgets every job, and ids start again."""
        shutil.rmtree(self.folder / "state", ignore_errors=True)
        (self.folder / "state").mkdir(mode=0o755)
        self._forgot.touch()

    def node_processes(self, node: str) -> list[int]:
        """Helpers of slurmd and the tasks of a node, slurmd itself left out."""
        result = []
        for path in Path("/proc").glob("[0-9]*"):
            env = environment_of(int(path.name))
            conf = env.get("SLURM_CONF", "")
            at_node = conf == f"{self.folder}/etc/{node}/slurm.conf" or (
                conf.startswith(f"{self.folder}/") and env.get("SLURMD_NODENAME") == node
            )
            if at_node and int(path.name) not in (self.pid(f"slurmd.{node}"), os.getpid()):
                result.append(int(path.name))
        return result


@contextlib.contextmanager
def running_cluster(
    profile: str = "plain",
    *,
    accounting: bool = False,
    existing: Path | None = None,
    nodes: int = 4,
    member: str = "",
    real_size: bool = False,
    options: tuple[str, ...] = (),
) -> Iterator[Cluster]:
    """A new cluster that is removed on exit, or the one that is running in the folder ``existing``."""
    if existing:
        yield Cluster(folder=existing.resolve())
        return
    folder = Path(tempfile.mkdtemp(prefix="tm-faults-", dir="/tmp"))  # sockets want short paths
    if member:
        folder.chmod(0o711)  # the member's commands read the configuration
    cluster = Cluster(
        folder=folder / "lab",
        profile=profile,
        accounting=accounting,
        nodes=nodes,
        member=member,
        real_size=real_size,
        options=options,
    )
    try:
        if problem := cluster.start():
            sys.exit(f"error: no cluster could be started: {problem}")
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(folder, ignore_errors=True)
