"""The checks that a gang job's supervisor makes while the ranks run.

At every poll, ``StepWatch`` checks the run folder for a cancellation, slow or excluded nodes, a storage
outage and a lost driver. It sends alerts if no driver does. It also keeps two files in
``submissions/<launch>/``:

- ``supervisor.json``: the supervisor's state, for ``tokenmill status``.
- ``supervised.json``: the token of the launch's newest supervisor. An older one that finds another token
  there has been superseded, and stops.
"""

import contextlib
import logging
import os
import subprocess
import time
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.backends.slurm.supervisor.driver_watch import DriverWatch
from tokenmill.base.child_python import python_command
from tokenmill.errors import TokenmillError
from tokenmill.executors.control.outage import outage_event
from tokenmill.executors.nodes.blame import exclude_faulty
from tokenmill.executors.nodes.exclusions import excluded_nodes
from tokenmill.run_folder.evidence.failures import is_outage
from tokenmill.run_folder.files.events import Event, read_events, record_event
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of

OBSERVE_POLLS = 30
"""Number of polls after which ``tokenmill alerts`` runs even without a new event.

That command also detects stalls and full disks.
"""
_SEND_SECONDS = 20.0
_log = logging.getLogger("tokenmill.worker")


class StepWatch:
    """Watches the run folder while the srun steps of one gang job submission run.

    Attributes:
        replaced_nodes: the names of the excluded nodes for which the current step is being stopped,
            separated by commas. Empty if there are none.
        is_superseded: whether a later supervisor has taken over while this one's node was cut off.
    """

    def __init__(self, folder: JobFolder, launch: str, poll_seconds: float) -> None:
        self._folder = folder
        self._url = folder.at("submissions", launch, "supervisor.json")
        self._claim_url = folder.at("submissions", launch, "supervised.json")
        self._token = os.urandom(8).hex()
        self.is_superseded = False
        self._poll_seconds = poll_seconds
        self._state: dict[str, object] = {"state": "starting", "attempt": "", "nodes": [], "spares": []}
        self._nodes: Sequence[str] = ()
        self._spares: Sequence[str] = ()
        self._num_needed = 0
        self._seen_events: set[str] = set()
        self._num_events_sent = 0
        self._num_polls = 0
        self._sender: subprocess.Popen[bytes] | None = None
        self._driver_watch = DriverWatch(folder.run_url)
        self._outage: Event | None = None
        self._last_outage = float("-inf")
        self.replaced_nodes = ""

    @property
    def saw_outage(self) -> bool:
        """Whether the run folder was unavailable or full recently enough to explain a step's failure."""
        return time.monotonic() - self._last_outage < max(60.0, 3 * self._poll_seconds)

    def claim(self) -> None:
        """Register as the launch's newest supervisor, by writing ``supervised.json``.

        If that file is missing, the driver blames the batch host for a failure.
        """
        storage.write_atomic(self._claim_url, storage.dump_json(self._token))

    def last_attempt(self) -> str:
        """Return the name of the launch's most recently started attempt, or "" if there is none."""
        return str(storage.read_json(self._url)["attempt"]) if storage.exists(self._url) else ""

    def begin(self, attempt: str, nodes: Sequence[str], spares: Sequence[str], num_needed: int = 0) -> None:
        """Record that a step is starting. Raises if the run folder cannot be written.

        ``num_needed`` is the fewest nodes that the job can continue on. By default, it needs all ``nodes``.
        """
        self._num_needed = num_needed or len(nodes)
        self._nodes = nodes
        self._spares = spares
        self.replaced_nodes = ""
        self._state = {
            "state": "running",
            "attempt": attempt,
            "nodes": nodes,
            "spares": spares,
            "message": "",
        }
        self.check_storage()
        self._last_outage = float("-inf")

    def report(self, state: str, message: str = "") -> None:
        """Record the supervisor's state for ``status``, if the run folder can be written."""
        if self._state["attempt"]:  # before the first step, keep the previous supervisor's record
            self._state |= {"state": state, "message": message}
            with contextlib.suppress(OSError, TokenmillError):
                self.check_storage()

    def check_storage(self) -> None:
        """Test the storage by writing the supervisor's state, and record any outage that has ended.

        This raises while the run folder is unavailable or full. It also updates ``is_superseded``.
        """
        self.is_superseded = storage.read_json(self._claim_url) != self._token
        if self.is_superseded:
            return
        # Write durably: on NFS and on file systems that allocate blocks late, only fsync reveals an error.
        storage.write_atomic(self._url, storage.dump_json(self._state))
        if self._outage is not None and record_event(self._folder.run_url, self._outage):
            self._outage = None

    def note_outage(self, error: BaseException) -> None:
        """Remember a storage outage, so that its event can be recorded once the storage is back."""
        self._last_outage = time.monotonic()
        self._driver_watch.reset()
        if self._outage is None:
            self._outage = outage_event(error)
            _log.warning("%s", self._outage.text)

    def poll(self) -> bool:
        """Run the periodic checks, and return whether the ranks should save and stop.

        They should if the job is cancelled, or if one of their nodes is to be replaced.
        """
        try:
            self.check_storage()
            if self._folder.is_cancelled():
                return True
            self._find_slow_node()
            self._driver_watch.poll()
            self._num_polls += 1
            self.send_alerts()
            return bool(self.replaced_nodes)
        except (OSError, TokenmillError) as error:
            if is_outage(error):
                self.note_outage(error)
            else:  # the ranks must not lose their supervisor to a file that it cannot read
                _log.warning("the supervisor cannot read the run folder: %s", error)
            return False

    def finish(self) -> None:
        """Record the supervisor's end, make sure that the run has a driver, and send the last alerts."""
        self.report("ended")
        with contextlib.suppress(OSError, TokenmillError):
            self._driver_watch.finish()
        self.send_alerts(wait=True)

    def send_alerts(self, *, wait: bool = False) -> None:
        """Send new alerts in the background if the run has no driver to do so.

        Only targets that this node can reach get them.
        """
        run_url = self._folder.run_url
        with contextlib.suppress(OSError, TokenmillError, subprocess.TimeoutExpired):
            num_events = len(storage.list_names(storage.join(run_url, "events")))
            is_due = num_events > self._num_events_sent or self._num_polls >= OBSERVE_POLLS
            is_sender_idle = self._sender is None or self._sender.poll() is not None
            if is_due and is_sender_idle and driver_of(run_url) is None:
                self._num_events_sent = num_events
                self._num_polls = 0
                command = python_command("-m", "tokenmill.cli", "alerts", run_url, "--send", "--quiet")
                self._sender = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
            if wait and self._sender is not None:
                self._sender.wait(_SEND_SECONDS)

    def _find_slow_node(self) -> None:
        """Exclude nodes that training has reported as persistently slow.

        If enough nodes remain without the excluded ones, set ``replaced_nodes`` so that the step restarts.
        """
        run_url = self._folder.run_url
        attempt = self._state["attempt"]
        for name, event in read_events(run_url, self._seen_events, _log.debug).items():
            node = event.details.get("host")
            is_persistent_straggler = event.kind == "straggler" and event.details.get("replace")
            if is_persistent_straggler and event.details.get("attempt") == attempt and node in self._nodes:
                exclude_faulty(self._folder, {str(node): event.text}, str(attempt))
            self._seen_events.add(name)
        excluded = set(excluded_nodes(run_url))  # an operator may have excluded one too
        excluded_in_use = [node for node in self._nodes if node in excluded]
        if excluded_in_use and len({*self._nodes, *self._spares} - excluded) >= self._num_needed:
            self.replaced_nodes = ", ".join(excluded_in_use)
