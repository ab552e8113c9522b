"""Process 1 of a separate host: ``machines.py`` starts it in new namespaces, as ``boot.py FOLDER HOST``.

    network cards ──> file systems ──> daemons ──> pid file ──> wait

Every mount and network card belongs to these namespaces, so none is left when this process ends.
"""

import ctypes
import os
import signal
import socket
import subprocess
import sys
import uuid
from pathlib import Path

from layout import CARDS, CLUSTER_MOUNT, NFS, SCRATCH, Cluster
from machines import SWITCH, Machines

# flags of mount(2)
MS_RDONLY = 1
MS_REMOUNT = 32
MS_BIND = 4096
MS_REC = 16384
PRIVATE = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108 - every host gets empty ones
_libc = ctypes.CDLL(None, use_errno=True)


def call(*command: object) -> None:
    """Run a program that must succeed; its output goes to the host's log."""
    subprocess.run(list(map(str, command)), check=True)


def mount(source: str, target: Path | str, kind: str = "none", flags: int = 0, options: str = "") -> None:
    """Mount a file system, at a new folder if the target is missing."""
    if not os.path.exists(target):
        os.makedirs(target)
    words = (os.fsencode(word) for word in (source, target, kind))
    if _libc.mount(*words, ctypes.c_ulong(flags), os.fsencode(options)):
        number = ctypes.get_errno()
        raise OSError(number, f"cannot mount {source} ({kind}): {os.strerror(number)}", str(target))


def make_read_only(target: Path | str) -> None:
    """Make a bind mount read-only."""
    mount("none", target, flags=MS_REMOUNT | MS_BIND | MS_RDONLY)


def plug_in(machines: Machines, host: str) -> None:
    """Give the host its network cards, each with a cable to the switch."""
    call("ip", "link", "set", "lo", "up")
    switch = f"/proc/{machines.require_pid(SWITCH)}/ns/net"
    for card in CARDS:
        address = machines.cluster.address_of(host, card)
        # the same after a reboot, since the other hosts remember it
        hardware = "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))
        peer = ("peer", "name", f"{host}-{card}", "netns", switch)
        call("ip", "link", "add", card, "address", hardware, "up", "type", "veth", *peer)
        call("ip", "address", "add", f"{address}/24", "dev", card)
    machines.reconnect(host)


def mount_all(cluster: Cluster, host: str) -> None:
    """Replace the machine's private folders by the host's own, and mount the shared ones."""
    # opened first, since the mounts below may hide them
    paths = [str(cluster.folder), *cluster.shared]
    held = {path: f"/proc/self/fd/{os.open(path, os.O_PATH)}" for path in paths}
    mount("proc", "/proc", "proc")
    for path in ("/srv", "/run", "/root"):
        mount("tmpfs", path, "tmpfs", options="mode=755")
    for path in PRIVATE:
        mount("tmpfs", path, "tmpfs")
    mount(held[str(cluster.folder)], CLUSTER_MOUNT, flags=MS_BIND)
    mount(f"{CLUSTER_MOUNT}/scratch", SCRATCH, flags=MS_BIND)
    mount(f"{CLUSTER_MOUNT}/home", "/home", flags=MS_BIND)
    mount("overlay", "/etc", "overlay", options=f"lowerdir={CLUSTER_MOUNT}/hosts/{host}/etc:/etc")
    for path in cluster.shared:
        mount(held[path], path, flags=MS_BIND | MS_REC)
        make_read_only(path)
    if host in cluster.names:
        make_read_only("/home")
    Path("/run/boot_id").write_text(f"{uuid.uuid4()}\n")
    mount("/run/boot_id", "/proc/sys/kernel/random/boot_id", flags=MS_BIND)
    NFS.mkdir()
    faults = CLUSTER_MOUNT / "hosts" / host / "faults"
    call(CLUSTER_MOUNT / "netfs", CLUSTER_MOUNT / "nfs", faults, cluster.name_cache_seconds, NFS)


def start_daemons(cluster: Cluster, host: str) -> None:
    """Start munged, and slurmctld or slurmd if the host has one."""
    for name in ("munge", "run", "spool"):
        (cluster.local / name).mkdir(parents=True)
    options = {"key-file": CLUSTER_MOUNT / "munge/munge.key", "socket": cluster.socket}
    options |= {f"{name}-file": cluster.local / "munge" / name for name in ("pid", "log", "seed")}
    call("munged", "--force", *(f"--{key}={value}" for key, value in options.items()))
    os.environ["SLURM_CONF"] = f"{CLUSTER_MOUNT}/etc/slurm.conf"
    if host == cluster.host_names[0]:
        call("slurmctld")
    elif host in cluster.names:
        call("slurmd")


def main(folder: str, host: str) -> None:
    """Bring a host or the switch up, and stay."""
    os.umask(0o022)
    machines = Machines.open(Path(folder))
    pid = os.readlink("/proc/self")  # as the machine counts, whose /proc is still mounted
    Path("/proc/self/comm").write_text("host")  # for pid_of
    with machines.pid_file(host).open("w") as pid_file:
        if host == SWITCH:
            for card in CARDS:
                call("ip", "link", "add", card, "up", "type", "bridge")
        else:
            socket.sethostname(host)
            plug_in(machines, host)
            os.chdir("/")
            mount_all(machines.cluster, host)
            start_daemons(machines.cluster, host)
        pid_file.write(pid)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps the orphans
    while True:
        signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
