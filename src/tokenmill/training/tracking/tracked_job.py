"""The interface through which a job logs metrics to its experiment trackers.

Training, fine-tuning and evaluation jobs call ``track_job``, then ``log`` and ``flush`` on its result.
``tokenmill sync`` calls ``send_steps`` to upload the steps that a tracker lacks.
"""

import functools
import math
import shlex
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Self

from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.tracking import TrackerKind
from tokenmill.training.tracking.clients import CLIENTS, NO_STEP, Ending, TrackedStep
from tokenmill.training.tracking.sender import Sender
from tokenmill.training.tracking.target import TrackerTarget, find_target, record_rollback

_END_SECONDS = {"complete": 60.0, "failed": 10.0, "stopped": 10.0}
"""Seconds that an attempt waits for its trackers when it ends, by the way it ends.

After a stop, the next attempt sends the missing steps.
"""


class TrackedJob:
    """Collects a job's metrics by step, and passes them to its trackers.

    Leaving it as a context manager closes the trackers' runs. Only the rank that logs has a ``target``.
    """

    def __init__(self, senders: Mapping[str, Sender], target: TrackerTarget | None = None) -> None:
        self._target = target
        self._senders = senders
        self._pending: dict[int, TrackedStep] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close(error)

    def close(self, error: BaseException | None = None) -> None:
        """Close the trackers' runs within a time limit. ``error`` is the error that ended the attempt."""
        ending: Ending
        if error is None:
            ending = "complete"
        elif isinstance(error, TaskStopped | KeyboardInterrupt):
            ending = "stopped"
        else:
            ending = "failed"
        self.end(ending, _END_SECONDS[ending])

    def log(self, metrics: Mapping[str, Any], *, step: int) -> None:
        """Add metrics to a step, to be sent by the next ``flush``.

        Only finite numbers and the rows under the key ``samples`` are sent.
        """
        if self._senders:
            self._pending.setdefault(step, TrackedStep(step)).records.append(metrics)

    def log_records(self, records: Iterable[Mapping[str, Any]]) -> None:
        """Add records that each have a ``step``, such as those of earlier attempts."""
        if not self._senders:
            return
        for record in records:
            self.log(record, step=record["step"])

    def flush(self) -> None:
        """Pass the logged steps to the sender threads, without waiting.

        Nothing can be added to these steps afterwards.
        """
        if self._pending:
            steps = [self._pending[step] for step in sorted(self._pending)]
            self._pending = {}
            for sender in self._senders.values():
                sender.add(steps)

    def go_back(self, step: int) -> None:
        """Discard the steps after ``step``. A tracker that cannot remove steps gets a new run."""
        if self._target is None:
            return
        # The rollback is recorded even without senders, since `tokenmill sync` may have sent these steps.
        self._target = record_rollback(self._target)
        for kind, sender in self._senders.items():
            sender.go_back(step, functools.partial(CLIENTS[kind], self._target))

    def end(self, ending: Ending, max_seconds: float) -> dict[str, str]:
        """Close the trackers' runs, and return the problem of each tracker that may lack steps."""
        if ending == "complete":
            self.flush()
        deadline = time.monotonic() + max_seconds
        for sender in self._senders.values():
            sender.end(ending)
        for sender in self._senders.values():
            sender.wait(deadline)
        return {kind: sender.problem for kind, sender in self._senders.items() if sender.problem}


def track_job(
    task: Task,
    config: Mapping[str, Any],
    own: Sequence[TrackerKind] = (),
    *,
    step: int = NO_STEP,
    part: str = "",
) -> TrackedJob:
    """Open a job's tracker runs in the background on rank 0. A tracker's outage only causes an alert.

    Args:
        task: this rank's task.
        config: the job's options as plain values.
        own: trackers in addition to those of the ``tracking`` section.
        step: the step of the checkpoint from which the attempt continues.
        part: the model's name, if the job evaluates several models side by side.
    """
    if task.rank:
        return TrackedJob({})
    try:
        target = find_target(task.job_url, task.job.name, _redact(config, task.redact), part=part)
    except (TokenmillError, OSError) as error:
        text = f"This attempt has no trackers, since their options cannot be read: {error}"
        task.alert("tracker_outage", text, key=task.attempt)
        return TrackedJob({})
    kinds = [
        kind
        for kind in (*target.options.trackers, *own)
        if kind == "tensorboard" or not target.options.offline
    ]
    sync_command = f"tokenmill sync {shlex.quote(task.run_url or 'RUN')}"

    def alert(kind: str, problem: str) -> None:
        text = (
            f"The tracker {kind} is missing steps: {problem}. The job continues, and the tracker catches up "
            f"if it recovers while the job runs. Otherwise, run `{sync_command}` afterwards."
        )
        task.alert("tracker_outage", text, key=f"{kind} {task.attempt}", tracker=kind)

    return _open_trackers(target, kinds, step, alert)


def send_steps(
    target: TrackerTarget, kinds: Sequence[TrackerKind], records: Sequence[Mapping[str, Any]], ending: Ending
) -> dict[str, str]:
    """Send the records that the trackers lack, and return the problem of each tracker that failed."""
    last_step = max((record["step"] for record in records), default=NO_STEP)
    tracked = _open_trackers(replace(target, may_rewind=False), kinds, last_step, lambda kind, problem: None)
    tracked.log_records(records)
    tracked.flush()
    return tracked.end(ending, math.inf)


def _open_trackers(
    target: TrackerTarget, kinds: Sequence[TrackerKind], step: int, on_outage: Callable[[str, str], None]
) -> TrackedJob:
    """Start a sender for each kind of tracker. ``on_outage`` is called with the kind and its problem."""
    senders: dict[str, Sender] = {}
    for kind in dict.fromkeys(kinds):
        open_client = functools.partial(CLIENTS[kind], target)
        senders[kind] = Sender(open_client, step, functools.partial(on_outage, kind))
    return TrackedJob(senders, target)


def _redact(value: Any, redact: Callable[[str], str]) -> Any:
    """Apply ``redact`` to every string in a nested config, to remove its secrets."""
    if isinstance(value, Mapping):
        return {key: _redact(item, redact) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_redact(item, redact) for item in value]
    return redact(value) if isinstance(value, str) else value
