"""The trackers of a job, as its code uses them."""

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
from tokenmill.training.tracking.target import TrackerTarget, find_target

__all__ = ["TrackedJob", "send_steps", "track_job"]

_END_SECONDS = {"complete": 60.0, "failed": 10.0, "stopped": 10.0}
"""Time that an attempt gives its trackers at its end. After a stop the next attempt sends what is missing."""


class TrackedJob:
    """Collects the metrics of steps for some trackers; leaving it as a context manager closes their runs."""

    def __init__(self, senders: Mapping[str, Sender]) -> None:
        self._senders = senders
        self._pending: dict[int, TrackedStep] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.close(error)

    def close(self, error: BaseException | None = None) -> None:
        """Close the runs within a limited time, with the error that ends the attempt."""
        is_stopped = isinstance(error, TaskStopped | KeyboardInterrupt)
        ending: Ending = "complete" if error is None else "stopped" if is_stopped else "failed"
        self.end(ending, _END_SECONDS[ending])

    def log(self, metrics: Mapping[str, Any], *, step: int) -> None:
        """Add to a step its finite numbers, and its ``samples`` if it has some. ``flush`` sends them."""
        if self._senders:
            self._pending.setdefault(step, TrackedStep(step)).records.append(metrics)

    def log_records(self, records: Iterable[Mapping[str, Any]]) -> None:
        """Add records that each have a ``step``, such as those of earlier attempts."""
        for record in records if self._senders else ():
            self.log(record, step=record["step"])

    def flush(self) -> None:
        """Hand over the steps so far, to which nothing can be added afterwards; it returns at once."""
        if self._pending:
            steps = [self._pending[step] for step in sorted(self._pending)]
            self._pending = {}
            for sender in self._senders.values():
                sender.add(steps)

    def go_back(self, step: int) -> None:
        """Take back the steps after one, in those trackers that can."""
        for sender in self._senders.values():
            sender.go_back(step)

    def end(self, ending: Ending, max_seconds: float) -> dict[str, str]:
        """Close the runs, and return the problem of each tracker that may lack steps."""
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
    """Open a job's runs in the background, on rank 0; an outage of a tracker is an alert.

    Args:
        task: this rank.
        config: the job's options as plain values.
        own: trackers beside those of the section ``tracking``.
        step: the step of the checkpoint from which the attempt continues.
        part: as for ``find_target``.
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
    sync = f"tokenmill sync {shlex.quote(task.run_url or 'RUN')}"

    def alert(kind: str, problem: str) -> None:
        text = (
            f"The tracker {kind} lacks steps, and the job continues: {problem}. It catches up if it returns "
            f"while the job runs; afterwards, type `{sync}`."
        )
        task.alert("tracker_outage", text, key=f"{kind} {task.attempt}", tracker=kind)

    return _open_trackers(target, kinds, step, alert)


def send_steps(
    target: TrackerTarget, kinds: Sequence[TrackerKind], records: Sequence[Mapping[str, Any]], ending: Ending
) -> dict[str, str]:
    """Send those records that the trackers lack, and return the problem of each one that has failed."""
    last_step = max((record["step"] for record in records), default=NO_STEP)
    tracked = _open_trackers(replace(target, may_rewind=False), kinds, last_step, lambda kind, problem: None)
    tracked.log_records(records)
    tracked.flush()
    return tracked.end(ending, math.inf)


def _open_trackers(
    target: TrackerTarget, kinds: Sequence[TrackerKind], step: int, on_outage: Callable[[str, str], None]
) -> TrackedJob:
    return TrackedJob(
        {
            kind: Sender(functools.partial(CLIENTS[kind], target), step, functools.partial(on_outage, kind))
            for kind in dict.fromkeys(kinds)
        }
    )


def _redact(value: Any, redact: Callable[[str], str]) -> Any:
    if isinstance(value, Mapping):
        return {key: _redact(item, redact) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_redact(item, redact) for item in value]
    return redact(value) if isinstance(value, str) else value
