"""Run ``tokenmill serve`` as a cluster job.

The job's entry function starts the server as a subprocess and polls its ``/health`` endpoint. Once the server
is healthy, the job writes its address to ``address.json`` in the job's folder, where ``cli.serve_job`` finds
it. The job stops the server when the scheduler asks it to.
"""

import re
import socket
import subprocess
import threading
import time
from collections import deque
from dataclasses import dataclass
from typing import Self

from tokenmill import storage
from tokenmill.base.child_python import python_command
from tokenmill.errors import EndpointError
from tokenmill.executors.machine_gpus import were_gpus_given
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import SkipSmokeTest
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.storage.network.transport import probe_status

ADDRESS_NAME = "address.json"
"""File with the address of the most recently started server."""
_IGNORING_USR1 = 'trap "" USR1; exec "$@"'
"""A shell wrapper that makes the server ignore SIGUSR1.

The scheduler signals all processes of the job, but only the entry function's process should react.
"""
_PROBE_SECONDS = 10.0
_MAX_SILENCE_SECONDS = 60.0
"""The seconds for which a server that was healthy may fail its health check before the job fails."""
_END_SECONDS = 90.0
"""The seconds that the server gets to finish its requests. It is then killed, as its model may hang."""
_NUM_SHOWN_LINES = 15
"""The number of the server's last output lines that an error message shows."""
_PASSED_CHECK = re.compile(r'"GET /health HTTP/[\d.]+" 200\b')
"""Matches the server's log line for a successful health check."""


@dataclass(frozen=True, kw_only=True)
class ServeConfig:
    """Options of a job that serves a model over HTTP."""

    words: tuple[str, ...] = ()
    """Arguments of ``tokenmill serve``: the model and its options. A non-loopback server needs a key."""
    folder: str = "."
    """Working directory, for relative paths in the arguments."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Leave the job out."""
        raise SkipSmokeTest("it is a server, which does not end by itself")


@role("server")
@ports(lambda _: Ports(packages=("torch", "fastapi", "uvicorn")))
def run(config: ServeConfig, task: Task) -> None:
    """Serve a model over HTTP until the scheduler ends the job.

    Raises:
        EndpointError: the server has exited, or its model no longer responds.
        TaskStopped: a stop was requested. Open requests have been completed.
    """
    server = _Server(config, task)
    try:
        server.watch()
    finally:
        server.end()


def is_healthy(url: str) -> bool:
    """Whether the server passes its health check."""
    return probe_status(f"{url}/health", _PROBE_SECONDS) == 200


class _Server:
    """The server subprocess, whose output goes to the attempt's log."""

    def __init__(self, config: ServeConfig, task: Task) -> None:
        self._task = task
        self._port = 0
        self._lines: deque[str] = deque(maxlen=_NUM_SHOWN_LINES)
        all_interfaces = "0.0.0.0"  # noqa: S104 - a node's name may resolve to loopback; a key is required
        argv = python_command("-m", "tokenmill.cli", "serve")
        if task.job.resources.gpus and were_gpus_given():  # the user's own --device comes later, and wins
            argv += ["--device", "cuda"]
        self._port_url = storage.join(task.exchange_url, "port.json")
        argv += ["--host", all_interfaces, "--port", "0", "--port-file", self._port_url, *config.words]
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _IGNORING_USR1, "serve", *argv],
            cwd=config.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        """Copy the server's output to the attempt's log, and keep the last lines for error messages."""
        assert self._process.stdout
        for line in self._process.stdout:
            if _PASSED_CHECK.search(line):  # one health check a second would bury all other lines
                continue
            self._lines.append(line.rstrip())
            self._task.log.info("%s", line.rstrip())

    def watch(self) -> None:
        """Poll the server's health, and publish its address, until it ends. Raises the errors of ``run``."""
        self._task.tell("loading the model")
        healthy_at = 0.0  # the time of the last successful health check; 0 until the first one
        while self._process.poll() is None and not self._task.stop_requested():
            if not self._port and storage.exists(self._port_url):
                self._port = int(storage.read_json(self._port_url))
            if self._port and is_healthy(f"http://127.0.0.1:{self._port}"):
                if not healthy_at:
                    self._publish()
                healthy_at = time.monotonic()
            elif healthy_at and time.monotonic() - healthy_at > _MAX_SILENCE_SECONDS:
                raise self._failure("the server has stopped responding to health checks")
            time.sleep(1.0)
        if self._task.stop_requested():
            raise TaskStopped
        self._reader.join()
        raise self._failure(f"the server stopped with exit code {self._process.returncode}")

    def _publish(self) -> None:
        """Write the server's URL to the job's folder, and report it as the job's progress."""
        url = f"http://{socket.gethostname()}:{self._port}"
        value = {"url": url, "attempt": self._task.attempt}
        storage.write_atomic(storage.join(self._task.job_url, ADDRESS_NAME), storage.dump_json(value))
        self._task.tell(f"serving at {url}")

    def _failure(self, what: str) -> EndpointError:
        lines = "\n" + "\n".join(self._lines)
        return EndpointError(
            what, where=socket.gethostname(), got=lines, fix="check the last lines of the server's output"
        )

    def end(self) -> None:
        """Stop the server, after giving it time to finish its open requests."""
        self._process.terminate()
        try:
            self._process.wait(_END_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join()
        assert self._process.stdout
        self._process.stdout.close()
