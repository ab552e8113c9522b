"""The worker: the process of one task, which works on shards until none is left or its time is over.

    main ──► prepare_process ──► work ──► array.work_array or gang_rank.work_gang ──► exit code

A scheduler starts ``main``. Executors without a scheduler set up the process themselves, and call ``work``.
A pool is a process that forks all workers of one node and hands them shards (``backends.pool``).

Three values are passed throughout. ``folder`` reads and writes the job's folder. ``place`` says which task or
rank of which launch this is. ``stop`` knows whether a signal or the time limit asks the task to end.
"""

import argparse
import contextlib
import shutil
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace

import tokenmill
from tokenmill import storage
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable, variables
from tokenmill.base.jit.folders import use_node_caches
from tokenmill.errors import GangError, TokenmillError, VersionError
from tokenmill.executors.array import PoolLink, work_array
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.frozen import loader
from tokenmill.executors.frozen.packages import check_packages
from tokenmill.executors.gang_rank import work_gang
from tokenmill.executors.gangs.ending import holds_nccl, leave_nccl, report_exit
from tokenmill.executors.launch import SURPLUS_MARK, Launch, is_queued, launches_of, new_token, record_intent
from tokenmill.executors.leasing import list_unfinished
from tokenmill.executors.merging import list_due_merges, runs_merges
from tokenmill.executors.stop import Stop, find_seconds_left
from tokenmill.executors.task_process import (
    collect_less_often,
    enter_container,
    install_secrets,
    log_to_stdout,
)
from tokenmill.executors.waiting.submissions import submission_of
from tokenmill.run_folder.files.logs import uploading_logs
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.files.versions import check_code
from tokenmill.run_folder.jobs.job import Shard
from tokenmill.run_folder.ledger import JobFolder

EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_STOPPED = 85
"""Exit code of a task that stopped early without an error, so the job should be launched again."""
_EXIT_CODES = {"done": EXIT_DONE, "late": EXIT_DONE, "stopped": EXIT_STOPPED, "error": EXIT_FAILED}
"""Exit code for each outcome of a rank's attempt. "late" means that another attempt finished first."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one task. Batch scripts call this as ``python -m tokenmill.executors.worker``."""
    options = build_parser("tokenmill.executors.worker").parse_args(arguments)
    try:
        folder, stop = prepare_process(options)
        place = _find_position(folder, options)
        return work(folder, place, stop)
    except TokenmillError as error:
        return report_error(error)


def build_parser(program: str) -> argparse.ArgumentParser:
    """Return the parser of a worker's command line, which a pool of workers extends."""
    parser = argparse.ArgumentParser(prog=program, description="Process the shards of a job.")
    parser.add_argument("--job-folder", required=True)
    parser.add_argument("--launch", required=True)
    parser.add_argument("--first-task", type=int, default=0)  # a large launch has several SLURM arrays
    parser.add_argument("--num-tasks", type=int, default=1)
    # A long gang is queued as a chain of SLURM jobs, the segments. In each, a supervisor restarts the ranks.
    parser.add_argument("--segment", type=int, default=0)
    parser.add_argument("--step", type=int, help="number of restarts by the gang's supervisor, if it has one")
    parser.add_argument("--signal-seconds", type=float, default=0.0)  # the warning before the time limit
    parser.add_argument("--code", default="", help="in a container: digest of the driver's tokenmill")
    parser.add_argument("--task", type=int, help="without SLURM: the number of this task, or its rank")
    parser.add_argument("--local-rank", type=int, default=0, help="with --task: the rank within the node")
    return parser


def prepare_process(options: argparse.Namespace) -> tuple[JobFolder, Stop]:
    """Set up the code, secrets, logging and signals of a process that a scheduler has started."""
    is_in_container = bool(options.code)
    if is_in_container:
        enter_container(options.code)
    folder = JobFolder(options.job_folder)
    # Secrets come first, so that the log handler gets the redacting sys.stdout.
    install_secrets(folder)
    log_to_stdout()
    # A snapshot is the run's frozen copy of the code. It lacks the installed packages, which may change.
    snapshot = loader.active_snapshot()
    is_first_on_node = variable("SLURM_LOCALID") in ("", "0")
    if snapshot and is_first_on_node:
        check_packages(snapshot, "task")
    collect_less_often()  # garbage collections slow down the import of torch
    stop = Stop(_find_time_limit(folder, options.launch), options.signal_seconds)
    stop.install_handlers()
    if is_in_container:  # under apptainer, this signal warns a gang of the time limit
        signal.signal(signal.SIGWINCH, stop.request)
    return folder, stop


