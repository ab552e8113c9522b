"""Monitor the launches of a run while they are queued or running, and after they end.

The driver calls ``LaunchWatch`` at every tick. A launch is a set of tasks for one job, and ``live`` holds the
tokens of the launches that are queued or running.
"""

import functools
import itertools
import logging
from collections.abc import Callable, Sequence

from tokenmill.errors import SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.control.obstacles import ObstacleWatch
from tokenmill.executors.control.postmortem import (
    blame_idle_launch,
    classify_losses,
    hosts_to_avoid,
    is_classified,
)
from tokenmill.executors.launch import Launch
from tokenmill.executors.planning.widths import LaunchSizer
from tokenmill.executors.waiting.losses import report_loss
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.leases import LaunchMonitor
from tokenmill.run_folder.task.clock import AwakeClock

_log = logging.getLogger("tokenmill.driver")
_EXCLUSION_POLLS = 10
"""Number of polls after which the excluded nodes are applied to queued jobs again, even if unchanged."""


class LaunchWatch:
    """Cancels launches that are dead, too small or surplus, and finds out how launches have ended."""

    def __init__(
        self,
        adapter: ExecutorAdapter,
        sizer: LaunchSizer,
        obstacles: ObstacleWatch,
        clock: Callable[[], float],
    ) -> None:
        self._adapter = adapter
        self._executor = adapter.executor
        self._scheduler = adapter.scheduler
        self._chooser = adapter.node_chooser
        self._sizer = sizer
        self._obstacles = obstacles
        self._clock = clock
        self._polls = itertools.count(1)
        self._excluded: tuple[str, ...] = ()
        """The excluded nodes that were last applied to the queued jobs."""
        self.uncancelled: dict[str, Launch] = {}
        """Launches, by token, whose cancellation must be retried because the scheduler did not answer."""
        # A driver inside an allocation is suspended together with its tasks.
        self._monitor = LaunchMonitor(AwakeClock(clock) if adapter.is_inside_allocation else clock)

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Cancel launches. If the scheduler does not answer, keep them for ``retry_cancellations``."""
        try:
            self._executor.cancel(launches)
        except SubmissionError as error:
            if error.tag != "no_answer":
                raise
            self.uncancelled |= {launch.token: launch for launch in launches}

    def retry_cancellations(self) -> None:
        """Repeat the cancellations that the scheduler has not answered."""
        if launches := list(self.uncancelled.values()):
            self.uncancelled.clear()
            self.cancel(launches)

    def update_exclusions(self, launches: Sequence[Launch]) -> None:
        """Apply to the queued jobs any nodes that were excluded or cleared since the last tick."""
        if not (self._chooser and launches):
            return
        excluded = hosts_to_avoid(launches[0].folder)
        # The number of nodes that a job can afford to exclude changes as other nodes go down and return.
        is_due = next(self._polls) % _EXCLUSION_POLLS == 0 and bool(excluded)
        if is_due or excluded != self._excluded:
            cleared = [node for node in self._excluded if node not in excluded]
            if self._chooser.avoid(launches, excluded, cleared):
                self._excluded = excluded

    def stop_surplus(self, progress: JobProgress, launches: Sequence[Launch]) -> None:
        """Stop the tasks of a complete job, which can only be duplicating work."""
        if not launches:
            return
        still_awaited = []  # the launches that dependent jobs still wait for
        for launch in launches:
            is_released = self._release(progress, launch)
            if not is_released:
                still_awaited.append(launch)
        if still_awaited and self._adapter.pending(still_awaited):
            # Cancelling these tasks would also cancel the dependent jobs, so let them start and exit.
            progress.complete_since = 0.0
            return
        progress.complete_since = progress.complete_since or self._clock()
        self._executor.nudge(launches)
        lease_seconds = launches[0].asked.lease_seconds
        if self._clock() > progress.complete_since + lease_seconds:  # they are unresponsive
            self.cancel(launches)

    def _release(self, progress: JobProgress, launch: Launch) -> bool:
        """Release the jobs that depend on a complete job's launch, and cancel the launch's pending tasks.

        Returns:
            False if the dependent jobs still wait for the launch's tasks.
        """
        ender = self._adapter.launch_ender
        if ender is None or launch.token in progress.released:
            return True
        try:
            ender.end_launch(launch)
        except SubmissionError as error:
            if error.tag != "no_answer":  # the next tick tries again, and reports a longer outage
                name = launch.folder.job.name
                warn_once(
                    f"job {name} is complete, but its pending tasks could not be cancelled: "
                    f"{error.what}: {error.got}"
                )
            return False
        progress.released.add(launch.token)
        return True

    def check_heartbeats(self, progress: JobProgress, launch: Launch) -> bool:
        """Return whether a launch is alive. Cancel it if its heartbeats expired and no task is pending."""
        if launch.token in progress.presumed_dead:
            return False
        if self._obstacles.is_suspended(launch):
            self._monitor.reset(launch.token)
            return True
        folder = launch.folder
        lease_seconds = launch.asked.lease_seconds
        list_tasks_left = functools.partial(self._executor.tasks_left, launch)
        if self._monitor.is_alive(folder, launch.token, launch.num_tasks, lease_seconds, list_tasks_left):
            return True
        _log.warning(
            "no task of launch %s is sending heartbeats, so its shards go to a new launch", launch.token
        )
        progress.presumed_dead.add(launch.token)
        if self._scheduler:
            report_loss(folder, launch.token, "lost")
        self.cancel([launch])
        return False

    def cancel_if_too_small(self, node: Node, progress: JobProgress, launch: Launch) -> None:
        """Cancel a launch that was sized from a forecast, if the parents' real outputs need a larger one."""
        name = node.job.name
        if launch.token in progress.outgrown or launch.allocation:
            return
        if shortfall := self._sizer.falls_short(name, launch):
            _log.warning("resubmitting job %s, because its actual input needs %s", name, shortfall)
            progress.outgrown.add(launch.token)
            self.cancel([launch])

    def track_ended(self, progress: JobProgress, live: set[str]) -> bool:
        """Return whether the launches that have ended have all been gone for ``settle_seconds``.

        This also records the time at which each launch was first missing from the queue.
        """
        now = self._clock()
        alive = live - progress.presumed_dead
        for launch in progress.launches:
            if launch.token in alive or launch.token in progress.classified:
                progress.gone_since.pop(launch.token, None)
            else:
                progress.gone_since.setdefault(launch.token, now)
        settle_seconds = self._executor.settle_seconds
        return all(now - since >= settle_seconds for since in progress.gone_since.values())

    def record_losses(self, node: Node, progress: JobProgress, live: set[str]) -> None:
        """Classify the attempts of ended launches that recorded no outcome."""
        for launch in progress.launches:
            is_alive = launch.token in live and launch.token not in progress.presumed_dead
            if is_alive or launch.token in progress.classified:
                continue
            if not is_classified(node.folder, launch.token):
                self._classify_launch(node, progress, launch)
            progress.classified.add(launch.token)

    def _classify_launch(self, node: Node, progress: JobProgress, launch: Launch) -> None:
        """Record why an ended launch's attempts were lost, and blame its nodes if it made no attempt."""
        if self._chooser and launch.token not in progress.excused:
            failed_hosts = functools.partial(self._chooser.failed_hosts, launch)
            blame_idle_launch(node.folder, launch.token, failed_hosts)
        task_endings = self._executor.ends(launch)
        lost = classify_losses(node.folder, launch.token, task_endings, self.cap_resources(node))
        if lost:
            counts = ", ".join(f"{count} {kind}" for kind, count in sorted(lost.items()))
            _log.warning("job %s, launch %s: attempts lost: %s", node.job.name, launch.token, counts)

    def cap_resources(self, node: Node) -> Resources | None:
        """Return a job's resources with their growth capped by the cluster, or None without a scheduler."""
        return self._adapter.bound_resources(self._sizer.place(node.job.name)) if self._scheduler else None
