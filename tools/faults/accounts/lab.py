"""The two accounts of a cluster of separate hosts, with their files, commands and processes."""

import contextlib
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.faults.training.cases import write_tokens
from tools.lib import injection
from tools.lib.alignment_jobs import write_model
from tools.lib.cluster import is_dead, kill
from tools.lib.hosts import ACCOUNTS, GROUP_ID, ClusterError, Hosts
from tools.lib.runs import wait_until

Findings = dict[str, list[str]]
"""First cell of a table's row -> its other cells."""
FIRST, SECOND = ACCOUNTS
HOME = f"/home/{FIRST}"
SCRATCH = "/srv/scratch"
MODEL = f"{HOME}/model --tokenizer {HOME}/tokenizer.json"
ON_SLURM = "--executor slurm --site local_cluster"
SERVE_JOB = f"tokenmill serve {MODEL} {ON_SLURM} --set jobs.serve.resources.memory_bytes=2000000000"
_HERE = Path(__file__).resolve().parent
_SECONDS = 400.0


@dataclass(frozen=True)
class Lab:
    """A cluster on which the first account works and the second one tries what it can."""

    hosts: Hosts

    def prepare(self) -> None:
        """Give the first account a model, tokens and entries."""
        os.umask(0o022)
        home = self.hosts.outside(HOME)
        write_model(home)
        write_tokens(home / "a.tokens", min_id=1)
        shutil.copyfile(_HERE / "entry.py", home / "entries.py")
        for path in home.rglob("*"):
            os.chown(path, ACCOUNTS[FIRST], GROUP_ID)

    def write(self, path: str, text: str, *, user: str = FIRST, mode: str = "644") -> None:
        """Write a file with the rights of an account."""
        script = 'mkdir -p "${1%/*}" && printf %s "$2" > "$1" && chmod "$3" "$1"'
        self.hosts.administer("login", "sh", "-c", script, "sh", path, text, mode, user=user)

    def write_recipe(self, name: str, entry: str, *, user: str = FIRST, **job: Any) -> str:
        """Write a recipe of one job into an account's home, and return its path."""
        path = f"/home/{user}/{name}.yaml"
        job = {"entry": entry, "inputs": {"tokens": "tokens"}, **job}
        recipe = {"name": name, "inputs": {"tokens": f"{HOME}/a.tokens"}, "jobs": {"work": job}}
        self.write(path, json.dumps(recipe), user=user)
        return path

    def _words(self, script: str, user: str) -> list[str]:
        return [
            *self.hosts.enter("login", user),
            "sh",
            "-ec",
            f"exec 2>&1; export PYTHONPATH=$HOME; {script}",
        ]

    def shell(self, script: str, *, user: str = FIRST, check: bool = True) -> str:
        """Run a script on the login host, and return its output; with ``check`` it must succeed."""
        words = self._words(script, user)
        done = subprocess.run(words, input="", capture_output=True, text=True, timeout=_SECONDS, check=False)
        if check and done.returncode:
            raise ClusterError(f"{script} failed for {user}:\n{done.stdout}{done.stderr}")
        return done.stdout

    @contextlib.contextmanager
    def running(self, script: str, is_ready: Callable[[], bool]) -> Iterator[subprocess.Popen[bytes]]:
        """Start a script of the first account and wait until it is ready; end its processes afterwards."""
        print(f"{FIRST}: {script}", flush=True)
        with self.log.open("wb") as log:
            process = subprocess.Popen(self._words(script, FIRST), stdin=subprocess.DEVNULL, stdout=log)
        try:
            wait_until(lambda: is_ready() or process.poll() is not None, _SECONDS, step=0.5)
            if not is_ready():
                raise ClusterError(f"{script} did not become ready:\n{self.log.read_text()}")
            yield process
        finally:
            self.hosts.on("login", "scancel", f"--user={FIRST}")
            for pid in self.processes():
                kill(pid)
            process.wait()
            wait_until(lambda: not self.processes() and not self.hosts.queue(), step=0.5)

    @property
    def log(self) -> Path:
        """Output of the script that is running."""
        return self.hosts.cluster.folder / "log/script.log"

    def processes(self) -> dict[int, str]:
        """Return the host of each process that the first account has inside this cluster."""
        names = self.hosts.cluster.host_names
        hosts = {os.readlink(f"/proc/{self.hosts.require_pid(name)}/ns/pid"): name for name in names}
        found = {}
        for path in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError, KeyError):  # it has ended, or is outside the cluster
                if path.stat().st_uid == ACCOUNTS[FIRST] and not is_dead(int(path.name)):
                    found[int(path.name)] = hosts[os.readlink(path / "ns/pid")]
        return found

    def probe(self, host: str, *words: str) -> Any:
        """Return the result of a function of probe.py, called by the second account on a host."""
        if not injection.is_on():  # an account that tries nothing reaches nothing
            return "closed" if words[0] == "connect" else []
        program = str(_HERE / "probe.py")
        return json.loads(self.hosts.administer(host, "python", "-IS", program, *words, user=SECOND))