def _find_time_limit(folder: JobFolder, launch: str) -> float:
    """Return the seconds that this task may run. SLURM may have granted less than the launch requested."""
    requested: float = folder.intent(launch).get("time_seconds", folder.job.resources.time_seconds)
    # The ranks of a gang need not query SLURM, since their supervisor watches the deadline.
    granted = find_seconds_left(folder.at("submissions", launch), may_query=folder.job.layout == "array")
    return min(requested, granted) if requested else granted


def _find_position(folder: JobFolder, options: argparse.Namespace) -> TaskPosition:
    """Return this task's position, from the command line if that has ``--task``, and otherwise from SLURM."""
    if options.task is None:
        place = slurm_position(options.launch, options.first_task, options.num_tasks, options.segment)
        if folder.job.layout == "array" and not variable("SLURM_ARRAY_TASK_ID"):
            # On a cluster without job arrays, each task is a SLURM job of its own.
            place = replace(place, index=options.first_task, num_tasks=options.num_tasks)
        return replace(place, step=options.step, on_slurm=True)
    has_scheduler = is_queued(folder, options.launch)
    place = TaskPosition(launch=options.launch, on_slurm=has_scheduler)  # the field covers any scheduler
    if folder.job.layout == "gang":
        return replace(place, rank=options.task, world_size=options.num_tasks, local_rank=options.local_rank)
    return replace(place, index=options.task, num_tasks=options.num_tasks)


def slurm_position(launch: str, first_task: int, num_tasks: int, segment: int = 0) -> TaskPosition:
    """Return this task's position in its launch, from the variables that SLURM sets.

    Raises:
        GangError: a variable is missing, so this is not a SLURM task.
    """
    environment = variables()
    host = environment.get("SLURMD_NODENAME", socket.gethostname())
    job_id = environment.get("SLURM_JOB_ID", "")
    try:
        if "SLURM_ARRAY_TASK_ID" in environment:
            array_task_id = int(environment["SLURM_ARRAY_TASK_ID"])
            scheduler_id = f"{environment.get('SLURM_ARRAY_JOB_ID', job_id)}_{array_task_id}"
            index = first_task + array_task_id
            return TaskPosition(
                launch=launch, index=index, num_tasks=num_tasks, host=host, scheduler_id=scheduler_id
            )
        return TaskPosition(
            launch=launch,
            rank=int(environment["SLURM_PROCID"]),
            world_size=int(environment["SLURM_NTASKS"]),
            local_rank=int(environment["SLURM_LOCALID"]),
            segment=segment,
            restart=int(environment.get("SLURM_RESTART_COUNT", "0")),
            host=host,
            scheduler_id=job_id,
        )
    except KeyError as error:
        raise GangError(
            "this process is not a SLURM task",
            expected="SLURM_ARRAY_TASK_ID, or SLURM_PROCID, SLURM_NTASKS and SLURM_LOCALID",
            got=f"{error} is not set",
            fix="start workers through sbatch and srun, as the scripts in submissions/ do",
        ) from error


def work(
    folder: JobFolder,
    place: TaskPosition,
    stop: Stop,
    take: Callable[[], Shard | None] | None = None,
    *,
    link: PoolLink | None = None,
) -> int:
    """Process the job's shards until none is left, and return the task's exit code.

    Args:
        folder: the job's folder.
        place: position of this task in its launch.
        stop: stop request and time limit.
        take: returns the next shard, or None; by default tasks coordinate through lease files.
        link: the connection to the pool, if a pool has started this worker.

    Raises:
        TokenmillError: the job cannot be worked on at all.
    """
    if link is not None:  # the pool checks the version and finishes the job for all its workers
        work_array(folder, place, stop, take, link)
        return EXIT_STOPPED if stop.is_due() else EXIT_DONE
    check_version(folder)
    use_node_caches()  # compiled GPU kernels stay on this node
    with uploading_logs(folder.run_url):
        if place.world_size > 1:
            return _work_with_peers(folder, place, stop)
        if folder.job.layout == "gang":  # a gang of one rank
            outcome = work_gang(folder, place, stop)
            return _EXIT_CODES[outcome]
        work_array(folder, place, stop, take)
        return finish_array(folder, place.launch, stop)


