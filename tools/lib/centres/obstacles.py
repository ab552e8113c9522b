"""The obstacles that a centre's administrators and hardware put before a run, one after the other."""

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tools.lib.centres.pause import RELEASE, VARIABLE
from tools.lib.cluster import Cluster, inject_signal, marked_processes
from tools.lib.program import Row, new_row
from tools.lib.runs import wait_until

TIME_LIMIT_STEP = 10
LOST_NODE_STEP = 25
"""The steps at which the training waits for its obstacles."""
_PATIENCE_SECONDS = 900
_POOL_SECONDS = 15
"""Time for a pool to report its dead workers before its own node is lost."""


class StuckRunError(Exception):
    """A run has not reached the state that the next obstacle needs."""


@dataclass(frozen=True, kw_only=True)
class ObstacleCourse:
    """The obstacles of one run."""

    cluster: Cluster
    run: Path
    pauses: Path
    """Folder in which paused workers say where they are."""
    messages: list[dict[str, Any]]
    """The messages that the user's webhook has received."""
    has_failed: Callable[[], bool]
    """Whether the user's command has failed, or the program is interrupted."""
    rows: list[Row] = field(default_factory=list)

    def disturb_workers(self) -> None:
        """Kill two workers of the first job, and then the node of another."""
        self.expect("three workers", lambda: len(self._find_workers()) >= 3)
        # Without a pool, a worker's death is noticed only when its shard is taken over or its launch ends.
        with (
            self._alerting("killed workers", "worker_lost", "was killed"),
            self._alerting("a lost node of workers", "worker_lost", "lost its node|has died"),
        ):
            num_killed = sum(map(inject_signal, sorted(self._find_workers())[:2]))
            self.rows.append(new_row(f"{self.cluster.profile}: killed", num_killed, "workers", at_least=1))
            if not num_killed:
                raise StuckRunError("no worker was killed\n")
            wait_until(lambda: any(self.run.glob("events/worker_lost-*")), _POOL_SECONDS, step=0.5)
            self._lose_node(min(self._find_workers().values()))
            (self.pauses / RELEASE).touch()

    def disturb_training(self) -> None:
        """End the training's allocation, keep it from the next one in three ways, and then kill its node."""
        job = self._await_step(TIME_LIMIT_STEP)["job_id"]
        partition, account, used = self._administer(f"squeue -h -j {job} -o %P|%a|%M").strip().split("|")
        with self._alerting("a drained partition", "obstacle", "drain|inactive"):
            self._administer(f"scontrol update partition={partition} state=drain")
            self._administer(f"scontrol update job={job} timelimit={int(used.split(':')[0]) + 2}")
        with self._alerting("a maintenance", "obstacle", "ReqNodeNotAvail|maintenance"):
            self._announce_maintenance("now")
            self._administer(f"scontrol update partition={partition} state=up")
        with self._alerting("used-up hours", "obstacle", "AssocGrpCPUMinutes"):
            self._administer(f"sacctmgr -i modify account {account} set GrpTRESMins=cpu=1")
            self._administer("scontrol delete reservation=works")
            # The training asks for two hours, so it starts before this one only with a shorter time limit.
            self._announce_maintenance("now+90minutes")
        self._administer(f"sacctmgr -i modify account {account} set GrpTRESMins=cpu=1000000")
        node = self._await_step(LOST_NODE_STEP)["node"]
        self._administer("scontrol delete reservation=works")
        with self._alerting("a lost node of the training", "restart|worker_lost"):
            self._lose_node(node)

    def has_ended(self) -> bool:
        """Whether the user has been told of the run's end."""
        return any(message["event"] == "run_ended" for message in self.messages)

    def expect(self, what: str, check: Callable[[], bool]) -> None:
        """Wait for a state of the run; raise StuckRunError if it does not come."""
        wait_until(lambda: check() or self.has_ended() or self.has_failed(), _PATIENCE_SECONDS, step=0.5)
        if not wait_until(check, 1):
            queue = self.cluster.client("squeue", "-o", "%i %j %T %r")
            raise StuckRunError(f"waited in vain for {what}; the queue:\n{queue}")

    @contextlib.contextmanager
    def _alerting(self, obstacle: str, kinds: str, reason: str = "") -> Iterator[None]:
        """After the block, wait until the webhook has a new alert of one of these kinds, with this reason."""
        began = time.time()

        def find_alerts() -> list[str]:
            events = [event for message in self.messages for event in message.get("events", ())]
            new = [event for event in events if event["time"] >= began and re.fullmatch(kinds, event["kind"])]
            return [event["text"] for event in new if re.search(reason, event["text"], re.IGNORECASE)]

        yield
        self.expect(f"the alert of {obstacle}", lambda: bool(find_alerts()))
        name, alerts = self.cluster.profile, find_alerts()
        print(f"{name}, {obstacle}, after {time.time() - began:.0f} s: {alerts[0]}", flush=True)
        self.rows.append(new_row(f"{name}: {obstacle}", len(alerts), "alerts", at_least=1))

    def _find_workers(self) -> dict[int, str]:
        """Return the nodes of the paused workers, by process id."""
        ours = marked_processes(VARIABLE, str(self.pauses))  # a dead worker's id may be another's by now
        paths = [path for path in self.pauses.glob("*.json") if int(path.stem) in ours]
        return {int(path.stem): json.loads(path.read_text())["node"] for path in paths}

    def _await_step(self, step: int) -> Any:
        pattern = f"jobs/train-*/holds/{step}.json"
        self.expect(f"step {step} of the training", lambda: any(self.run.glob(pattern)))
        return json.loads(next(self.run.glob(pattern)).read_text())

    def _announce_maintenance(self, start: str) -> None:
        options = "duration=120 users=root nodes=ALL flags=maint,ignore_jobs"
        if not self._administer(f"scontrol create reservation=works starttime={start} {options}"):
            raise StuckRunError("SLURM has refused the reservation")

    def _lose_node(self, node: str) -> None:
        """Kill all processes of a node, and boot it again once SLURM has noticed."""
        self.cluster.kill_node(node)
        self.expect(
            f"{node} to be down", lambda: "Not responding" in self._administer(f"sinfo -n {node} -o %E")
        )
        if problem := self.cluster.start():
            raise StuckRunError(problem)

    def _administer(self, command: str) -> str:
        return self.cluster.client(*command.split())
