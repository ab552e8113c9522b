"""The executor ``local``, which runs tasks one at a time inside the driver's own process.

It is meant for debugging and for small runs.
"""

import signal
import time

from tokenmill.backends.processes import end_failed_gang, has_failed, start_tasks, stop_tasks
from tokenmill.backends.stopping import record_killed, saving_on_signals
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.launch import BlockingExecutor, Launch, record_intent
from tokenmill.executors.machine_gpus import GpuPool
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.stop import Stop
from tokenmill.executors.task_process import install_secrets
from tokenmill.executors.worker import work
from tokenmill.run_folder.jobs.job import Job


class LocalExecutor(BlockingExecutor):
    """Runs one task in this process. Only a gang of several ranks gets separate processes."""

    name = "local"

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return a refusal for each job that this machine's GPUs can never run."""
        return GpuPool().check_run(request)

    def room(self, job: Job, num_tasks: int) -> int:
        """Return how many of a job's tasks the GPUs have room for.

        One job runs at a time, so all GPUs are free.
        """
        return GpuPool().room(job, num_tasks)

    def launch(self, launch: Launch) -> None:
        """Run the launch's job, and return when no shard is left."""
        record_intent(launch, self.name)
        if launch.folder.job.layout == "gang" and launch.num_tasks > 1:
            _run_ranks(launch)
        else:
            _run_here(launch)


def _run_here(launch: Launch) -> None:
    """Run a task in this process. After Ctrl-C, a training job saves a checkpoint before it stops."""
    install_secrets(launch.folder, streams=False)
    stop = Stop()
    try:
        with saving_on_signals(launch.folder, launch.token, stop, (signal.SIGINT, signal.SIGTERM)):
            work(launch.folder, TaskPosition(launch=launch.token, in_driver=True), stop)
    except KeyboardInterrupt:
        record_killed(launch)
        raise
    if stop.requested():
        raise KeyboardInterrupt


def _run_ranks(launch: Launch) -> None:
    """Start the ranks of a gang and wait for them. If one rank fails, the others are ended."""
    processes = start_tasks(launch)
    try:
        while any(process.is_alive() for process in processes):
            if has_failed(processes):
                end_failed_gang(launch, processes)
            time.sleep(LocalExecutor.poll_seconds)
    finally:
        stop_tasks([(launch, processes)])
