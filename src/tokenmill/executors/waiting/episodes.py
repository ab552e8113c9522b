"""Send one alert for each episode, a period in which a job is refused or kept waiting for one cause.

    <run>/alerts/waits/<job>.json   the current episode of a job; the file's age is its duration

An episode has a cause (see ``reasons``) and one of four kinds: "refused" (the submission will be retried),
"given_up" (it will not), "queued" (an alert was sent about the wait), or "unreported" (the wait is still too
short for an alert).

The episode is stored in a file because it outlives the process that saw it start. A driver, its successors
and ``tokenmill alerts`` therefore report it only once in total.
"""

import math
import re
import shlex
import time
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError, SubmissionError
from tokenmill.executors.waiting.reasons import FULL_QUEUE, MISSING_HOURS, SUSPENSION, find_wait_cause
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.storage.retries import Backoff

MAX_REFUSAL_SECONDS = 12 * 3600.0
"""The longest time to retry a refusal that is not known to be temporary. It covers a night without staff."""
_MAX_PAUSE_SECONDS = 300.0
_MIN_GATE_POLLS = 12
_MAX_GATE_DELAY_SECONDS = 3600
_REPEAT_SECONDS = 3600
"""Period in which episodes of one job and cause share an alert. Time slicing suspends a job every minute."""
_LONG_WAIT_ADVICE = "`squeue --me --start` estimates its start; smaller or shorter jobs often start sooner."


def refusal_pause_seconds(num_refusals: int, poll_seconds: float) -> float:
    """Return the pause before the next submission, after ``num_refusals`` consecutive refusals."""
    backoff = Backoff(first_seconds=2 * poll_seconds, max_seconds=min(30 * poll_seconds, _MAX_PAUSE_SECONDS))
    return backoff.pause_seconds(num_refusals)


def forget_refusals(run_url: str) -> None:
    """Clear a run's recorded refusals when a user resumes it, so that retries get their full time again."""
    for episode in list_episodes(run_url):
        if episode.read_refusal():
            episode.end()


def list_episodes(run_url: str) -> list["WaitEpisode"]:
    """Return the recorded waits of a run's jobs and controllers."""
    names = storage.list_names(storage.join(run_url, "alerts", "waits"))
    return [WaitEpisode(run_url, name.removesuffix(".json")) for name in names]


def _shorten(error: SubmissionError) -> str:
    """Return SLURM's own words in a refusal, without the prefixes of each line."""
    return re.sub(r"(sbatch failed|sbatch: error|Batch job submission failed): ", "", error.got or error.what)


