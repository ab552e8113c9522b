"""A small step that requeues a job with spare nodes when its batch host, and so its supervisor, has failed.

Such a job is submitted with ``--no-kill``. SLURM 22.05 then only takes a failed batch host out of the job,
which stays RUNNING without its script and would hold its other nodes idle until the time limit.
"""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence

from tokenmill.executors.backends.slurm.supervisor.allocation import OVERLAP

__all__ = ["watching_batch_host"]

_WATCH = """
trap '' USR1  # the notice of the time limit goes to every step
while sleep "$1"; do
    list=$(squeue --all --noheader --states=RUNNING --jobs="$SLURM_JOB_ID" --format=%N) || continue
    nodes=$(scontrol show hostnames "$list") && [ -n "$list" ] || continue
    echo "$nodes" | grep -qxF "$0" && continue
    case $(scontrol requeue "$SLURM_JOB_ID" 2>&1) in *disabled*) scancel "$SLURM_JOB_ID" ;; esac
done
"""
"""Shell code that takes the batch host and the seconds between polls; it needs no shared file system."""
_POLLS_PER_CHECK = 3
_END_SECONDS = 2.0


@contextlib.contextmanager
def watching_batch_host(batch_host: str, nodes: Sequence[str], poll_seconds: float) -> Iterator[None]:
    """Watch the batch host from some of the other ``nodes`` while the block runs."""
    others = [node for node in nodes if node != batch_host]
    if not others:
        yield
        return
    watchers = sorted({others[0], others[-1]})  # far apart, since a whole rack may fail with the batch host
    size = [f"--nodes={len(watchers)}", f"--ntasks={len(watchers)}", "--ntasks-per-node=1"]
    flags = [*OVERLAP, "--no-kill", "--kill-on-bad-exit=0", "--mpi=none", "--job-name=host-watch"]
    shell = ["/bin/sh", "-c", _WATCH, batch_host, f"{_POLLS_PER_CHECK * poll_seconds:g}"]
    command = ["srun", *size, f"--nodelist={','.join(watchers)}", *flags, *shell]
    nowhere = subprocess.DEVNULL  # its lines in the job's log would be taken for those of the ranks' srun
    with subprocess.Popen(command, stdin=nowhere, stdout=nowhere, stderr=nowhere) as process:
        try:
            yield
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_END_SECONDS)
            process.kill()
