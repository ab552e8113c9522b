"""Start the processes of the other tensor parallel ranks from rank 0, and exchange messages with them.

    rank 0 ──messages──▶ rank 1 … N-1
           ◀── "ready", an error, or the end of the link

``model_ranks`` uses ``RankProcesses`` on rank 0. This file is also the program of the other ranks, which each
get a ``LeaderLink``. It does not import torch.

A *link* is a socket pair that only the two processes hold. Waiting on it uses no CPU and has no timeout.
Each side notices at once when the other has died, even while it is in a collective.
"""

import contextlib
import os
import pickle
import queue
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from typing import Any

from tokenmill.base.child_python import same_path_command
from tokenmill.errors import GangError, TokenmillError

_EXIT_SECONDS = 30.0
"""Time that a rank gets to exit by itself after its last message, before it is killed."""


class LeaderLink:
    """A rank's link to rank 0. If rank 0 dies, the link ends this process."""

    def __init__(self, rank: int, connection: Connection) -> None:
        self.rank = rank
        self._connection = connection
        self._inbox: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._read, name="link", daemon=True).start()

    def _read(self) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                self._inbox.put(self._connection.recv_bytes())
        os._exit(1)  # the main thread may be waiting for the GPU, where no exception can reach it

    def receive(self) -> Any:
        """Wait for the next message from rank 0, and return it."""
        return pickle.loads(self._inbox.get())  # noqa: S301 - from the process that started this one

    def meet(self) -> None:
        """Wait at a barrier for all ranks. Rank 0 takes part by calling ``RankProcesses.meet``."""
        self._connection.send_bytes(b"")
        self.receive()


class RankProcesses:
    """The processes of the ranks 1 to ``num_ranks`` - 1, as rank 0 sees them.

    The first message that is sent must be a function, which each rank calls with its ``LeaderLink``.

    Attributes:
        loss: an error that names the first rank that ended unexpectedly, or None.
    """

    def __init__(self, num_ranks: int) -> None:
        self.loss: GangError | None = None
        self._num_ranks = num_ranks
        self._num_ready = 0
        self._is_closing = False
        self._listeners: list[Callable[[GangError], None]] = []
        self._changed = threading.Condition()
        self._ranks = [self._start(rank) for rank in range(1, num_ranks)]

    def _start(self, rank: int) -> tuple[subprocess.Popen[bytes], Connection, threading.Thread]:
        ours, theirs = Pipe()
        with theirs:
            process = subprocess.Popen(
                same_path_command(__name__, str(rank), str(theirs.fileno())),
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        watcher = threading.Thread(target=self._watch, args=(rank, process, ours), daemon=True)
        watcher.start()
        return process, ours, watcher

    def _watch(self, rank: int, process: subprocess.Popen[bytes], connection: Connection) -> None:
        """Read one rank's messages in a thread, and report the rank as lost if it fails or exits."""
        reason = ""
        with contextlib.suppress(EOFError, OSError):
            # An empty message means that the rank has reached a barrier. Any other message is its error.
            while not (reason := connection.recv_bytes().decode()):
                with self._changed:
                    self._num_ready += 1
                    self._changed.notify_all()
        with self._changed:
            if self._is_closing or self.loss is not None:
                return
            self.loss = GangError(
                "a tensor parallel rank has exited",
                where=f"rank {rank} of {self._num_ranks}, process {process.pid}",
                got=reason or _ending(process.wait()),
                fix="start again; after a SIGKILL, which often means too little host memory, use more memory",
            )
            self._changed.notify_all()
            listeners = self._listeners[::-1]
        for listener in listeners:
            listener(self.loss)

    def on_loss(self, listener: Callable[[GangError], None]) -> None:
        """Register a callback for the loss of a rank.

        Callbacks run in another thread, in reverse order of registration.
        """
        with self._changed:
            self._listeners.append(listener)

    def check(self, wait_seconds: float = 0.0) -> None:
        """Raise ``loss`` if a rank has been lost, or is lost within ``wait_seconds``."""
        with self._changed:
            self._changed.wait_for(lambda: self.loss is not None, wait_seconds)
        if self.loss is not None:
            raise self.loss

    def send(self, message: object) -> None:
        """Send a message to all ranks without waiting for an answer.

        A lost rank is ignored here. ``check`` reports it.
        """
        data = pickle.dumps(message)
        for _, connection, _ in self._ranks:
            with contextlib.suppress(OSError):
                connection.send_bytes(data)

    def meet(self) -> None:
        """Wait, without a timeout, until all ranks have called ``LeaderLink.meet``.

        Raises GangError if a rank is lost.
        """
        with self._changed:
            self._changed.wait_for(lambda: self.loss is not None or self._num_ready == len(self._ranks))
            self._num_ready = 0
        self.check()
        self.send(None)

    def expect_end(self) -> None:
        """Stop treating the exit of a rank as a loss."""
        with self._changed:
            self._is_closing = True

    def close(self, *, at_once: bool) -> None:
        """End the processes: at once, or after giving them time to exit by themselves."""
        self.expect_end()
        for process, connection, watcher in self._ranks:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(0 if at_once else _EXIT_SECONDS)
            process.kill()
            process.wait()
            watcher.join(_EXIT_SECONDS)
            connection.close()


def _ending(code: int) -> str:
    """Describe a process's exit code in words.

    >>> _ending(-9), _ending(3)
    ('killed by SIGKILL', 'exit code 3')
    """
    names = {-number: number.name for number in signal.Signals}
    return f"killed by {names[code]}" if code in names else f"exit code {code}"


def _main(rank: int, descriptor: int) -> None:
    """Run a rank's process: call the first message from rank 0, and send any error back."""
    # A terminal or SLURM signals all processes. Ignore that, since rank 0 still needs its ranks to finish the
    # running requests.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    connection = Connection(descriptor)
    link = LeaderLink(rank, connection)
    try:
        run_rank = link.receive()
        run_rank(link)
    except Exception as error:
        if not isinstance(error, TokenmillError):
            traceback.print_exc()
        with contextlib.suppress(OSError):
            connection.send_bytes(f"{type(error).__name__}: {error}".encode(errors="replace"))
        os._exit(1)
    os._exit(0)  # skip the interpreter's shutdown, which would only wait for torch's threads


if __name__ == "__main__":
    _main(int(sys.argv[1]), int(sys.argv[2]))
