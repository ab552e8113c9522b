"""The observers of the soak test: a webhook on login2, and a colleague there who keeps reading ``status``."""

import json
import math
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tools.lib.hosts import ClusterError, QueuedJob
from tools.lib.long_run import HOME, POLL_SECONDS, LongRun, StuckError
from tools.lib.program import TOOLS

__all__ = ["HOST", "Reading", "StatusReader", "Webhook", "find_error", "longest_error"]

HOST = "login2"
PORT = 8080


class Webhook:
    """The server that gets the run's notifications; it ends with its host."""

    def __init__(self, run: LongRun) -> None:
        self._run = run
        self._server: subprocess.Popen[bytes] | None = None

    def write_target(self) -> str:
        """Store the URL as a secret of user1, and return the value of ``--notify`` that names it."""
        line = f"umask 077; echo http://{HOST}:{PORT}/alerts >.webhook"
        self._run.hosts.administer(HOST, "sh", "-c", line, user="user1")
        return f"file:{HOME}/.webhook"

    def start(self) -> None:
        """Start the server unless it runs."""
        if self._server is not None and self._server.poll() is None:
            return
        program = [sys.executable, "-I", str(TOOLS / "faults/soak/webhook.py")]
        command = [*self._run.hosts.enter(HOST, "user2"), *program, str(PORT), "/srv/scratch/webhook.jsonl"]
        self._server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def messages(self) -> list[dict[str, Any]]:
        """All messages so far, each with the time at which it was ``received``."""
        path = self._run.hosts.outside("/srv/scratch/webhook.jsonl")
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [record["message"] | {"received": record["received"]} for record in map(json.loads, lines)]

    def alerts(self) -> list[dict[str, Any]]:
        """The events of all alerts so far; one message may hold several."""
        alerts = (message for message in self.messages() if message.get("event") == "alert")
        return [event | {"received": alert["received"]} for alert in alerts for event in alert["events"]]

    def find(self, kinds: str, start: float, end: float = math.inf, host: str = "") -> dict[str, Any] | None:
        """The first alert of one of the kinds ``a|b`` that happened in a span of time and names a host."""
        fitting = (
            alert
            for alert in self.alerts()
            if alert["kind"] in kinds.split("|") and start <= alert["time"] < end and host in alert["text"]
        )
        return next(fitting, None)


@dataclass(frozen=True, kw_only=True)
class Reading:
    """One call of ``status``."""

    time: float
    error: str
    """Its difference from the truth; empty if there is none."""


def _is_gang_running(queue: Sequence[QueuedJob]) -> bool | None:
    """Whether squeue shows the gang as running; None while it ends, when either answer is right."""
    states = {job.state for job in queue if ".train-" in job.name}
    return None if "COMPLETING" in states else "RUNNING" in states


def find_error(state: str, queues: Sequence[Sequence[QueuedJob] | None], *, is_complete: bool) -> str:
    """Compare the state that ``status`` gave the training with squeue's lines before and after that call.

    A queue is None if slurmctld did not answer.
    """
    if state == "complete":
        return "" if is_complete else "complete, and the training has no outputs"
    if state in ("failed", "cancelled"):
        return f"{state}, and the run is to continue"
    truths = {None if queue is None else _is_gang_running(queue) for queue in queues}
    if truths == {True} and state != "running":
        return f"{state}, and squeue shows the gang running"
    if truths == {False} and state == "running":
        return "running, and squeue shows no running gang"
    return ""


def longest_error(readings: Sequence[Reading]) -> tuple[float, Reading | None]:
    """Return the longest time that an unbroken series of wrong readings spans, and its first reading."""
    longest: tuple[float, Reading | None] = (0.0, None)
    first = None
    for reading in readings:
        first = (first or reading) if reading.error else None
        if first and reading.time - first.time >= longest[0]:
            longest = (reading.time - first.time, first)
    return longest


class StatusReader(threading.Thread):
    """Reads ``status`` as user2 once a poll, until ``finish``."""

    def __init__(self, run: LongRun) -> None:
        super().__init__(daemon=True)
        self._run = run
        self._is_over = threading.Event()
        self.readings: list[Reading] = []

    def run(self) -> None:
        """Collect readings."""
        while not self._is_over.is_set():
            began = time.time()
            self.readings.append(Reading(time=began, error=self._read()))
            self._is_over.wait(began + POLL_SECONDS - time.time())

    def finish(self) -> None:
        """End the readings; raises StuckError if they have ended before."""
        if not self.is_alive():
            raise StuckError("the reader of status has ended early")
        self._is_over.set()
        self.join()

    def _read(self) -> str:
        hosts = self._run.hosts
        boot = hosts.pid(HOST)
        was_away = self._is_storage_away()
        before = hosts.queue()
        try:
            result = self._run.tokenmill(HOST, "user2", "status", self._run.url, "--json")
        except ClusterError:  # the host is down
            return ""
        if result.returncode:
            time.sleep(0.5)  # a crash of the host takes a moment to show
            is_excused = was_away or self._is_storage_away() or hosts.pid(HOST) != boot
            return "" if is_excused else f"exit code {result.returncode}: {result.stdout}{result.stderr}"
        state = json.loads(result.stdout)["jobs"][0]["state"]
        return find_error(state, [before, hosts.queue()], is_complete=self._run.is_complete())

    def _is_storage_away(self) -> bool:
        return (self._run.hosts.cluster.folder / "hosts" / HOST / "faults/eio").exists()
