"""The executor for ranks that torchrun has started.

Rank 0 is the run's driver. All ranks work on gang jobs (jobs whose ranks run together, such as training), and
rank 0 runs array jobs alone. The command line is::

    torchrun --nproc-per-node 4 --no-python tokenmill run RECIPE --run-dir DIR --executor torchrun

The ranks communicate through files in the run folder, so all nodes must share that folder::

    rank r  ──  hello-R-NONCE.json   ──>  rank 0    rank r is present
    rank r  <──  session.json        ──   rank 0    the session's name, and the nonces that rank 0 saw
    rank r  <──  SESSION/000000.json ──   rank 0    an order: the job to work on next, or {} to exit

A session is one start of torchrun. The random nonces distinguish its files from those of earlier starts.
"""

import os
import signal
import time
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.backends.stopping import SAVE_SECONDS, saving_on_signals
from tokenmill.base.environment import variable
from tokenmill.errors import GangError, WorldError
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.gangs.roll_call import START_SECONDS
from tokenmill.executors.launch import BlockingExecutor, Launch, record_intent
from tokenmill.executors.machine_gpus import visible_gpus, warn_of_shortage
from tokenmill.executors.refusals import RunCheck, RunRequest
from tokenmill.executors.stop import Stop
from tokenmill.executors.task_process import TorchrunRank, install_secrets, torchrun_rank, watch_parent
from tokenmill.executors.worker import EXIT_DONE, EXIT_FAILED, EXIT_STOPPED, work
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reporting.units import counted

_POLL_SECONDS = 0.1
_HELLO_SECONDS = 1.0
_NOTICE_SECONDS = 3.0
_TORCHRUN_LIMIT_ADVICE = "torchrun itself kills it after its --shutdown-timeout, by default 30 s"
_FOLDER = "torchrun"


def _stop_on_signals() -> Stop:
    """Return a ``Stop`` that is triggered by SIGTERM and SIGUSR1.

    torchrun forwards SIGTERM to the ranks, and schedulers send SIGUSR1 to every process.
    """
    stop = Stop()
    stop.install_handlers()
    return stop


def _save_and_end() -> None:
    """End a rank whose torchrun has died, after giving it time to save a checkpoint.

    By default, a scheduler's SIGUSR1 kills torchrun itself.
    """
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(SAVE_SECONDS)
    os._exit(EXIT_FAILED)


def _await_notice(stop: Stop) -> None:
    """Wait briefly for a stop signal that reached another rank first.

    Otherwise the driver would launch the job again without the rank that stopped.
    """
    for _ in range(round(_NOTICE_SECONDS / _POLL_SECONDS)):
        if stop.requested():
            return
        time.sleep(_POLL_SECONDS)


def _position(launch: str, rank: TorchrunRank) -> TaskPosition:
    return TaskPosition(
        launch=launch,
        rank=rank.rank,
        world_size=rank.world_size,
        local_rank=rank.local_rank,
        scheduler_id=str(os.getpid()),
    )


class TorchrunExecutor(BlockingExecutor):
    """Executor that runs gang jobs on the ranks that torchrun has started.

    Rank 0 uses it as a context manager, which opens and closes the session with the other ranks.
    """

    name = "torchrun"

    def __init__(self, run_url: str) -> None:
        self._run_url = run_url
        self._num_orders = 0
        self._session = ""
        self._rank: TorchrunRank | None = None

    def __enter__(self) -> "TorchrunExecutor":
        """Wait until all ranks have reported to rank 0.

        Raises:
            GangError: timeout, or torchrun has not started this process.
        """
        self._rank = torchrun_rank()
        if self._rank.world_size > 1:
            self._session = _open_session(self._run_url, self._rank.world_size)
        return self

    def __exit__(self, *_: object) -> None:
        """Order the other ranks to exit."""
        if self._session:
            self._order({})

    def check_run(self, request: RunRequest) -> RunCheck:
        """Return a refusal for each gang job whose number of ranks differs from torchrun's."""
        check = RunCheck()
        if request.is_dry_run and not variable("WORLD_SIZE"):
            check.unchecked.append("torchrun has not started this dry run, so its ranks were not counted")
            return check
        for job in request.jobs:
            if job.layout == "gang":
                with check.collecting(job.name):
                    _check_ranks(job, max(1, job.resources.tasks), torchrun_rank().world_size)
        return check

    def launch(self, launch: Launch) -> None:
        """Work on the job until it is done. The other ranks take part if it is a gang job.

        Raises:
            WorldError: the number of ranks that torchrun started differs from the job's number of tasks.
            KeyboardInterrupt: a stop was requested. Progress is saved.
        """
        assert self._rank is not None
        num_ranks = launch.num_tasks if launch.folder.job.layout == "gang" else 1
        _check_ranks(launch.folder.job, num_ranks, self._rank.world_size)
        if launch.asked.mean_gpus:
            local_ranks = min(num_ranks, int(variable("LOCAL_WORLD_SIZE") or 1))
            warn_of_shortage(launch.folder.job, local_ranks, visible_gpus())
        record_intent(launch, self.name)
        old_handler = signal.getsignal(signal.SIGTERM)
        stop = _stop_on_signals()
        try:
            install_secrets(launch.folder, streams=False)
            position = TaskPosition(launch=launch.token, in_driver=True)
            if num_ranks != 1:
                self._order({"job": launch.folder.url, "launch": launch.token})
                position = _position(launch.token, self._rank)
            with saving_on_signals(
                launch.folder, launch.token, stop, (signal.SIGINT,), _TORCHRUN_LIMIT_ADVICE
            ):
                if work(launch.folder, position, stop) == EXIT_STOPPED:
                    _await_notice(stop)
        finally:
            signal.signal(signal.SIGTERM, old_handler)
        if stop.requested():
            raise KeyboardInterrupt

    def preview(self, launch: Launch) -> list[str]:
        """Describe in one line which ranks would run the job."""
        num_ranks = launch.num_tasks if launch.folder.job.layout == "gang" else 1
        return [f"{num_ranks} of the ranks that torchrun has started"]

    def _order(self, order: Mapping[str, Any]) -> None:
        """Write the next instruction for the other ranks: a job to work on, or an empty mapping to exit."""
        url = _order_url(self._run_url, self._session, self._num_orders)
        storage.publish_once(url, storage.dump_json(dict(order)))
        self._num_orders += 1


