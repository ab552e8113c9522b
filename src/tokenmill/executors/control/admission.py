"""Decide whether a launch (a set of tasks for one job) is passed to the executor now.

The driver asks ``LaunchAdmission`` before every launch. A launch may have to wait for the run's
``--dependency`` or for free GPUs or nodes. It may also get fewer tasks, or join an allocation that several
jobs share.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill.errors import SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.control.obstacles import ObstacleWatch
from tokenmill.executors.control.partners import MachineRoom
from tokenmill.executors.control.sharing import SharedLaunches
from tokenmill.executors.demands import OpenJob
from tokenmill.executors.launch import Launch
from tokenmill.executors.planning.widths import LaunchSizer


@dataclass(frozen=True)
class LaunchAdmission:
    """Decides which of a driver's launches may start.

    ``live`` holds the tokens of queued or running launches.
    """

    adapter: ExecutorAdapter
    progress: Mapping[str, JobProgress]
    room: MachineRoom
    shared: SharedLaunches
    sizer: LaunchSizer
    obstacles: ObstacleWatch

    def admit(
        self, launch: Launch, live: set[str], list_jobs: Callable[[], dict[str, OpenJob]]
    ) -> Launch | None:
        """Return the launch, adjusted to the available capacity, that the executor should start now.

        Returns None if the job has to wait, or if it joins a shared allocation. If the scheduler refuses the
        job, None is returned too, and the job is retried later or given up.
        """
        job = launch.folder.job
        dependency_watch = self.adapter.dependency_watch
        try:
            if dependency_watch and not dependency_watch.allows_launch(launch.folder.run_url):
                return None
            # Reduce the launch to the tasks for which there is capacity now.
            launch = replace(launch, num_tasks=self.room.count_tasks(job, launch.num_tasks, live))
            launch = self.adapter.fit(launch)
            if not launch.num_tasks:  # it waits for GPUs or nodes
                return None
            # Under a limit on queued jobs, keep slots free for the jobs that must run at the same time.
            if self.adapter.limit_policy:
                slots = self.sizer.partner_slots(self._list_launches(live), live, job.name)
                launch = replace(launch, partner_slots=slots)
            joins_shared_allocation = self.shared.takes(launch, live, list_jobs)  # this may submit the group
            if not joins_shared_allocation:
                return launch
            self.obstacles.note_submission(launch)
        except SubmissionError as error:
            self.obstacles.handle_refusal(self.progress[job.name], launch, error)
        return None

    def poll(self, live: set[str]) -> None:
        """Let the limit policy act on the launches that wait in the queue."""
        queue = self.adapter.last_queue
        if self.adapter.limit_policy and queue is not None:
            self.adapter.limit_policy.poll(self._list_launches(live), queue)

    def is_queued(self, busy: Sequence[str], live: set[str]) -> bool:
        """Return whether jobs have work left, and everything that can be submitted for them is submitted.

        ``busy`` holds the names of the jobs that have work left.
        """
        dependency_watch = self.adapter.dependency_watch
        # A gate (a short follow-up job) submits the jobs once the dependency is fulfilled.
        if busy and dependency_watch and dependency_watch.is_waiting:
            return True
        is_launched = [any(launch.token in live for launch in self.progress[name].launches) for name in busy]
        policy = self.adapter.limit_policy
        if policy and any(is_launched) and policy.leaves_rest_to_gate:
            # The queue is full, so a gate submits the other jobs. But a job that must run at the same time
            # as a launched job cannot wait for the gate.
            unlaunched_partners = self.sizer.partner_slots(self._list_launches(live), live)
            return unlaunched_partners.keys().isdisjoint(busy)
        return bool(busy) and all(is_launched)

    def _list_launches(self, live: set[str]) -> list[Launch]:
        """Return the launches of all jobs that are queued or running."""
        return [launch for job in self.progress.values() for launch in job.launches if launch.token in live]
