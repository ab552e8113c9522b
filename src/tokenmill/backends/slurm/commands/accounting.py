"""Query SLURM's accounting database (slurmdbd) for the resources that a run's jobs have used.

The results go into a run's bill and cost estimates. Callers must keep the queries rare, as the PERFORMANCE
section of sacct(1) asks.
"""

import re
import shutil
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.headers import read_token
from tokenmill.executors.sites.billing import AccountedJobs, AccountedTime

_ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "OUT_OF_MEMORY", "DEADLINE", "BOOT_FAIL", "REVOKED"}
"""The states of a job that has ended for good."""
_INTERRUPTED = {"PREEMPTED", "NODE_FAIL", "REQUEUED"}
"""The states of a job that has ended, but that SLURM may requeue."""
_MAX_IDS = 2000
"""Maximum number of job ids in one sacct call, since Linux limits the length of an argument."""
_FORMAT = "JobID,JobName,State,Account,QOS,ElapsedRaw,AllocTRES"


class _SacctLine(NamedTuple):
    job_id: str
    name: str
    state: str
    account: str
    qos: str
    seconds: str
    tres: str


class SlurmAccounting:
    """Client for a cluster's accounting database.

    Queries raise ``SubmissionError`` if accounting is disabled or does not answer.
    """

    def __init__(self, timeout_seconds: float | None = None) -> None:
        self._timeout_seconds = timeout_seconds

    def is_installed(self) -> bool:
        """Return whether ``sacct`` is installed on this machine."""
        return shutil.which("sacct") is not None

    def query_jobs(self, job_ids: Mapping[str, Sequence[str]], cluster: str) -> dict[str, AccountedJobs]:
        """Return the accounted usage of each submission, by token.

        ``job_ids`` maps each submission's token (the unique ID in its job names) to its SLURM job ids.
        """
        # Without --duplicates, only the last start of a requeued job is listed.
        command = ["sacct", "--noheader", "--parsable2", "--allocations", "--duplicates", "--allusers"]
        command += [f"--format={_FORMAT}", *([f"--clusters={cluster}"] if cluster else [])]
        all_ids = sorted({job_id for ids in job_ids.values() for job_id in ids})
        lines_by_token = defaultdict(list)
        for first in range(0, len(all_ids), _MAX_IDS):
            jobs_flag = f"--jobs={','.join(all_ids[first : first + _MAX_IDS])}"
            for text in run_client([*command, jobs_flag], timeout_seconds=self._timeout_seconds).splitlines():
                fields = text.split("|")
                if len(fields) != len(_SacctLine._fields):
                    continue
                line = _SacctLine(*fields)
                token = read_token(line.name)
                if token in job_ids and line.seconds.isdigit():  # ids are reused, and tokens are not
                    lines_by_token[token].append(line)
        return {token: _add_up(token_lines, job_ids[token]) for token, token_lines in lines_by_token.items()}

    def query_final_states(self, job_id: str) -> set[str]:
        """Return the states in which a job or the tasks of an array have ended, if they are known."""
        command = ["sacct", "--noheader", "--parsable2", "--allocations", "--allusers", "--format=State"]
        answer = run_client([*command, f"--jobs={job_id}"], timeout_seconds=self._timeout_seconds)
        states = {line.split()[0] for line in answer.splitlines() if line.strip()}  # "CANCELLED by 1000"
        return states if states <= _ENDED | _INTERRUPTED else set()

    def query_usage_factors(self) -> dict[str, float]:
        """Return the ``UsageFactor`` of every QOS by its name."""
        command = ["sacctmgr", "--noheader", "--parsable2", "show", "qos", "format=name,usagefactor"]
        answer = run_client(command, timeout_seconds=self._timeout_seconds)
        pairs = re.findall(r"^([^|\n]+)\|(\d+\.?\d*)$", answer, re.MULTILINE)
        return {name: float(factor) for name, factor in pairs}


def _add_up(lines: Sequence[_SacctLine], job_ids: Sequence[str]) -> AccountedJobs:
    """Sum one submission's sacct lines by account, QOS, TRES and heterogeneous component."""
    durations_by_key = defaultdict(list)  # the seconds of each start
    for line in lines:
        if line.tres:  # a job that never started has none
            component = int(line.job_id.partition("+")[2] or 0)
            durations_by_key[line.account, line.qos, line.tres, component].append(int(line.seconds))
    times = tuple(
        AccountedTime(
            account=account,
            qos=qos,
            tres=tres,
            component=component,
            seconds=sum(durations),
            num_starts=len(durations),
        )
        for (account, qos, tres, component), durations in durations_by_key.items()
    )
    # The lines of one job are in the order of its starts, so the dict keeps its latest state.
    latest_states = {line.job_id: line.state.partition(" ")[0] for line in lines}
    states = set(latest_states.values())
    listed_ids = {re.split(r"[_+]", line.job_id)[0] for line in lines}
    return AccountedJobs(
        times=times,
        has_ended=listed_ids >= set(job_ids) and states <= _ENDED | _INTERRUPTED,
        may_requeue=bool(states & _INTERRUPTED),
    )
