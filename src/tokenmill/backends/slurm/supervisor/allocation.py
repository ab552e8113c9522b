"""The SLURM job that a supervisor runs in: its nodes, a quick check of them, and the output of its steps."""

import contextlib
import functools
import logging
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tokenmill.backends.slurm.commands.client import read_config, run_client
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError
from tokenmill.executors.gangs.fabric import find_fabric
from tokenmill.executors.sites.hostlist import expand_hostlist

__all__ = [
    "NO_FOLDER",
    "OVERLAP",
    "Allocation",
    "check_nodes",
    "find_first_exits",
    "is_terminating",
    "read_log",
    "size_of_log",
]

MAX_VNI_STEPS = 3
"""Steps with a virtual network that a node with Slingshot can run at once; see ``no_fabric_flags``."""
NO_FOLDER = "it cannot use the run folder"
"""Beginning of the reason for a node that has answered its check with an error."""
CHECK_SECONDS = 20.0
"""Time in which a node must answer the check; a healthy one needs a fraction of a second."""
OVERLAP = ("--overlap", "--mem=0")
"""Flags of a step that shares the job's resources with earlier steps, which a dead node keeps from ending.
Memory is shared only by a step that asks for 0, which means all of the job's; see srun(1)."""
_RETRY_SECONDS = 2.0
_MAX_LOG_BYTES = 1 << 20
_CHECK = (
    'file="$0/.check.$SLURMD_NODENAME"; '
    'if why=$({ echo ok >"$file" && cat "$file" >/dev/null && rm "$file"; } 2>&1); then why=ok; fi; '
    'echo "node-check $SLURMD_NODENAME" $why'
)
"""Shell code, so that the check needs neither Python nor anything else from the shared file system."""
_LAUNCH_FAILED = re.compile(r"launch for \S+ failed on node (\S+?):? (.*)")
_EXIT = re.compile(r"srun: error: (\S+): (tasks? [\d,-]+: .+)")
_TERMINATING = re.compile(r"Terminating (?:StepId|job step)")
_log = logging.getLogger("tokenmill.worker")


class Allocation:
    """A running job.

    Args:
        job_id: its id.
        is_ending: returns True once the job is known to end, so that waiting for the controller is useless.
    """

    def __init__(self, job_id: str, is_ending: Callable[[], bool]) -> None:
        self.job_id = job_id
        self._is_ending = is_ending

    def nodes(self) -> list[str]:
        """Return the nodes that the job has now, without those that have failed; none if it is ending.

        This waits for a controller that is down, since no step can start without it either.
        """
        command = ["squeue", "--all", "--noheader", f"--jobs={self.job_id}", "--format=%T|%N"]
        while not self._is_ending():
            try:
                rows = [line.strip().partition("|") for line in run_client(command).splitlines()]
            except SubmissionError as error:
                if "Invalid job id" in error.got:
                    break
                _log.warning("waiting for SLURM: %s: %s", error.what, error.got)
                time.sleep(_RETRY_SECONDS)
                continue
            if any(state in ("SIGNALING", "SUSPENDED", "RESIZING", "CONFIGURING") for state, _, _ in rows):
                time.sleep(_RETRY_SECONDS)
                continue
            running = [nodes for state, _, nodes in rows if state == "RUNNING"]
            nodes = list(dict.fromkeys(node for hostlist in running for node in expand_hostlist(hostlist)))
            # A batch host that was cut off may return to find its job, with the same id, running elsewhere.
            return nodes if variable("SLURMD_NODENAME") in nodes else []
        return []

    def signal_steps(self, name: str) -> bool:
        """Send a signal to the ranks, as SLURM does before the time limit; return whether that worked."""
        try:
            run_client(["scancel", f"--signal={name}", self.job_id])
        except SubmissionError:
            return False
        return True


@dataclass(frozen=True, kw_only=True)
class NodeFault:
    """A failed check of a node."""

    reason: str
    has_answered: bool = False
    """Whether the node is alive, and only lacks the run folder."""


def no_fabric_flags() -> list[str]:
    """Return the flags of a step that needs only TCP, or no network at all.

    Slingshot has resources for three steps on a node, and a further one fails with "Error configuring
    interconnect". Steps without a virtual network (VNI) do not count: https://docs.nersc.gov/jobs/examples/
    """
    return ["--network=no_vni"] if find_fabric() == "Slingshot" and _knows_no_vni() else []


def takes_vni(num_nodes: int, flags: Sequence[str]) -> bool:
    """Return whether a step with these flags of srun counts against ``MAX_VNI_STEPS`` on its nodes."""
    if find_fabric() != "Slingshot":
        return False
    given = re.findall(r"--network[= ](\S+)", " ".join(flags))
    options = (given[-1] if given else variable("SLURM_NETWORK")).split(",")
    if "no_vni" in options:
        return False
    return num_nodes > 1 or "single_node_vni" in options or _has_single_node_vni()


