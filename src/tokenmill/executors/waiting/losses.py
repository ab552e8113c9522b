"""Send alerts for the workers of an array job that were killed or lost their node.

Thousands of workers may die at once, and as many processes may notice it. To limit the alerts, each loss must
first claim one of a few numbered files for its job and day:

    <run>/alerts/losses/<job>-<day>-<n>   identifies the loss that has claimed alert n
"""

import contextlib
import time

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.ledger import JobFolder

MAX_DAILY_ALERTS = 5
_PHRASE_BY_KIND = {
    "node": "has lost its node",
    "killed": "was killed",
    "oom": "has run out of memory",
    "lost": "has died or stopped sending heartbeats",
}
"""The wording for each failure class that causes an alert. Other classes are intended terminations."""


def report_loss(folder: JobFolder, launch: str, kind: str, host: str = "") -> None:
    """Send an alert for a lost worker, whose failure class is ``kind``.

    Losses in the same launch on the same host share one alert, except that a failed node gets its own.
    """
    if kind not in _PHRASE_BY_KIND or not folder.run_url:
        return
    job = folder.job.name
    key = f"{launch} {host} {kind == 'node'}"
    where = f" on {host}" if host else ""
    phrase = _PHRASE_BY_KIND[kind]
    text = f"A worker of job {job}{where} {phrase}; its shard is tried again while it has attempts left."
    details = {"launch": launch, "host": host, "class": kind}
    day = time.strftime("%Y%m%d", time.gmtime())
    with contextlib.suppress(OSError, TokenmillError):  # an alert must not end the work that it reports
        # Find the first of today's alerts that this loss has claimed before, or can claim now.
        for number in range(1, MAX_DAILY_ALERTS + 1):
            url = storage.join(folder.run_url, "alerts", "losses", f"{job}-{day}-{number}")
            if not storage.exists(url):
                storage.publish_once(url, key.encode(), durable=False)
            if storage.read_bytes(url) != key.encode():  # another loss has claimed this alert
                continue
            if number == MAX_DAILY_ALERTS:
                text += " Further losses of this job raise no alert today."
            record_event(
                folder.run_url, Event(kind="worker_lost", text=text, job=job, key=key, details=details)
            )
            return


def report_silent_holder(folder: JobFolder, launch: str, shard: int, generation: int) -> None:
    """Send an alert for the dead worker whose lease is being taken over, unless it exited cleanly."""
    with contextlib.suppress(OSError, TokenmillError):  # the lease may be gone
        heartbeat = folder.heartbeat(launch, int(folder.holder(launch, shard, generation)["task"]))
        if heartbeat is not None and heartbeat["state"] == "working":
            report_loss(folder, launch, "lost", heartbeat["host"])
