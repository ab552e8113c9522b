"""Requeue a job that can outlive its nodes if its batch host, which runs the supervisor, fails.

Such a job is submitted with ``--no-kill``. SLURM 22.05 then merely removes a failed batch host from the job,
which stays RUNNING without its script and would hold its other nodes idle until the time limit. So the
supervisor starts a small srun step on other nodes, which polls ``squeue`` and requeues the job once the batch
host is gone.
"""

import contextlib
import subprocess
from collections.abc import Sequence

from tokenmill.backends.slurm.supervisor.allocation import OVERLAP, no_fabric_flags

_WATCH = """
trap '' USR1  # the notice of the time limit goes to every step
sleep "$((SLURM_PROCID * 3))"  # else both watchers would requeue at once, and that counts twice
while sleep "$1"; do
    list=$(squeue --all --noheader --states=RUNNING --jobs="$SLURM_JOB_ID" --format=%N) || continue
    nodes=$(scontrol show hostnames "$list") && [ -n "$list" ] || continue
    echo "$nodes" | grep -qxF "$0" && continue
    case $(scontrol requeue "$SLURM_JOB_ID" 2>&1) in *disabled*) scancel "$SLURM_JOB_ID" ;; esac
done
"""
"""The watcher's shell script, which needs no shared file system.

Its arguments are the batch host and the seconds between polls.
"""
_POLLS_PER_CHECK = 3
_END_SECONDS = 2.0


class HostWatch:
    """An srun step on up to two other nodes of the job that watches for the loss of the batch host."""

    def __init__(self, batch_host: str, poll_seconds: float) -> None:
        self._batch_host = batch_host
        self._poll_seconds = poll_seconds
        self._watchers: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None

    def move_to(self, nodes: Sequence[str]) -> None:
        """Run the watchers on the first and the last of ``nodes``, not counting the batch host.

        Two distant nodes are used because a whole rack may fail together with the batch host.
        """
        other_nodes = [node for node in nodes if node != self._batch_host]
        watchers = sorted({*other_nodes[:1], *other_nodes[-1:]})
        is_running = self._process is not None and self._process.poll() is None
        if watchers and (watchers != self._watchers or not is_running):
            self.close()
            self._watchers = watchers
            self._process = _start(watchers, self._batch_host, self._poll_seconds)

    def close(self) -> None:
        """Stop the watchers' srun step."""
        if self._process is not None:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_END_SECONDS)
            self._process.kill()
            self._process.wait()


def _start(watchers: Sequence[str], batch_host: str, poll_seconds: float) -> "subprocess.Popen[bytes]":
    size_flags = [f"--nodes={len(watchers)}", f"--ntasks={len(watchers)}", "--ntasks-per-node=1"]
    flags = [*OVERLAP, "--no-kill", "--kill-on-bad-exit=0", "--mpi=none", "--job-name=host-watch"]
    shell = ["/bin/sh", "-c", _WATCH, batch_host, f"{_POLLS_PER_CHECK * poll_seconds:g}"]
    command = ["srun", *size_flags, f"--nodelist={','.join(watchers)}", *flags, *no_fabric_flags(), *shell]
    nowhere = subprocess.DEVNULL  # in the job's log, this output would be mistaken for the ranks' srun
    return subprocess.Popen(command, stdin=nowhere, stdout=nowhere, stderr=nowhere)