class WaitEpisode:
    """The record of why a job is currently waiting. An empty job name means the run's controllers."""

    def __init__(self, run_url: str, job: str = "") -> None:
        self._run_url = run_url
        self._job = job
        self._subject = f"job {job}" if job else "the run's controller"
        self._url = storage.join(run_url, "alerts", "waits", f"{job or '@controller'}.json")

    def read_refusal(self) -> str:
        """Return the message of the job's last refusal, or "" if it has been submitted since."""
        note = self._read()
        return str(note["text"]) if note.get("kind") in ("refused", "given_up") else ""

    def gate_delay_seconds(self, poll_seconds: float) -> int:
        """Return the seconds until a gate (a short driver job) should retry a refused job.

        Returns 0 if the job is not refused.
        """
        if self._read().get("kind") != "refused":
            return 0
        # The delay equals the time for which the job has been refused, so it doubles with each gate.
        seconds = max(self._duration_seconds(), _MIN_GATE_POLLS * poll_seconds)
        return math.ceil(min(seconds, _MAX_GATE_DELAY_SECONDS))

    def waits_for_room(self) -> bool:
        """Return whether the job was refused because the queue is full."""
        return self._is_current("refused", FULL_QUEUE.name)

    def lacks_hours(self) -> bool:
        """Return whether the job is queued, and cannot start until more hours are granted."""
        return self._is_current("queued", MISSING_HOURS.name)

    def is_suspended(self) -> bool:
        """Return whether the job was suspended when its queue was last polled."""
        return self._read().get("cause") == SUSPENSION.name

    def end(self) -> None:
        """Remove the record of the wait, because the job was submitted or is running."""
        if self._read():
            storage.remove(self._url)

    def note_wait(self, reason: str, long_wait_seconds: float = 0.0) -> None:
        """Record why a job is waiting in the queue, and send an alert if needed.

        A known obstacle causes an alert at once, and any other reason only after ``long_wait_seconds``.
        """
        cause = find_wait_cause(reason)
        name = cause.name if cause else "long_wait"
        if self._is_current("queued", name):
            return
        if cause:
            self._begin(
                "queued", name, reason, f"SLURM keeps {self._subject} waiting ({reason}). {cause.advice}"
            )
            return
        # An ordinary wait is only timed at first, and reported once it is long.
        if not self._is_current("unreported", name):
            self._write({"kind": "unreported", "cause": name})
        seconds = self._duration_seconds()
        if seconds >= long_wait_seconds:
            text = f"SLURM has kept {self._subject} waiting for {seconds / 3600:.1f} h ({reason})."
            self._begin("queued", name, reason, f"{text} {_LONG_WAIT_ADVICE}")

    def note_missing_hours(self, grant: str) -> None:
        """Alert that the remaining compute hours do not cover a queued job, before SLURM reports that.

        ``grant`` is a clause that says which budget of hours is too small.
        """
        if not self.lacks_hours():
            text = f"SLURM will keep {self._subject} waiting, since {grant}. {MISSING_HOURS.advice}"
            self._begin("queued", MISSING_HOURS.name, grant, text)

    def note_obstacle(self, reason: str) -> None:
        """Note an obstacle that an executor reports, whose reason need not be one of SLURM's."""
        if find_wait_cause(reason):
            self.note_wait(reason)
        elif not self._is_current("queued", "other"):
            self._begin("queued", "other", reason, f"The scheduler keeps {self._subject} waiting ({reason}).")

    def tolerates(self, error: SubmissionError) -> bool:
        """Record a refusal that may be temporary, and return whether to retry the submission."""
        reason = _shorten(error)
        cause = find_wait_cause(reason)
        name = cause.name if cause else "other"
        max_seconds = math.inf if cause and cause.passes else MAX_REFUSAL_SECONDS
        if self._is_current("refused", name):
            return self._duration_seconds() < max_seconds
        advice = cause.advice if cause else "If this persists, ask the administrators."
        until = "until SLURM accepts it" if max_seconds == math.inf else f"for {max_seconds / 3600:g} h"
        text = f"SLURM has refused {self._subject} ({reason}). {advice} A running driver retries {until}."
        self._begin("refused", name, reason, text)
        return True

    def give_up(self, error: SubmissionError) -> None:
        """Record a final refusal, after which the submission is not retried."""
        reason = _shorten(error)
        advice = f"When that is fixed, type `tokenmill resume {shlex.quote(self._run_url)}`."
        self._begin(
            "given_up", "given_up", reason, f"The scheduler will not run {self._subject} ({reason}). {advice}"
        )

    def retell(self, event: Event) -> Event:
        """Return an alert of the job as it should be shown now, without advice on a resolved refusal."""
        if event.details.get("cause") != "given_up" or self.read_refusal():
            return event
        return replace(event, text=f"The scheduler refused {self._subject} ({event.details.get('reason')}).")

    def _begin(self, kind: str, cause: str, reason: str, text: str) -> None:
        """Start a new episode: record its alert, and then its file."""
        key = f"{kind} {cause} {time.time() // _REPEAT_SECONDS:.0f}"
        details = {"reason": reason, "cause": cause}
        event = Event(kind="obstacle", text=text, job=self._job, key=key, details=details)
        if record_event(self._run_url, event):  # else the next poll tries again
            self._write({"kind": kind, "cause": cause, "text": text})

    def _is_current(self, kind: str, cause: str) -> bool:
        """Return whether the current episode has this kind and cause."""
        note = self._read()
        return (note.get("kind"), note.get("cause")) == (kind, cause)

    def _duration_seconds(self) -> float:
        return storage.age_seconds(self._url, self._run_url) or 0.0

    def _read(self) -> dict[str, Any]:
        if not self._run_url or not storage.exists(self._url):
            return {}
        try:
            return dict(storage.read_json(self._url))
        except InputError:  # the episode has just ended
            return {}

    def _write(self, note: dict[str, str]) -> None:
        if self._run_url:  # a job folder may be outside of any run
            storage.write_atomic(self._url, storage.dump_json(note))
