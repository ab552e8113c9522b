"""Ranks that torchrun has started: rank 0 drives the run, and all of them are the ranks of its gangs.

    torchrun --nproc-per-node 4 --no-python tokenmill run RECIPE --run-dir DIR --executor torchrun

    rank r   hello-R-NONCE.json ──> rank 0   driver
             session.json       <──
    rank r   SESSION/000000.json <── a launch: work as rank r, then wait for the next, or for the end

Ranks meet in the run folder, as they do with every executor: it must be one folder on all nodes. What an
earlier start left there has other nonces. Jobs that are no gangs are done by rank 0 alone.
"""

import os
import signal
import time
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import GangError, WorldError
from tokenmill.executors.attempt import Place
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.roll_call import START_SECONDS
from tokenmill.executors.stop import Stop
from tokenmill.executors.worker import (
    EXIT_DONE,
    EXIT_FAILED,
    TorchrunRank,
    equip,
    torchrun_rank,
    watch_parent,
    work,
)

_POLL_SECONDS = 0.1
_HELLO_SECONDS = 1.0
_SAVE_SECONDS = 600.0
_FOLDER = "torchrun"


def _stop_on_signals() -> Stop:
    """A notice of the end: torchrun hands on TERM, and schedulers send USR1 to every process."""
    stop = Stop()
    signal.signal(signal.SIGTERM, stop.request)
    signal.signal(signal.SIGUSR1, stop.request)
    return stop


def _save_and_end() -> None:
    """End a rank whose torchrun is gone, with time to save: by default USR1 kills torchrun itself."""
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(_SAVE_SECONDS)
    os._exit(EXIT_FAILED)


def _place(launch: str, mine: TorchrunRank) -> Place:
    return Place(
        launch=launch,
        rank=mine.rank,
        world_size=mine.world_size,
        local_rank=mine.local_rank,
        scheduler_id=str(os.getpid()),
    )


class TorchrunExecutor:
    """Gangs on the ranks that torchrun has started. As a context manager this process is rank 0.

    Args:
        run_url: folder of the run.
    """

    name = "torchrun"
    queues = False
    poll_seconds = 0.1
    settle_seconds = 0.0

    def __init__(self, run_url: str) -> None:
        self._run_url, self._number, self._session = run_url, 0, ""
        self._mine: TorchrunRank | None = None

    def __enter__(self) -> "TorchrunExecutor":
        """Wait until all ranks are there.

        Raises:
            GangError: they do not come, or torchrun has not started this process.
        """
        self._mine = torchrun_rank()
        if self._mine.world_size > 1:
            self._session = _open_session(self._run_url, self._mine.world_size)
        return self

    def __exit__(self, *_: object) -> None:
        """Let the other ranks end."""
        if self._session:
            self._order({})

    def num_tasks(self, wanted: int) -> int:
        """One: only gangs have the other ranks."""
        return min(wanted, 1)

    def free_slots(self) -> int:
        """One: a launch returns when it has ended."""
        return 1

    def launch(self, launch: Launch) -> None:
        """Work on the job until it is done, with the other ranks if it is a gang.

        Raises:
            WorldError: torchrun has started another number of ranks than the gang asks for.
            KeyboardInterrupt: the end was announced; progress is saved.
        """
        assert self._mine is not None
        ranks = launch.num_tasks if launch.folder.job.layout == "gang" else 1
        if ranks not in (1, self._mine.world_size):
            raise WorldError(
                "torchrun has started a gang of the wrong size",
                where=f"job {launch.folder.job.name}",
                expected=f"{ranks} ranks, resources.tasks of the job",
                got=f"{self._mine.world_size} ranks",
                fix=f"start torchrun with {ranks} processes over all nodes, or change resources.tasks",
            )
        record_intent(launch, self.name)
        before = signal.getsignal(signal.SIGTERM)
        stop = _stop_on_signals()
        try:
            equip(launch.folder, streams=False)
            if ranks == 1:
                work(launch.folder, Place(launch=launch.token, in_driver=True), stop)
            else:
                self._order({"job": launch.folder.url, "launch": launch.token})
                work(launch.folder, _place(launch.token, self._mine), stop)
        finally:
            signal.signal(signal.SIGTERM, before)
        if stop.requested():
            raise KeyboardInterrupt

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """None: a launch returns when it has ended."""
        return set()

    def tasks_left(self, launch: Launch) -> set[int]:
        """None: a launch returns when it has ended."""
        return set()

    def ends(self, launch: Launch) -> Mapping[str, str]:
        """Nothing: a rank that dies takes the others with it, as torchrun has it."""
        return {}

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Nothing to do: a launch returns when it has ended."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Nothing to do: a launch returns when it has ended."""

    def preview(self, launch: Launch) -> list[str]:
        """One line: no script is needed."""
        ranks = launch.num_tasks if launch.folder.job.layout == "gang" else 1
        return [f"{ranks} of the ranks that torchrun has started"]

    def _order(self, order: Mapping[str, Any]) -> None:
        url = _order_url(self._run_url, self._session, self._number)
        storage.publish_once(url, storage.dump_json(dict(order)))
        self._number += 1


