"""The driver's part in allocations that several jobs share.

The allocation has a driver of its own, so the run's driver leaves those jobs alone until it has ended.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.control.postmortem import is_classified
from tokenmill.executors.demands import JobGroup, OpenJob
from tokenmill.executors.launch import Launch, launches_of
from tokenmill.executors.planning.groups import find_gpu_partners, find_trainer
from tokenmill.run_folder.graph import Node

__all__: list[str] = []


def is_occupied(progress: JobProgress, live: set[str]) -> bool:
    """Return whether a job has a live launch, or one of its own whose last records may still arrive."""
    if any(launch.token in live for launch in progress.launches):
        return True
    recent = [
        each for each in progress.launches if not (each.allocation or is_classified(each.folder, each.token))
    ]
    return any(each.folder.attempt_files.has_begun(each.token) for each in recent)


class SharedLaunches:
    """Launches jobs in groups where the executor shares allocations.

    Args:
        nodes: jobs in order of the graph.
        adapter: of the executor that starts tasks.
        progress: the driver's state of each job, whose launches this keeps up to date.
    """

    def __init__(
        self, nodes: Mapping[str, Node], adapter: ExecutorAdapter, progress: Mapping[str, JobProgress]
    ) -> None:
        self._nodes = nodes
        self._submitter = adapter.sharing
        self._progress = progress
        self._ended: set[str] = set()
        self._checked: set[str] = set()
        self._jobs: dict[str, OpenJob] = {}
        self._groups: Sequence[JobGroup] | None = None
        """The groups of this tick, once they are needed."""
        self._partners: dict[str, list[str]] = {}
        """In an allocation: a trainer or a sampler -> that trainer and all its samplers. Elsewhere only a
        sampler -> its trainer."""
        for name, node in nodes.items():
            if (trainer := find_trainer(node.job)) in nodes and adapter.is_inside_allocation:
                self._partners[name] = self._partners.setdefault(trainer, [trainer])
                self._partners[name].append(name)
            elif trainer in nodes:
                self._partners[name] = [trainer]
        self._gpu_partners = find_gpu_partners(node.job for node in nodes.values())

    def list_needed(self, name: str) -> list[str]:
        """Return the jobs whose failure stops this one, which would otherwise wait for them on its nodes."""
        return [*self._nodes[name].parents, *self._partners.get(name, ())]

    def begin_tick(self, live: set[str]) -> None:
        """Hide the launches inside live allocations, and read those of the allocations that have ended."""
        self._groups = None
        self._checked.clear()
        if self._submitter is None:
            return
        ended: set[str] = set()
        for name, progress in self._progress.items():
            if tokens := {each.allocation for each in progress.launches} - {""} - live - self._ended:
                progress.launches = launches_of(self._nodes[name].folder)
                ended |= tokens
            progress.launches = [
                each for each in progress.launches if each.is_placeholder or each.allocation not in live
            ]
        self._ended = (self._ended | ended) - live

    def take_unchecked(self, launches: Sequence[Launch]) -> Iterator[Launch]:
        """Yield a launch of each token once in a tick, so that an allocation's obstacle is one alert."""
        for launch in launches:
            if launch.token not in self._checked:
                self._checked.add(launch.token)
                yield launch

    def takes(self, launch: Launch, live: set[str], list_jobs: Callable[[], dict[str, OpenJob]]) -> bool:
        """Return whether a job runs in a group, which is submitted with its first job.

        Raises:
            SubmissionError: the scheduler has refused the group for now.
        """
        name = launch.folder.job.name
        if self._submitter is None or not (name in self._gpu_partners or self._submitter.applies(launch)):
            return False
        if self._groups is None:
            self._jobs = list_jobs()
            self._groups = self._submitter.group(self._jobs)
        group = next((each for each in self._groups if name in each.jobs), None)
        if group is None or name != group.jobs[0]:
            return group is not None
        self._jobs[name] = self._jobs[name]._replace(launch=launch)  # it names the parents queued since
        launches = self._submitter.submit(group, self._jobs)
        for each in launches:
            self._progress[each.folder.job.name].launches.append(each)
            live.add(each.token)
        if not launches:
            self._groups = None
        return bool(launches)
