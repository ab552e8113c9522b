"""One run of one step: its command, folder, cluster and log. There is no second try."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tools.lib.program import CLUSTER, ROOT
from tools.lib.tiers.inputs import build_command
from tools.lib.tiers.needs import find_obstacle, has_slurm
from tools.lib.tiers.passed import PassedFile
from tools.lib.tiers.steps import Step
from tools.lib.tiers.verdicts import Verdict, judge

CLEANUP_SECONDS = 60
# The time limit only ends a step that hangs, so a slow and busy machine must stay far below it.
MIN_LIMIT_SECONDS = 900
LIMIT_FACTOR = 10
MAX_ARRAY_SIZE = 11  # so small that a dozen shards need two arrays


@dataclass(frozen=True, kw_only=True)
class Runner:
    """Runs steps; several threads may call it at once."""

    work: Path
    logs: Path
    passed: PassedFile
    peers: Path | None = None
    is_offline: bool = False
    pytest_arguments: Sequence[str] = ()
    stop: threading.Event = field(default_factory=threading.Event)
    """Once it is set, all running steps are interrupted."""

    def locate_log(self, step: Step) -> Path:
        """Return the file with a step's output."""
        return self.logs / f"{step.file_name}.log"

    def read_log(self, step: Step) -> str:
        """Return what a step has printed so far."""
        path = self.locate_log(step)
        return path.read_text("utf-8", "replace") if path.exists() else ""

    def run(self, step: Step, num_cores: int) -> Verdict:
        """Run a step in a new folder, unless this machine lacks something that it needs."""
        self.logs.mkdir(parents=True, exist_ok=True)
        self.locate_log(step).unlink(missing_ok=True)
        if obstacle := find_obstacle(step, self.peers, is_offline=self.is_offline):
            return Verdict("skipped", [obstacle])
        folder = self.work / step.file_name
        folder.mkdir()
        try:
            command = self._build_command(step, folder, num_cores)
            with contextlib.ExitStack() as stack:
                prefix = stack.enter_context(start_cluster()) if step.gets_cluster and has_slurm() else []
                code = self._call([*prefix, *command], step, ROOT if step.command else folder)
        except subprocess.CalledProcessError as error:
            return Verdict("failed", [f"it could not be prepared: {error.stderr or error}".strip()])
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        return judge(step, code, self.read_log(step))

    def _build_command(self, step: Step, folder: Path, num_cores: int) -> list[str]:
        command = [sys.executable, *build_command(step, self.work, self.peers)]
        if "/" in step.program:  # it runs in an empty folder
            path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
            command = ["env", f"PYTHONPATH={path}", *command]
        if step.has_own_cache:
            command = ["env", f"XDG_CACHE_HOME={folder}", *command]
        if step.is_pytest:
            command += ["-q", "--durations=10", "--folder-times", f"--passed-file={self.passed.path}"]
            if num_cores > 1:
                command += ["-n", str(num_cores), "--dist=loadfile"]
            if step.job != "lint":
                command += self.pytest_arguments
        return command

    def _call(self, command: Sequence[str], step: Step, folder: Path) -> int | None:
        """Return a command's exit code, or None if it was stopped. It leaves no process of its group."""
        with self.locate_log(step).open("a", encoding="utf-8") as log:
            print(f"$ {shlex.join(command)}", file=log, flush=True)
            process = subprocess.Popen(
                command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        deadline = time.monotonic() + MIN_LIMIT_SECONDS + LIMIT_FACTOR * step.seconds
        while process.poll() is None and time.monotonic() < deadline and not self.stop.is_set():
            self.stop.wait(0.1)
        code = process.poll()
        if code is None:
            os.killpg(process.pid, signal.SIGINT)  # as Ctrl-C, so that it stops its cluster and servers
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEANUP_SECONDS)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return code


@contextlib.contextmanager
def start_cluster() -> Iterator[list[str]]:
    """Run a SLURM cluster for one step, and yield the words that give a command its environment."""
    folder = Path(tempfile.mkdtemp(prefix="tokenmill-slurm-", dir="/tmp"))  # sockets want short paths
    options = [f"--folder={folder}", "--nodes=4", f"--max-array-size={MAX_ARRAY_SIZE}"]
    try:
        start = [sys.executable, str(CLUSTER / "start"), *options]
        subprocess.run(start, capture_output=True, text=True, check=True)
        yield ["sh", "-c", '. "$0" && exec "$@"', str(folder / "env.sh")]
    finally:
        if (folder / "cluster.json").exists():
            stop = [sys.executable, str(CLUSTER / "stop"), f"--folder={folder}", "--purge"]
            subprocess.run(stop, check=False, start_new_session=True)
        shutil.rmtree(folder, ignore_errors=True)
