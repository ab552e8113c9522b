"""Start a trainer and its sampler without deadlock on one machine, where no scheduler does so.

In reinforcement learning, a trainer job and a sampler job must run at the same time. The driver asks
``MachineRoom`` before each launch. The trainer starts once there are GPUs for both jobs, and its sampler
follows before any other job with GPUs. In any other order, one of the two could hold the GPUs that the other
waits for.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from tokenmill.errors import SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import SharesGpus
from tokenmill.executors.control.job_progress import JobProgress
from tokenmill.executors.launch import BlockingExecutor, Executor
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.executors.planning.groups import JobPair, list_pairs
from tokenmill.executors.refusals import DEADLOCK_TAG
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job, Resources


def find_partner_refusal(jobs: Iterable[Job], executor: Executor) -> SubmissionError | None:
    """Return an error if a trainer and its sampler can never run at once on this machine, else None."""
    for pair in list_pairs(jobs):
        if isinstance(executor, BlockingExecutor):
            return SubmissionError(
                f"two jobs must run at the same time, but the executor {executor.name} runs one at a time",
                where=f"jobs {pair}",
                fix=f"--executor processes, or {pair.describe_fix(0)}",
                tag=DEADLOCK_TAG,
            )
        needs_local_gpus = ExecutorAdapter(executor).gpus and pair.competes_for_gpus
        gpu_ids = visible_gpus() if needs_local_gpus else ()
        if 0 < len(gpu_ids) < pair.num_gpus:
            return SubmissionError(
                "this machine has too few GPUs for two jobs that must run at the same time",
                where=f"jobs {pair}",
                expected=f"{pair.num_gpus} GPUs, {pair.sampler.resources.gpus} for {pair.sampler.name}",
                got=f"{len(gpu_ids)}: {','.join(gpu_ids)}",
                fix=pair.describe_fix(len(gpu_ids)),
                tag=DEADLOCK_TAG,
            )
    return None


class MachineRoom:
    """Decides whether a job may start alongside the jobs that already run on this machine.

    Args:
        nodes: the run's jobs.
        executor: starts tasks.
        progress: the driver's state of each job.
        is_open: returns whether the job with this name is neither complete nor failed.
    """

    def __init__(
        self,
        nodes: Mapping[str, Node],
        executor: Executor,
        progress: Mapping[str, JobProgress],
        is_open: Callable[[str], bool],
    ) -> None:
        self._executor = executor
        self._gpus = ExecutorAdapter(executor).gpus
        self._pairs = list_pairs(node.job for node in nodes.values()) if self._gpus else []
        self._nodes = nodes
        self._progress = progress
        self._can_still_run = is_open

    def has_slot(self, name: str, live: set[str]) -> bool:
        """Return whether a job may start: a worker slot is free, or its trainer or sampler waits for it."""
        return self._executor.free_slots() > 0 or name in self._find_awaited(live)

    def count_tasks(self, job: Job, num_tasks: int, live: set[str]) -> int:
        """Return how many of a job's tasks may start now, keeping GPUs free for trainer and sampler pairs."""
        if self._gpus is None or not job.resources.mean_gpus:
            return num_tasks

        # While one job of a pair runs, the other job of that pair gets the GPUs first.
        if awaited := self._find_awaited(live):
            return self._gpus.room(job, num_tasks) if job.name in awaited else 0

        # Otherwise a sampler waits for its trainer, which starts only if both fit.
        for pair in filter(self._competes, self._pairs):
            if job.name == pair.sampler.name:
                return 0
            if job.name == pair.trainer.name and not self._has_room(pair, self._gpus):
                return 0
        return self._gpus.room(job, num_tasks)

    def _competes(self, pair: JobPair) -> bool:
        """Return whether a trainer and its sampler compete for GPUs, and both still have to run."""
        return pair.competes_for_gpus and all(self._can_still_run(job.name) for job in pair)

    def _has_room(self, pair: JobPair, gpus: SharesGpus) -> bool:
        """Return whether enough GPUs are free for the trainer and its sampler together."""
        if refusal := find_partner_refusal(pair, self._executor):
            raise refusal
        # Ask for the GPUs of both jobs at once, as one imaginary job with a task per GPU.
        combined_job = replace(pair.trainer, resources=Resources(tasks=pair.num_gpus, gpus=1))
        return gpus.room(pair.sampler, 1) > 0 and gpus.room(combined_job, pair.num_gpus) == pair.num_gpus

    def _find_awaited(self, live: set[str]) -> set[str]:
        """Return the jobs that are ready but not running, while their trainer or sampler is running."""
        awaited: set[str] = set()
        for pair in self._pairs:
            not_running = [job.name for job in pair if not self._is_running(job.name, live)]
            if len(not_running) == 1 and self._is_due(not_running[0]):
                awaited.update(not_running)
        return awaited

    def _is_due(self, name: str) -> bool:
        """Return whether a job still has to run and none of its parents does."""
        return self._can_still_run(name) and not any(map(self._can_still_run, self._nodes[name].parents))

    def _is_running(self, name: str, live: set[str]) -> bool:
        return any(launch.token in live for launch in self._progress[name].launches)