def _work_with_peers(folder: JobFolder, place: TaskPosition, stop: Stop) -> int:
    """Work as one of several ranks, and return the exit code.

    An unfinished attempt may leave an NCCL process group behind, whose shutdown would wait for the other
    ranks. ``leave_nccl`` gets rid of the group, by ending this process if necessary.
    """
    try:
        outcome = work_gang(folder, place, stop)
    except BaseException:
        if holds_nccl():
            with contextlib.suppress(OSError):
                print(folder.redactor.text(traceback.format_exc()), file=sys.stderr)
            leave_nccl(EXIT_FAILED, is_orderly=False)
        raise
    if outcome != "done" and holds_nccl():
        if outcome == "error":
            report_exit(folder.job.name, folder.url)
        leave_nccl(_EXIT_CODES[outcome], is_orderly=outcome != "error")
    return _EXIT_CODES[outcome]


def finish_array(folder: JobFolder, launch: str, stop: Stop) -> int:
    """Publish the manifest if every shard is done, and return the exit code of a task or a pool."""
    if finish_if_complete(folder, launch):
        _run_merges(folder, launch)
        return EXIT_DONE
    if folder.quarantined():  # shards that have used up their retries
        if not list_unfinished(folder):  # the pending tasks would only delay the report of the failure
            _end_surplus(folder, launch)
        return EXIT_FAILED
    # Shards are left. Unless this task was stopped or ran out of time, it has done its share.
    return EXIT_STOPPED if stop.is_due() else EXIT_DONE


def finish_if_complete(folder: JobFolder, launch: str) -> bool:
    """Return whether every shard is done. If so, publish the manifest and let dependent jobs start."""
    is_complete = folder.finish(launch)
    # Another task may still be merging the manifest. That task then arrives here too.
    if is_complete and has_manifest(folder.url):
        _end_surplus(folder, launch)
    return is_complete


def _end_surplus(folder: JobFolder, launch: str) -> None:
    """Have the SLURM back end release the dependents of this array, and cancel its pending tasks."""
    has_own_slurm_job = launch in variable("SLURM_JOB_NAME")
    if not has_own_slurm_job or shutil.which("squeue") is None:  # a container may lack SLURM's programs
        return
    with contextlib.suppress(OSError):  # only the task that deletes the mark continues
        mark = storage.local_path(folder.at("submissions", launch, SURPLUS_MARK))
        mark.unlink()
        if not _cancel_pending(folder, launch):
            mark.touch()  # the next task that ends tries again


def _cancel_pending(folder: JobFolder, launch: str) -> bool:
    """Release the dependents of a SLURM launch and cancel its pending tasks. Return whether that worked."""
    command = python_command("-m", "tokenmill.backends.slurm.cluster.surplus", folder.url, launch)
    return subprocess.run(command, check=False).returncode == 0


def _run_merges(folder: JobFolder, launch: str) -> None:
    """In one task of a queued launch, run the merges that follow its complete job (see ``merging``)."""
    if not (runs_merges(folder.job.kind) and is_queued(folder, launch) and has_manifest(folder.url)):
        return
    if folder.intent(launch).get("allocation") or not is_run(folder.run_url):  # its own driver starts them
        return
    if not storage.publish_once(folder.at("submissions", launch, "merged.json"), b"{}", durable=False):
        return
    for merge in list_due_merges(folder):
        slurm_launches = [
            queued.token
            for queued in launches_of(merge)
            if submission_of(merge, queued.token) and not queued.allocation
        ]
        own_launch = Launch(token=new_token(), folder=merge, num_tasks=1)
        record_intent(own_launch, "local")
        merge.redactor = folder.redactor
        # The stop request that ends the tasks of a complete job is not meant for the merge.
        work_array(merge, TaskPosition(launch=own_launch.token), Stop(), None)
        if merge.finish(own_launch.token) and shutil.which("squeue"):
            for token in slurm_launches:
                _cancel_pending(merge, token)


def check_version(folder: JobFolder) -> None:
    """Raise ``VersionError`` if another version or build of tokenmill launched the job."""
    if loader.active_snapshot():  # the launch itself chose this snapshot, so the code is the right one
        return
    driver_version = folder.record["tokenmill"]
    if driver_version != tokenmill.__version__:
        raise VersionError(
            "this worker runs a different tokenmill version than the command that launched it",
            where=f"{folder.url}, {sys.executable}",
            expected=f"tokenmill {driver_version}",
            got=f"tokenmill {tokenmill.__version__}",
            fix="install the same version for submission and workers, or run again to launch with this one",
        )
    check_code(folder.record, folder.url)


def report_error(error: TokenmillError | OSError) -> int:
    """Print the error that ends a task, and return the task's exit code."""
    print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
    return EXIT_FAILED


if __name__ == "__main__":
    sys.exit(main())
