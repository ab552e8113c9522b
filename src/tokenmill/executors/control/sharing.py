"""Submit groups of jobs in one shared allocation, so that they wait in the queue only once.

The run's driver uses ``SharedLaunches``. A shared allocation has its own driver, which launches the jobs'
tasks, so the run's driver leaves those jobs alone until the allocation has ended. Meanwhile each job has a
placeholder launch with the allocation's token. ``live`` holds the tokens of the queued or running launches.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.control.postmortem import is_classified
from tokenmill.executors.demands import JobGroup, OpenJob
from tokenmill.executors.launch import Launch, launches_of
from tokenmill.executors.planning.groups import find_gpu_partners, find_trainer
from tokenmill.run_folder.graph import Node


def is_occupied(progress: JobProgress, live: set[str]) -> bool:
    """Return whether a job has a live launch, or an ended one whose last records may still arrive.

    An ended launch counts if it had its own allocation, made an attempt, and has not been classified yet.
    """
    if any(launch.token in live for launch in progress.launches):
        return True
    unclassified = [
        launch
        for launch in progress.launches
        if not (launch.allocation or is_classified(launch.folder, launch.token))
    ]
    return any(launch.folder.attempt_files.has_begun(launch.token) for launch in unclassified)


class SharedLaunches:
    """Launches jobs in groups, if the executor supports shared allocations.

    Args:
        nodes: jobs in order of the graph.
        adapter: the adapter of the executor that starts tasks.
        progress: the driver's state of each job, whose launches this class keeps up to date.
    """

    def __init__(
        self, nodes: Mapping[str, Node], adapter: ExecutorAdapter, progress: Mapping[str, JobProgress]
    ) -> None:
        self._nodes = nodes
        self._submitter = adapter.sharing
        self._progress = progress
        self._ended: set[str] = set()  # tokens of the ended allocations whose launches have been read
        self._checked: set[str] = set()  # tokens that ``take_unchecked`` has yielded in this tick
        self._jobs: dict[str, OpenJob] = {}
        self._groups: Sequence[JobGroup] | None = None
        """The groups of this tick, once they are needed."""
        self._partners: dict[str, list[str]] = {}
        """For each sampler job, a list with its trainer.

        Inside an allocation, the trainer and each of its samplers map to the trainer and all its samplers.
        """
        for name, node in nodes.items():
            trainer = find_trainer(node.job)
            if trainer in nodes and adapter.is_inside_allocation:
                # The trainer and its samplers all map to the same list object.
                trainer_and_samplers = self._partners.setdefault(trainer, [trainer])
                trainer_and_samplers.append(name)
                self._partners[name] = trainer_and_samplers
            elif trainer in nodes:
                self._partners[name] = [trainer]
        self._gpu_partners = find_gpu_partners(node.job for node in nodes.values())

    def list_needed(self, name: str) -> list[str]:
        """Return the parents and partners whose failure stops this job, which would wait for them forever."""
        return [*self._nodes[name].parents, *self._partners.get(name, ())]

    def begin_tick(self, live: set[str]) -> None:
        """Hide the launches inside live allocations, and load the launches of allocations that have ended."""
        self._groups = None
        self._checked.clear()
        if self._submitter is None:
            return
        ended: set[str] = set()
        for name, progress in self._progress.items():
            # An allocation's own driver has made launches that this driver has not seen. Read them once.
            allocations = {launch.allocation for launch in progress.launches if launch.allocation}
            newly_ended = allocations - live - self._ended
            if newly_ended:
                progress.launches = launches_of(self._nodes[name].folder)
                ended |= newly_ended
            # While an allocation is live, keep only its placeholders. Its own driver watches the other
            # launches.
            progress.launches = [
                launch
                for launch in progress.launches
                if launch.is_placeholder or launch.allocation not in live
            ]
        self._ended = (self._ended | ended) - live

    def take_unchecked(self, launches: Sequence[Launch]) -> Iterator[Launch]:
        """Yield the launches whose token has not been seen in this tick.

        The jobs of a shared allocation have the same token, so a stuck allocation causes only one alert.
        """
        for launch in launches:
            if launch.token not in self._checked:
                self._checked.add(launch.token)
                yield launch

    def takes(self, launch: Launch, live: set[str], list_jobs: Callable[[], dict[str, OpenJob]]) -> bool:
        """Return whether a job runs in a shared allocation, and submit the group if the job is its first.

        Raises:
            SubmissionError: the scheduler has refused the group for now.
        """
        name = launch.folder.job.name
        if self._submitter is None or not (name in self._gpu_partners or self._submitter.applies(launch)):
            return False
        if self._groups is None:
            self._jobs = list_jobs()
            self._groups = self._submitter.group(self._jobs)
        group = next((candidate for candidate in self._groups if name in candidate.jobs), None)
        if group is None:
            return False
        if name != group.jobs[0]:  # the group is submitted when its first job is launched
            return True
        # Use the current launch, which also names the parents that were queued since the grouping.
        self._jobs[name] = self._jobs[name]._replace(launch=launch)
        launches = self._submitter.submit(group, self._jobs)
        for member in launches:
            self._progress[member.folder.job.name].launches.append(member)
            live.add(member.token)
        if not launches:  # the job is to be submitted alone, so the other jobs must be grouped again
            self._groups = None
        return bool(launches)
