"""A local cluster with the rules of a centre, an ordinary user of it, and that user's webhook."""

import contextlib
import json
import os
import pwd
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import yaml
from tools.lib.cluster import Cluster
from tools.lib.program import ROOT, TOKENMILL
from tools.lib.runs import VARIABLES, Process

NUM_NODES = 6
_NODE_SIZE = {"cores_per_node": 4, "memory_bytes_per_node": 16_000_000_000}


@dataclass(frozen=True)
class Member:
    """The user who types the commands."""

    name: str
    home: Path

    @property
    def variables(self) -> dict[str, str]:
        """Variables of all its processes; the caches are its own, since it cannot write into the checkout."""
        caches = {"PYTHONPYCACHEPREFIX": f"{self.home}/bytecode", "NUMBA_CACHE_DIR": f"{self.home}/kernels"}
        return VARIABLES | caches | {"GLOO_SOCKET_IFNAME": "lo"}

    def make_folder(self, path: Path) -> Path:
        """Create a folder that belongs to the user."""
        path.mkdir(exist_ok=True)
        return self.own(path)

    def own(self, path: Path) -> Path:
        """Give a file or a folder to the user."""
        account = pwd.getpwnam(self.name)
        os.chown(path, account.pw_uid, account.pw_gid)
        return path

    @contextlib.contextmanager
    def typing(self, *words: str | Path, log: Path, cluster: Cluster | None = None) -> Iterator[Process]:
        """Run a tokenmill command in the background, and kill it at the end of the block."""
        env = {"HOME": str(self.home), "USER": self.name, "PATH": "/usr/bin:/bin", "LANG": "C.UTF-8"}
        if cluster:
            env["SLURM_CONF"] = cluster.environment["SLURM_CONF"]
            env["PATH"] = f"{cluster.folder}/bin:{env['PATH']}"
        options: dict[str, Any] = {
            "env": env | self.variables,
            "cwd": log.parent,
            "stdin": subprocess.DEVNULL,
        }
        if os.getuid() == 0:
            options |= {"user": self.name, "group": pwd.getpwnam(self.name).pw_gid, "extra_groups": []}
        with log.open("ab") as file:
            try:
                process = subprocess.Popen([TOKENMILL, *words], stdout=file, stderr=file, **options)
            except PermissionError:
                sys.exit(
                    f"error: user {self.name} cannot run {TOKENMILL} with the Python in {sys.base_prefix}; "
                    "install both where all users can read them, or give --user root"
                )
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def scale_site(name: str) -> dict[str, Any]:
    """Return a shipped site with the local cluster's small nodes and fast polls, and without modules."""
    site: dict[str, Any] = yaml.safe_load((ROOT / "slurm" / f"{name}.yaml").read_text())
    for section in (site, site.get("cpu_jobs", {}), site.get("gpu_jobs", {})):
        section |= {key: value for key, value in _NODE_SIZE.items() if key in section}
        section.pop("setup", None)
    if "container" in site:
        site["container"]["python"] = sys.executable
    return site | {"poll_seconds": 2}


@contextlib.contextmanager
def receiving_messages() -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Serve a webhook on loopback; yield its URL and the growing list of its messages."""
    messages: list[dict[str, Any]] = []

    class MessageHandler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            messages.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), MessageHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", messages
        finally:
            server.shutdown()