@functools.cache
def _has_single_node_vni() -> bool:
    """Return whether the cluster gives a VNI even to a step on one node, which SLURM by default does not."""
    try:
        options = read_config().get("SwitchParameters", "").lower().split(",")
    except SubmissionError:
        return True  # a step had better wait than fail
    return "single_node_vni" in options or "single_node_vni=all" in options


@functools.cache
def _knows_no_vni() -> bool:
    """Return whether SLURM is 23.02.1 or later; before that, the unknown option would fail the step."""
    try:
        version = re.search(r"(\d+)\.(\d+)\.(\d+)", run_client(["srun", "--version"]))
    except SubmissionError:
        return False
    return version is not None and tuple(map(int, version.groups())) >= (23, 2, 1)


def check_nodes(nodes: Sequence[str], folder: str) -> dict[str, str] | None:
    """Let every node write, read and remove a file in a folder; return the faulty nodes with the reason.

    Returns None if no node has answered, so that the fault is more likely srun's or the controller's.
    """
    faults = find_node_faults(nodes, folder)
    return None if faults is None else {node: fault.reason for node, fault in faults.items()}


def find_node_faults(nodes: Sequence[str], folder: str) -> dict[str, NodeFault] | None:
    """As ``check_nodes``, with typed faults."""
    size = [f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}", "--ntasks-per-node=1"]
    flags = [*OVERLAP, *no_fabric_flags(), "--kill-on-bad-exit=0", "--mpi=none", "--job-name=node-check"]
    command = ["srun", *size, f"--nodelist={','.join(nodes)}", *flags, "/bin/sh", "-c", _CHECK, folder]
    output = _output_within(command, CHECK_SECONDS)
    answers = dict(re.findall(r"^node-check (\S+) (.*)$", output, re.MULTILINE))
    # srun gives up the whole step when one node refuses it, so the silence of the others means nothing.
    if refused := {node: why for node, why in _LAUNCH_FAILED.findall(output) if node in nodes}:
        return {node: NodeFault(reason=f"it starts no step ({why.strip()})") for node, why in refused.items()}
    if not answers:
        _log.warning("the nodes could not be checked: %s", " ".join(output.split()) or "srun did not answer")
        return None
    silent = NodeFault(reason=f"it did not answer a check of the run folder within {CHECK_SECONDS:g} s")
    return {
        node: NodeFault(reason=f"{NO_FOLDER} ({answers[node]})", has_answered=True)
        if node in answers
        else silent
        for node in nodes
        if answers.get(node) != "ok"
    }


def _output_within(command: Sequence[str], seconds: float) -> str:
    """Return what a command prints until it ends or its time is over."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=subprocess.STDOUT
    ) as process:
        # SIGTERM lets srun end its step; SIGKILL is for an srun that waits for a dead node.
        for limit, escalate in ((seconds, process.terminate), (_RETRY_SECONDS, process.kill)):
            try:
                return process.communicate(timeout=limit)[0].decode(errors="replace")
            except subprocess.TimeoutExpired:
                escalate()
        return process.communicate()[0].decode(errors="replace")


def size_of_log(path: Path) -> int:
    """Return the size of the job's log; 0 if it cannot be read."""
    with contextlib.suppress(OSError):
        return path.stat().st_size
    return 0


def read_log(path: Path, start: int) -> str:
    """Return the end of the job's log, from an offset at the earliest; nothing if it cannot be read."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        file.seek(max(start, size_of_log(path) - _MAX_LOG_BYTES))
        return file.read().decode(errors="replace")
    return ""


def is_terminating(log: str) -> bool:
    """Return whether srun has begun to end its step, because a rank has failed."""
    return _TERMINATING.search(log) is not None


def find_first_exits(log: str) -> tuple[tuple[str, ...], str]:
    r"""Return the nodes whose ranks ended before srun ended the others, and srun's words for the first end.

    >>> find_first_exits(
    ...     "srun: error: n2: task 1: Segmentation fault\n"
    ...     "srun: launch/slurm: _step_signal: Terminating StepId=7.0\n"
    ...     "srun: error: n1: task 0: Killed\n"
    ... )
    (('n2',), 'task 1: Segmentation fault')
    """
    exits = _EXIT.findall(_TERMINATING.split(log, maxsplit=1)[0])
    nodes = dict.fromkeys(node for hostlist, _ in exits for node in expand_hostlist(hostlist))
    return tuple(nodes), exits[0][1].strip() if exits else ""
