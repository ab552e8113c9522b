"""An idle child process that shows which of SLURM's signals have reached the children of a worker.

That depends on the cluster. With ``proctrack/linuxproc``, SLURM signals every process of a step. With
``proctrack/cgroup`` it signals only the tasks, which are our workers, unless cgroup.conf(5) has
``SignalChildrenProcesses=yes``. The witness blocks the signals, so that Linux lists them as pending.
"""

import contextlib
import os
import signal

from tokenmill.base import system
from tokenmill.base.environment import variable

__all__: list[str] = []

_WATCHED = (signal.SIGUSR1, signal.SIGTERM)
_started: list["SignalWitness"] = []


class SignalWitness:
    """A ``cat`` in a session of its own, as a user's command is. Its input ends when the worker does."""

    def __init__(self) -> None:
        reader, self._writer = os.pipe()
        streams = [
            (os.POSIX_SPAWN_DUP2, reader, 0),
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
        self.pid = os.posix_spawnp("cat", ["cat"], {}, file_actions=streams, setsid=True, setsigmask=_WATCHED)
        os.close(reader)

    def has_received(self, number: int) -> bool:
        """Return whether a signal has reached it since its start."""
        return system.is_signal_pending(self.pid, number)

    @property
    def is_alive(self) -> bool:
        """False after a failed attempt whose processes were all killed."""
        return bool(system.start_time(self.pid))

    def close(self) -> None:
        """End the process, and wait for that."""
        os.close(self._writer)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def find_witness() -> SignalWitness | None:
    """Return the witness of this worker, which all its attempts share; None outside of SLURM."""
    if system.IS_MACOS or not variable("SLURM_JOB_ID"):
        return None
    if _started and not _started[0].is_alive:
        _started.pop().close()
    if not _started:
        _started.append(SignalWitness())
    return _started[0]
