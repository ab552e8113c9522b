"""An idle child process, the *witness*, that shows which SLURM signals reached a worker's children.

``stopping`` needs to know this, so that it does not send a user's code the same signal twice. The answer
depends on the cluster. With ``proctrack/linuxproc``, SLURM signals every process of a step. With
``proctrack/cgroup``, it signals only the tasks, which are tokenmill's workers, unless cgroup.conf(5) has
``SignalChildrenProcesses=yes``. The witness blocks the signals, so that Linux lists them as pending.
"""

import contextlib
import os
import signal

from tokenmill.base import system
from tokenmill.base.environment import variable

_WATCHED = (signal.SIGUSR1, signal.SIGTERM)
_started: list["SignalWitness"] = []


class SignalWitness:
    """A ``cat`` process that runs in its own session, like a user's command.

    It reads from a pipe to the worker, and so exits when the worker does.
    """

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
        """Return whether the witness has received a signal since it was started."""
        return system.is_signal_pending(self.pid, number)

    @property
    def is_alive(self) -> bool:
        """Whether the witness is still running. It is killed with the processes of a failed attempt."""
        return bool(system.start_time(self.pid))

    def close(self) -> None:
        """Close the witness's input, and wait for it to exit."""
        os.close(self._writer)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def find_witness() -> SignalWitness | None:
    """Return this worker's witness, starting it if necessary. Returns None outside of SLURM."""
    if system.IS_MACOS or not variable("SLURM_JOB_ID"):
        return None
    if _started and not _started[0].is_alive:
        _started.pop().close()
    if not _started:
        _started.append(SignalWitness())
    return _started[0]
