"""Poll the executor's queue for a run's tasks, at a limited rate.

``status``, ``attach``, ``cancel`` and ``explain`` use this module. For an executor without a queue, only the
run folder is read.
"""

import time
from collections.abc import Mapping

from tokenmill.api.placement import PlacementOptions, executor_class, load_placement, make_executor
from tokenmill.backends.queues import queue_of
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor, Launch, launches_of
from tokenmill.executors.waiting.submissions import list_launcher_jobs
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.reading import driver_of, folders_of

_MIN_SECONDS = 1.0
"""Minimum time between two polls. A site's ``poll_seconds`` may raise it."""
_LAUNCHER_SECONDS = 10.0
"""Time for which a launcher that was found in the queue is assumed to be still there."""


def observing_executor(run_dir: str, given: PlacementOptions) -> Executor:
    """Return an executor that only reads the run's queue.

    If this user cannot read the run's saved site file, the executor works without it.
    """
    placement = load_placement(run_dir, given)
    return make_executor(placement, only_look=True, needs_site=bool(given.site))


class Queue:
    """A view of one run's tasks in its executor's queue."""

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self._executor: Executor | None = None
        self._polled_at = float("-inf")
        self._launcher_seen_at = float("-inf")
        self._is_live = False
        self._pending: Mapping[str, str] = {}
        placement = load_placement(run_dir, PlacementOptions())
        if getattr(executor_class(placement.executor), "queues", True):  # a constructor may set it
            executor = observing_executor(run_dir, PlacementOptions())
            self._executor = executor if executor.queues else None

    def is_active(self) -> bool:
        """Return whether the run has a driver, or tasks or a launcher in the queue.

        A queue that cannot be read counts as having tasks.
        """
        self._poll()
        if driver_of(self._run_dir) is not None or self._is_live:
            return True
        if time.monotonic() > self._launcher_seen_at + _LAUNCHER_SECONDS and list_launcher_jobs(
            queue_of(self._run_dir)
        ):
            self._launcher_seen_at = time.monotonic()
        return time.monotonic() <= self._launcher_seen_at + _LAUNCHER_SECONDS

    def pending(self) -> Mapping[str, str]:
        """Return each job's pending tasks at the last poll, as a text such as "4 queued (Priority)"."""
        return self._pending

    def _poll(self) -> None:
        executor = self._executor
        if executor is None or time.monotonic() - self._polled_at < max(_MIN_SECONDS, executor.poll_seconds):
            return
        job_of_token: dict[str, str] = {}  # the job name of each launch, by the launch's token
        launches: list[Launch] = []
        for name, folder in folders_of(self._run_dir).items():
            if not has_manifest(folder.url):
                job_launches = launches_of(folder)
                launches += job_launches
                job_of_token |= dict.fromkeys((launch.token for launch in job_launches), name)
        live_tokens = executor.live(launches)
        self._is_live = live_tokens is None or bool(live_tokens)
        by_job: dict[str, list[str]] = {}
        pending = ExecutorAdapter(executor).pending(launches) if live_tokens else {}
        for (token, reason), count in pending.items():
            by_job.setdefault(job_of_token[token], []).append(f"{count} queued ({reason})")
        self._pending = {name: ", ".join(texts) for name, texts in by_job.items()}
        self._polled_at = time.monotonic()
