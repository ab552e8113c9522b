"""An ordinary user with an empty home, a new virtual environment and a SLURM cluster."""

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.lib.program import CLUSTER

__all__ = ["Newcomer"]

_KEPT = ("PIP_", "SSL_CERT_", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "OMP_NUM_THREADS")
"""Beginnings of the caller's variables that stay: the way to a package index, and the limit on threads."""
_STOP_SECONDS = 90
_CLUSTER_SIZE = "--nodes 2 --gpus 8 --memory 1048576"
"""The size that the cluster pretends to have. Even a dry run refuses a job that is larger than a node, so a
node has the memory, in megabytes, that the guide's recipes ask for with eight GPUs."""


class Newcomer:
    """Types commands as the caller, or in place of root as ``nobody``."""

    def __init__(self, work: Path, environment: Path) -> None:
        self.work = work
        self.environment = environment
        self.account = pwd.getpwuid(os.getuid()) if os.getuid() else pwd.getpwnam("nobody")
        self.variables = {key: value for key, value in os.environ.items() if key.upper().startswith(_KEPT)}
        self.variables |= {
            "HOME": str(work / "home"),
            "USER": self.account.pw_name,
            "LANG": "C.UTF-8",
            "COLUMNS": "100",
            "PATH": f"{environment}/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin",
            "PIP_COMPILE": "0",  # most modules are never imported
        }
        self._ids: dict[str, Any] = {}
        if not os.getuid():
            self._ids = {"user": self.account.pw_uid, "group": self.account.pw_gid, "extra_groups": []}
        (work / "home").mkdir(exist_ok=True)

    def take_files(self) -> None:
        """Become the owner of all that is in the work folder."""
        if self._ids:
            subprocess.run(["chown", "-hR", f"{self.account.pw_name}:", self.work], check=True)

    def make_environment(self) -> None:
        """Make the virtual environment; with the system's Python if the caller's is in a private folder."""
        self.prepare(
            f'python="{os.path.realpath(sys.executable)}"; [ -x "$python" ] || python=python3; '
            f'"$python" -m venv "{self.environment}"'
        )

    def prepare(self, command: str) -> None:
        """Run a command in the work folder, and end the program if it fails."""
        log = self.work / "preparation.log"
        with self.start(command, self.work, log) as process:
            if process.wait():
                sys.exit(f"error: {command} failed:\n{log.read_text()}")

    @contextlib.contextmanager
    def start(self, command: str, folder: Path, log: Path) -> Iterator[subprocess.Popen[bytes]]:
        """Start a command in a shell; if it still runs on exit, it gets Ctrl-C, and is killed later."""
        with (
            log.open("wb") as file,
            subprocess.Popen(
                ["bash", "-uo", "pipefail", "-c", command],
                cwd=folder,
                env=self.variables,
                stdin=subprocess.PIPE,
                stdout=file,
                stderr=file,
                start_new_session=True,
                **self._ids,
            ) as process,
        ):
            try:
                yield process
            finally:
                _stop(process)

    @contextlib.contextmanager
    def cluster(self) -> Iterator[None]:
        """Run a local SLURM cluster, which is the only one that the user's commands reach."""
        shutil.copytree(
            CLUSTER, self.work / "local_cluster", dirs_exist_ok=True
        )  # the checkout may be private
        self.take_files()
        self.variables |= {"SLURM_CONF": f"{self.work}/cluster/etc/slurm.conf", "GLOO_SOCKET_IFNAME": "lo"}
        try:
            self.prepare(f'python local_cluster/start --folder "$PWD/cluster" {_CLUSTER_SIZE}')
            yield
        finally:
            self.prepare('python local_cluster/stop --folder "$PWD/cluster" --purge')


def _stop(process: subprocess.Popen[bytes]) -> None:
    for number in (signal.SIGINT, signal.SIGKILL):
        if process.poll() is None:
            os.killpg(process.pid, number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_SECONDS)
