"""The separate hosts of a cluster that was started with ``--hosts``, and their faults.

    login (slurmctld)   login2   n1   n2 ...        each in namespaces of its own, under boot.py
      └───────────────────┴──────┴────┴── switch    eth0 and ib0; no route to the outside

A host has its own name, processes, boot id, /tmp and /dev/shm, and resolves its own name to 127.0.1.1.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from daemons import ClusterError, is_dead, launch, pid_of, run, wait_until
from layout import ACCOUNTS, CARDS, CHECKOUT, CLUSTER_MOUNT, GROUP_ID, Cluster

__all__ = ["STORAGE_FAULTS", "SWITCH", "Machines", "check_machine", "find_installation"]

SWITCH = "switch"
STORAGE_FAULTS = ("hang", "eio", "quota")
"""See netfs.c."""
_HERE = Path(__file__).resolve().parent
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
_NAMESPACES = ("--net", "--uts", "--ipc", "--mount", "--pid")


def check_machine() -> None:
    """Refuse a machine on which no separate hosts can be made.

    Raises:
        ClusterError: names what is missing.
    """
    fix = "without --hosts, the nodes share this host"
    if os.geteuid() != 0:
        raise ClusterError(f"--hosts needs root, to make namespaces and mounts: use sudo; {fix}")
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError as error:
        raise ClusterError(
            f"--hosts needs FUSE: {error}; a container needs --device /dev/fuse; {fix}"
        ) from None
    probe = run(["unshare", *_NAMESPACES, "--fork", "true"], env=_ENVIRONMENT)
    if probe.returncode:
        cause = probe.stderr.strip()
        raise ClusterError(f"--hosts needs namespaces: {cause}; a container needs --privileged; {fix}")


def find_installation() -> tuple[str, ...]:
    """Folders that hosts need to run tokenmill: the checkout, and the Python and packages of its .venv."""
    python = CHECKOUT / ".venv/bin/python"
    found = {CHECKOUT}
    if python.exists():
        code = "import sys; print(sys.base_prefix, *sys.path, sep='\\n')"
        found |= set(map(Path, run([str(python), "-I", "-c", code], env=_ENVIRONMENT).stdout.splitlines()))
    outermost = (path for path in found if path.is_dir() and not found & set(path.parents))
    return tuple(sorted(map(str, outermost)))


@dataclass(frozen=True)
class Machines:
    """The hosts of one cluster. Every method needs root."""

    cluster: Cluster

    @classmethod
    def open(cls, folder: Path) -> "Machines":
        """The hosts of the cluster in a folder.

        Raises:
            ClusterError: if it has none.
        """
        record = folder / "cluster.json"
        values = json.loads(record.read_text()) if record.exists() else {}
        if not values.get("hosts"):
            fix = f"slurm/local_cluster/start --hosts --folder {folder}"
            raise ClusterError(f"{folder} holds no cluster of separate hosts: {fix}")
        return cls(Cluster(**{**values, "folder": folder}))

    def pid_file(self, host: str) -> Path:
        """File with the id of a host's first process.

        Raises:
            ClusterError: if there is no such host.
        """
        if host not in (SWITCH, *self.cluster.host_names):
            raise ClusterError(f"unknown host {host!r}: expected one of {', '.join(self.cluster.host_names)}")
        return self.cluster.folder / "run" / f"host.{host}.pid"

    def pid(self, host: str) -> int | None:
        """Id of a host's first process on this machine; None if the host is down."""
        return pid_of(self.pid_file(host), self.cluster.folder)

    def require_pid(self, host: str) -> int:
        """Id of the first process of a host that must be up.

        Raises:
            ClusterError: if it is down.
        """
        pid = self.pid(host)
        if pid is None:
            fix = f"slurm/local_cluster/start --folder {self.cluster.folder}"
            raise ClusterError(f"{host} is down; this boots all hosts: {fix}")
        return pid

    def enter(self, host: str, user: str = "root") -> list[str]:
        """Words before a command that run it on a host, in the home and environment of a user's login.

        Raises:
            ClusterError: if the host is down or the user unknown.
        """
        if user not in ("root", *ACCOUNTS):
            raise ClusterError(f"unknown user {user!r}: expected one of root, {', '.join(ACCOUNTS)}")
        home = "/root" if user == "root" else f"/home/{user}"
        ids = [] if user == "root" else [f"--setuid={ACCOUNTS[user]}", f"--setgid={GROUP_ID}"]
        variables = [f"USER={user}", f"HOME={home}", "LANG=C.UTF-8"]
        variables += [f"SLURM_CONF={CLUSTER_MOUNT}/etc/slurm.conf"]
        variables += [f"PATH={CHECKOUT}/.venv/bin:{_ENVIRONMENT['PATH']}"]
        target = f"--target={self.require_pid(host)}"
        return ["nsenter", target, *_NAMESPACES, *ids, "env", "-i", f"--chdir={home}", *variables]

    # power

    def boot_all(self) -> None:
        """Make the shared folders and the model of NFS, boot what is down, and end every fault.

        Raises:
            ClusterError: if netfs.c does not compile or a host does not come up.
        """
        self._make_folders()
        self._compile()
        self.boot(SWITCH)
        self.set_storage("", self.cluster.host_names)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.boot, self.cluster.host_names))
        for host in self.cluster.host_names:
            self.reconnect(host)

    def boot(self, host: str) -> None:
        """Start a host unless it is up."""
        if self.pid(host) is not None:
            return
        folder = self.cluster.folder
        command = ["unshare", *_NAMESPACES, "--fork", sys.executable, "-S", str(_HERE / "boot.py")]
        command += [f"{folder}/", host]
        launch(command, pid_file=self.pid_file(host), folder=folder, env=_ENVIRONMENT, foreground=True)

    def crash(self, host: str) -> None:
        """End a host as a power failure does: its peers get no word, not even of closed connections.

        Raises:
            ClusterError: if its processes do not end.
        """
        pid = self.pid(host)
        if pid is None:
            return
        if host != SWITCH and self.pid(SWITCH) is not None:
            for card in CARDS:
                self._switch("delete", f"{host}-{card}")
        os.kill(pid, signal.SIGKILL)  # the kernel ends all other processes of its namespace
        if not wait_until(lambda: is_dead(pid), 60):
            raise ClusterError(f"{host} has not ended 60 s after SIGKILL: inspect its process {pid}")
        self.pid_file(host).unlink()

    def crash_all(self) -> None:
        """End all hosts and the switch."""
        self.crash(SWITCH)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.crash, self.cluster.host_names))

    # network and storage

    def cut(self, host: str, cards: Sequence[str] = CARDS) -> None:
        """Drop the packets of some network cards; without any card, a host loses the file server too."""
        for card in cards:
            self._switch("set", f"{host}-{card}", "nomaster")
        if set(cards) == set(CARDS):
            self._fault_file(host, "hang").touch()

    def reconnect(self, host: str) -> None:
        """Undo ``cut``."""
        for card in CARDS:
            self._switch("set", f"{host}-{card}", "master", card, "up")
        self._fault_file(host, "hang").unlink(missing_ok=True)

    def set_storage(self, fault: str, hosts: Sequence[str]) -> None:
        """Give the NFS of some hosts one of STORAGE_FAULTS, or with an empty name none."""
        for host in hosts:
            for name in STORAGE_FAULTS:
                if name == fault:
                    self._fault_file(host, name).touch()
                else:
                    self._fault_file(host, name).unlink(missing_ok=True)

    def _fault_file(self, host: str, name: str) -> Path:
        self.pid_file(host)  # refuses an unknown host
        return self.cluster.folder / "hosts" / host / "faults" / name

    def _switch(self, *words: str) -> None:
        command = ["nsenter", f"--target={self.require_pid(SWITCH)}", "--net", "ip", "link", *words]
        result = run(command, env=_ENVIRONMENT)
        if result.returncode and words[0] != "delete":  # a cable may have gone with its host
            raise ClusterError(f"ip link {' '.join(words)} failed; is the host up? {result.stderr.strip()}")

    def _make_folders(self) -> None:
        folder = self.cluster.folder
        folder.chmod(0o755)  # the accounts read slurm.conf
        for name in ("nfs", "scratch"):
            (folder / name).mkdir(exist_ok=True)
            os.chown(folder / name, 0, GROUP_ID)
            (folder / name).chmod(0o1775)
        for user, number in ACCOUNTS.items():
            (folder / "home" / user).mkdir(parents=True, exist_ok=True)
            os.chown(folder / "home" / user, number, GROUP_ID)
        for host in self.cluster.host_names:
            (folder / "hosts" / host / "faults").mkdir(exist_ok=True)

    def _compile(self) -> None:
        program = self.cluster.folder / "netfs"
        if program.exists():
            return
        flags = subprocess.check_output(["pkg-config", "--cflags", "--libs", "fuse3"], text=True).split()
        command = ["gcc", "-std=gnu2x", "-O1", "-o", str(program), str(_HERE / "netfs.c"), *flags]
        result = run(command, env=_ENVIRONMENT, seconds=120)
        if result.returncode:
            raise ClusterError(
                f"netfs.c does not compile; it needs gcc 11 or later:\n{result.stderr[-2000:]}"
            )
