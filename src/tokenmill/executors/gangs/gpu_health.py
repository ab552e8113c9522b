"""Check the health of a rank's GPUs with NVML, before the rank starts its work.

``executors.attempt`` calls ``check_gpu_health`` on every rank of a gang. The queries run in a subprocess,
``gpu_probe``, because a call into a broken GPU driver may never return.
"""

import contextlib
import io
import json
import selectors
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from tokenmill.base.child_python import python_command
from tokenmill.errors import NodeError
from tokenmill.executors.gangs.roll_call import START_SECONDS
from tokenmill.run_folder.jobs.job import Resources, Task

_KILL_SECONDS = 1.0
_NUM_AWAITED_CALLS = 10
"""Number of slow driver calls that the other ranks wait for. Only those that initialise a GPU are slow."""


class _Answers(NamedTuple):
    """The probe's results: the driver version, the faults found, and the call that hung, if any."""

    driver: str
    faults: list[str]
    hung_call: str


def roll_call_seconds(task: Task) -> float:
    """Return the time for which ranks wait for one that may still be checking its GPUs."""
    return max(START_SECONDS, _NUM_AWAITED_CALLS * task.job.resources.gpu_check_seconds)


def count_own_gpus(task: Task, rank: int | None = None) -> int:
    """Return the number of GPUs that the job requests for a rank, by default for the task's own rank."""
    resources = task.job.resources
    by_rank = [part.gpus for part in resources.parts for _ in range(part.ranks)]
    return by_rank[task.rank if rank is None else rank] if by_rank else resources.gpus


def check_gpu_health(task: Task) -> None:
    """Check the GPUs of this rank, and no others. Without NVML, or without GPUs, nothing is checked.

    Raises:
        NodeError: a GPU is lost, has uncorrectable ECC errors or bad memory rows, or its driver hangs.
    """
    num_gpus = count_own_gpus(task)
    seconds = task.job.resources.gpu_check_seconds
    if not num_gpus or not seconds:
        return
    # A rank computes on the GPU of its local rank. A rank with several GPUs is assumed to use its consecutive
    # share of the node's GPUs too.
    indices = {task.local_rank, *range(task.local_rank * num_gpus, (task.local_rank + 1) * num_gpus)}
    answers = _probe(indices, seconds)
    if answers.hung_call and not answers.faults:
        # Without persistence mode the first call initialises the GPUs, for all ranks of the node in turn.
        task.log.warning("the GPU driver took over %g s for %s; trying again", seconds, answers.hung_call)
        answers = _probe(indices, seconds)
    problem = "; ".join(answers.faults)
    remedy = "the GPU needs a reset or a replacement"
    if answers.hung_call and not problem:
        problem = (
            f"the GPU driver did not return from {answers.hung_call} within {seconds:g} s, on the second try"
        )
        remedy = f"if it is only slow, --set jobs.{task.job.name}.resources.gpu_check_seconds={4 * seconds:g}"
    if problem:
        raise NodeError(
            "a GPU of this node is faulty",
            where=f"node {task.host}, rank {task.rank}",
            names_rank=True,
            expected="a GPU that responds, without uncorrectable memory errors",
            got=problem,
            fix="report the node to the cluster's administrators, with the output of `nvidia-smi -q` on it; "
            f"{remedy}",
        )


def read_driver_version() -> str:
    """Return the version of this node's NVIDIA driver, or "" if no driver answers."""
    return _probe((), Resources.gpu_check_seconds).driver


def _probe(indices: Iterable[int], call_seconds: float) -> _Answers:
    """Run the probe until it ends, or has been silent for ``call_seconds``."""
    command = python_command("-I", "-S", str(Path(__file__).with_name("gpu_probe.py")), *map(str, indices))
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, bufsize=0)
    assert process.stdout is not None
    output = b""
    with process.stdout as pipe, selectors.DefaultSelector() as selector:
        selector.register(pipe, selectors.EVENT_READ)
        # The probe prints a line before each call, so every call gets the whole time.
        while True:
            has_timed_out = not selector.select(call_seconds)
            data = b"" if has_timed_out else pipe.read(io.DEFAULT_BUFFER_SIZE)
            if not data:
                break
            output += data
        process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):  # a call stuck in the kernel cannot be killed
        process.wait(_KILL_SECONDS)
    lines = [json.loads(line) for line in output.splitlines() if line.startswith(b"{")]
    calls = [line["call"] for line in lines if "call" in line]
    return _Answers(
        driver=next((line["driver"] for line in lines if "driver" in line), ""),
        faults=[line["fault"] for line in lines if "fault" in line],
        hung_call=calls[-1] if calls and has_timed_out else "",  # without a call, Python was slow to start
    )