def _check_ranks(job: Job, num_ranks: int, world_size: int) -> None:
    if num_ranks not in (1, world_size):
        raise WorldError(
            "the number of ranks that torchrun started does not match the job",
            where=f"job {job.name}",
            expected=f"{counted(num_ranks, 'rank')}, resources.tasks of the job",
            got=f"{counted(world_size, 'rank')}",
            fix=f"start torchrun with {num_ranks} processes over all nodes, or change resources.tasks",
        )


def _order_url(run_url: str, session: str, number: int) -> str:
    return storage.join(run_url, _FOLDER, session, f"{number:06d}.json")


def _open_session(run_url: str, world_size: int) -> str:
    """Wait for the hello file of every other rank, and return the name of the new session."""
    folder = storage.join(run_url, _FOLDER)
    old_hellos = [f"{_FOLDER}/{name}" for name in storage.list_names(folder) if name.startswith("hello-")]
    # Live ranks write theirs again.
    Remover(run_url, rf"{_FOLDER}/hello-\d+-\w+\.json").remove_all(old_hellos)
    deadline = time.monotonic() + START_SECONDS
    while True:
        hellos = [name.split("-") for name in storage.list_names(folder) if name.startswith("hello-")]
        nonces = {int(rank): nonce.removesuffix(".json") for _, rank, nonce in hellos}
        missing = sorted(set(range(1, world_size)) - set(nonces))
        if not missing:
            break
        if time.monotonic() > deadline:
            raise GangError(
                "some ranks of torchrun did not report to rank 0",
                where=folder,
                expected=f"{counted(world_size, 'rank')} within {START_SECONDS:g} s",
                got=f"missing: rank {', '.join(map(str, missing))}",
                fix="put the run folder on a file system that all nodes share",
            )
        time.sleep(_POLL_SECONDS)
    session = os.urandom(4).hex()
    value = {"session": session, "nonces": sorted(nonces.values())}
    storage.write_atomic(storage.join(folder, "session.json"), storage.dump_json(value))
    return session


def serve_if_rank(run_url: str) -> int | None:
    """Work on the jobs that rank 0 assigns until the run is over, and return the exit code.

    On rank 0, which goes on to drive the run, this returns None immediately.

    Raises:
        GangError: torchrun has not started this process, or rank 0 does not open a session in time.
    """
    rank = torchrun_rank()
    if rank.rank:
        return serve(run_url, rank)
    watch_parent(os.getppid(), _save_and_end)
    return None


def serve(run_url: str, mine: TorchrunRank) -> int:
    """Work as a rank other than 0 until rank 0 ends the session, and return the exit code.

    Raises:
        GangError: rank 0 does not open a session in time.
    """
    stop = _stop_on_signals()
    order_number = 0
    watch_parent(os.getppid(), _save_and_end)
    session = _join_session(run_url, mine, stop)
    while session:
        url = _order_url(run_url, session, order_number)
        if not storage.exists(url):
            if stop.requested():
                break
            time.sleep(_POLL_SECONDS)
            continue
        order = storage.read_json(url)
        if not order:
            break
        folder = JobFolder(order["job"])
        install_secrets(folder, streams=False)
        with saving_on_signals(folder, order["launch"], stop, (signal.SIGINT,), advice=""):
            work(folder, _position(order["launch"], mine), stop)  # rank 0 handles the outcome
        order_number += 1
    return EXIT_DONE


def _join_session(run_url: str, rank: TorchrunRank, stop: Stop) -> str:
    """Write hello files until rank 0 acknowledges this rank, and return the session's name.

    Returns an empty string if a stop is requested first.
    """
    folder = storage.join(run_url, _FOLDER)
    nonce = os.urandom(8).hex()
    hello_url = storage.join(folder, f"hello-{rank.rank}-{nonce}.json")
    session_url = storage.join(folder, "session.json")
    deadline = time.monotonic() + START_SECONDS
    last_hello = float("-inf")
    while not stop.requested():
        value = storage.read_json(session_url) if storage.exists(session_url) else {"nonces": []}
        if nonce in value["nonces"]:
            return str(value["session"])
        if time.monotonic() > deadline:
            raise GangError(
                "rank 0 of torchrun did not start the run in time",
                where=f"rank {rank.rank} of {rank.world_size}, {folder}",
                expected=f"a session within {START_SECONDS:g} s",
                fix="see the output of rank 0; the run folder must be on a file system that all nodes share",
            )
        # Rank 0 deletes all hello files when it starts, so write this one repeatedly.
        if time.monotonic() > last_hello + _HELLO_SECONDS:
            storage.write_atomic(hello_url, b"{}", durable=False)
            last_hello = time.monotonic()
        time.sleep(_POLL_SECONDS)
    return ""
