"""Health of a rank's GPUs by NVML, before the rank starts to work; ``gpu_probe`` makes the queries."""

import contextlib
import json
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from tokenmill.child_python import python_command
from tokenmill.errors import NodeError
from tokenmill.executors.job import Task

__all__ = ["check_gpu_health", "count_own_gpus", "read_driver_version"]

_MAX_SECONDS = 30.0
"""Time after which a call hangs. A sound node takes a few seconds if it must first initialise its GPUs."""
_KILL_SECONDS = 1.0


def count_own_gpus(task: Task) -> int:
    """Number of GPUs that the job asks for this rank."""
    resources = task.job.resources
    by_rank = [part.gpus for part in resources.parts for _ in range(part.ranks)]
    return by_rank[task.rank] if by_rank else resources.gpus


def check_gpu_health(task: Task) -> None:
    """Check the GPUs of this rank, and no others. Without NVML, or without GPUs, nothing is checked.

    Raises:
        NodeError: a GPU is lost, has uncorrectable ECC errors or bad memory rows, or its driver hangs.
    """
    count = count_own_gpus(task)
    if not count:
        return
    # a rank computes on the GPU of its local rank; one with several is taken to use its share too
    indices = {task.local_rank, *range(task.local_rank * count, (task.local_rank + 1) * count)}
    if faults := [line["fault"] for line in _probe(indices) if "fault" in line]:
        raise NodeError(
            "a GPU of this node is faulty",
            where=f"node {task.host}, rank {task.rank}",
            names_rank=True,
            expected="a GPU that answers, without uncorrectable memory errors",
            got="; ".join(faults),
            fix="report the node to the cluster's administrators, with the output of `nvidia-smi -q` on it; "
            "the GPU needs a reset or a replacement",
        )


def read_driver_version() -> str:
    """Version of this node's NVIDIA driver; empty if none answers."""
    return next((line["driver"] for line in _probe(()) if "driver" in line), "")


def _probe(indices: Iterable[int]) -> list[dict[str, str]]:
    """The lines of the probe; if it hangs, one more with a fault that names the call."""
    command = python_command("-I", "-S", str(Path(__file__).with_name("gpu_probe.py")), *map(str, indices))
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_MAX_SECONDS)
        if hangs := process.poll() is None:
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # no signal ends a call within the kernel
                process.wait(_KILL_SECONDS)
        output.seek(0)
        lines = [json.loads(line) for line in output if line.startswith(b"{")]
    calls = [line["call"] for line in lines if "call" in line]
    if hangs and calls:  # without a call, Python was slow to start
        lines.append({"fault": f"the driver does not return from {calls[-1]} within {_MAX_SECONDS:g} s"})
    return lines