def _order_url(run_url: str, session: str, number: int) -> str:
    return storage.join(run_url, _FOLDER, session, f"{number:06d}.json")


def _open_session(run_url: str, world_size: int) -> str:
    """Wait until every rank has said that it is there; gives the session's name."""
    folder = storage.join(run_url, _FOLDER)
    for name in storage.list_names(folder):
        if name.startswith("hello-"):  # the living say it again
            storage.remove(storage.join(folder, name))
    deadline = time.monotonic() + START_SECONDS
    while True:
        hellos = [name.split("-") for name in storage.list_names(folder) if name.startswith("hello-")]
        nonces = {int(rank): nonce.removesuffix(".json") for _, rank, nonce in hellos}
        missing = sorted(set(range(1, world_size)) - set(nonces))
        if not missing:
            break
        if time.monotonic() > deadline:
            raise GangError(
                "ranks of torchrun are not there",
                where=folder,
                expected=f"{world_size} ranks within {START_SECONDS:g} s",
                got=f"missing: rank {', '.join(map(str, missing))}",
                fix="the run folder must be one folder on all nodes",
            )
        time.sleep(_POLL_SECONDS)
    session = os.urandom(4).hex()
    value = {"session": session, "nonces": sorted(nonces.values())}
    storage.write_atomic(storage.join(folder, "session.json"), storage.dump_json(value))
    return session


def serve_if_rank(run_url: str) -> int | None:
    """Work as this rank until the run is over; gives the exit code, None for rank 0, which drives the run.

    Raises:
        GangError: torchrun has not started this process, or rank 0 does not open a session in time.
    """
    mine = torchrun_rank()
    if mine.rank:
        return serve(run_url, mine)
    watch_parent(os.getppid(), _save_and_end)
    return None


def serve(run_url: str, mine: TorchrunRank) -> int:
    """Work as any rank but 0 until rank 0 says that it is over; gives the exit code.

    Args:
        run_url: folder of the run.
        mine: this rank.

    Raises:
        GangError: rank 0 does not open a session in time.
    """
    stop, number = _stop_on_signals(), 0
    watch_parent(os.getppid(), _save_and_end)
    session = _join_session(run_url, mine, stop)
    while session:
        url = _order_url(run_url, session, number)
        if not storage.exists(url):
            if stop.requested():
                break
            time.sleep(_POLL_SECONDS)
            continue
        order = storage.read_json(url)
        if not order:
            break
        folder = JobFolder(order["job"])
        equip(folder, streams=False)
        work(folder, _place(order["launch"], mine), stop)  # rank 0 sees how it went, and decides
        number += 1
    return EXIT_DONE


def _join_session(run_url: str, mine: TorchrunRank, stop: Stop) -> str:
    """Say hello until rank 0 has heard it; empty if the end was announced."""
    folder, nonce = storage.join(run_url, _FOLDER), os.urandom(8).hex()
    hello, session = (
        storage.join(folder, name) for name in (f"hello-{mine.rank}-{nonce}.json", "session.json")
    )
    deadline, said = time.monotonic() + START_SECONDS, float("-inf")
    while not stop.requested():
        value = storage.read_json(session) if storage.exists(session) else {"nonces": []}
        if nonce in value["nonces"]:
            return str(value["session"])
        if time.monotonic() > deadline:
            raise GangError(
                "rank 0 of torchrun does not begin",
                where=f"rank {mine.rank} of {mine.world_size}, {folder}",
                expected=f"a session within {START_SECONDS:g} s",
                fix="read what rank 0 printed; the run folder must be one folder on all nodes",
            )
        if time.monotonic() > said + _HELLO_SECONDS:
            storage.write_atomic(hello, b"{}", durable=False)
            said = time.monotonic()
        time.sleep(_POLL_SECONDS)
    return ""
