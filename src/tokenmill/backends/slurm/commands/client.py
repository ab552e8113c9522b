"""Run SLURM's command-line programs, and submit batch scripts exactly once.

The rest of the SLURM backend queries SLURM through ``run_client`` and submits through ``submit``, which runs
``sbatch`` through submitit. In this module, "the controller" is slurmctld.

If the controller is down, a command waits for about 20 s and fails. If it hangs, the same happens, but it may
still process the request later. So a failed ``sbatch`` does not prove that no job was queued. ``submit`` then
polls the queue for the job's unique name until SLURM answers, and resubmits only if the job is not there. The
FAILED record that SLURM keeps of a refused job does not count as a queued job.
"""

import contextlib
import io
import logging
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

from tokenmill.backends.slurm.commands.clusters import current_cluster, with_cluster, without_heading
from tokenmill.backends.slurm.commands.history import was_taken
from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.environment import variable, variables
from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.sites.expansion import read_originals
from tokenmill.executors.task_process import environment
from tokenmill.executors.waiting.reasons import FULL_QUEUE, find_wait_cause
from tokenmill.run_folder.files.events import warn_once

PROGRAMS = ("sbatch", "squeue", "scancel", "scontrol")
OWN_JOBS = ("squeue", "--me", "--all", "--noheader")
"""The squeue command for the user's jobs. ``--all`` adds hidden partitions and federated clusters."""
COMMAND_SECONDS = 60.0
"""Timeout of one SLURM command. Commands block for about 20 s while slurmctld is down, then fail."""
ANSWER_SECONDS = 1800.0
"""Time for which a submission keeps polling a slurmctld that has stopped answering."""
_PAUSE_SECONDS = 2.0
_TIMEOUT_CODES = (-9, 124, 137)
"""Return codes of timeout(1) after it killed its process group; they differ between implementations."""
_MAX_SUBMISSIONS = 5
NO_ANSWER = lazy_pattern(
    r"timed out|Unable to contact|Connection refused|Zero Bytes|Transport endpoint|Communication connection"
    r"|temporarily|Slurm backup controller|Unexpected message received|Message (send|receive) failure"
    r"|Connection reset|Broken pipe",
    re.IGNORECASE,
)
"""Error messages that mean that SLURM did not answer, so a submitted job may or may not exist."""
_REFUSED = "Batch job submission failed"
"""The prefix that sbatch prints before the controller's reason, and also before connection errors."""
_REFUSED_RECORD = "FAILED|BadConstraints"
"""State and reason with which SLURM lists a job that it refused because no node fits."""
_CLUSTER_FULL = lazy_pattern(r"job queue full|temporarily unable to accept job")
"""Messages with which sbatch sleeps and retries for two minutes while the cluster has too many jobs."""
MAX_JOB_COUNT = "MaxJobCount"
"""The limit on the jobs of all users together, in slurm.conf(5)."""
_OPTION_PREFIXES = ("SBATCH_", "SQUEUE_", "SCANCEL_", "SACCT_", "SINFO_", "SCONTROL_", "SLURM_")
"""Prefixes of environment variables that SLURM's commands read as options.

The ``SBATCH_`` variables even override the flags in a script.
"""
_CONNECTION_VARIABLES = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT", "SLURM_CLUSTERS")
"""Variables that are passed on nevertheless, because commands need them to reach the cluster."""
_SHELL_DEFAULT_FLAGS = ("account", "partition", "qos", "reservation", "constraint", "wckey")
"""Flags that clusters ask their users to set through ``SBATCH_`` variables.

These variables apply unless the site sets the flag.
"""
_log = logging.getLogger("tokenmill.slurm")


def submit(name: str, path: str, job: str, on_silence: Callable[[float], None] = lambda _: None) -> str:
    """Submit a batch script exactly once, even if slurmctld fails, and return the job id.

    Args:
        name: the unique SLURM job name.
        path: the path of the script.
        job: the job's name for messages.
        on_silence: called with the monotonic time of each query that SLURM did not answer.

    Raises:
        QueueFullError: a limit on queued jobs is reached.
        SubmissionError: SLURM refused the job, or does not answer. The tag is ``may_pass`` if a later retry
            may succeed. It is ``no_answer`` if SLURM does not answer, in which case the job may exist.
    """
    last_error: SubmissionError | None = None
    for _ in range(_MAX_SUBMISSIONS):
        try:
            return _parse_job_id(_sbatch(path))
        except SubmissionError as error:
            last_error = error
        if limit := re.search(FULL_QUEUE.pattern, last_error.got):
            raise _queue_full_error(job, limit[0]) from last_error
        is_answered = last_error.tag != "no_answer" and not NO_ANSWER.search(last_error.got)
        # Search the queue even after a clear error: a site's sbatch wrapper may fail after queueing the job.
        seems_refused = is_answered and _REFUSED in last_error.got
        if job_id := _find_job(name, on_silence, seems_refused=seems_refused):
            return job_id
        if _CLUSTER_FULL.search(last_error.got):
            raise _queue_full_error(job, MAX_JOB_COUNT) from last_error
        if is_answered:
            break
        _log.warning("job %s: sbatch did not answer and %s is not in the queue; submitting again", job, name)
    raise SubmissionError(
        "SLURM refused a submission",
        where=f"job {job}, {path}",
        got=f"{last_error.what}: {last_error.got}".rstrip(": ") if last_error else "",
        fix="fix the site's values or the job's resources, then run again",
        tag="may_pass" if last_error and _may_pass(last_error, Path(path)) else "",
    ) from last_error


def _queue_full_error(job: str, limit: str) -> QueueFullError:
    return QueueFullError("SLURM takes no more jobs for now", where=f"job {job}", got=limit, tag="may_pass")


def _may_pass(error: SubmissionError, script: Path) -> bool:
    """Return whether an sbatch error is temporary, that is, caused by the cluster's current state.

    An unknown error counts as temporary if SLURM has accepted such a request before.
    """
    if "dependency" in error.got.lower():  # a job that SLURM has forgotten does not come back
        return False
    cause = find_wait_cause(error.got)
    if (cause and cause.passes) or NO_ANSWER.search(error.got):
        return True
    return was_taken(script)


def _sbatch(path: str) -> str:
    """Run sbatch on a script, passing only the variables that it exports, and return the output.

    With ``--export=NAMES``, SLURM would start a login shell before every task, which takes a quarter of a
    second and adds unrequested variables. So sbatch is run with only the named variables, and with
    ``--export=ALL``.
    """
    script = Path(path).read_text(encoding="utf-8") if Path(path).exists() else ""
    export_flag = re.search(r"^#SBATCH --export=(.+)$", script, re.MULTILINE)
    names = export_flag[1].split(",") if export_flag else []
    originals = read_originals()  # the values before the site extended them, which the script does again
    if not names or {"ALL", "NONE", "NIL"} & set(names) or "=" in "".join(names):
        # The site has its own --export, or there is none: leave the flag alone.
        return _run_sbatch([path], _for_sbatch(variables() | originals, script))
    return _run_sbatch(["--export=ALL", path], _for_sbatch(environment(names) | originals, script, names))


def _run_sbatch(arguments: Sequence[str], env: dict[str, str]) -> str:
    """Run sbatch with a timeout and return its output. Raises SubmissionError if it fails."""
    from submitit.helpers import CommandFunction

    # submitit has no timeout, and a hung sbatch must be dead before the script is submitted again
    timeout = shutil.which("timeout", path=os.defpath) or "timeout"
    check_programs(["sbatch", timeout])
    # On a compute node, sbatch may be only on the PATH that the site has extended, so resolve it now.
    sbatch = shutil.which("sbatch") or "sbatch"
    command = [timeout, "--signal=KILL", f"{COMMAND_SECONDS:g}", sbatch, *arguments]
    try:
        with contextlib.redirect_stderr(io.StringIO()):  # submitit also prints the error that it raises
            return str(CommandFunction(command, verbose=False, env=env)())
    except RuntimeError as error:
        code = getattr(error.__cause__, "returncode", None)
        got = " ".join(str(error).split())
        if code in _TIMEOUT_CODES:
            raise SubmissionError(
                f"sbatch did not answer in {COMMAND_SECONDS:.0f} s", got=got, tag="no_answer"
            ) from error
        raise SubmissionError("sbatch failed", got=got or f"exit code {code}") from error


def _for_sbatch(shell: Mapping[str, str], script: str, named: Collection[str] = ()) -> dict[str, str]:
    """Return the environment for sbatch, without the variables that would override the script.

    A warning is logged for SLURM options in the shell, saying whether they apply or are ignored.
    """
    kept = _without_options(shell)
    # The SBATCH_ variables of the flags that the script does not set itself.
    usable_defaults = {
        f"SBATCH_{flag.upper()}" for flag in _SHELL_DEFAULT_FLAGS if f"#SBATCH --{flag}=" not in script
    }
    removed = shell.keys() - kept.keys()
    option_names = removed | (shell.keys() & {"SLURM_CLUSTERS"})
    for name in sorted(option_names):
        is_exported_by_script = name in named and name.startswith("SLURM_")
        if name in kept or name in usable_defaults or is_exported_by_script:
            kept[name] = shell[name]
            warn_once(
                f"{name}={shell[name]} from your shell applies to jobs unless the site sets that option"
            )
        elif name.startswith("SBATCH_") or "SLURM_JOB_ID" not in shell:  # inside a job, SLURM sets the others
            warn_once(f"{name} from your shell is ignored; set job options in the site's file instead")
    return kept


def _without_options(shell: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without SLURM's option variables, except those that reach the cluster."""
    kept = set(_CONNECTION_VARIABLES)
    if current_cluster():  # SLURM_CLUSTERS would override the cluster that a script names
        kept.remove("SLURM_CLUSTERS")
    return {
        name: value for name, value in shell.items() if name in kept or not name.startswith(_OPTION_PREFIXES)
    }


def _parse_job_id(answer: str) -> str:
    if match := re.search(r"job ([0-9]+)", answer):
        return match[1]
    raise SubmissionError(
        "sbatch did not answer as expected", got=answer.strip() or "nothing", tag="no_answer"
    )


def _find_job(name: str, on_silence: Callable[[float], None], *, seems_refused: bool = False) -> str:
    """Return the id of the SLURM job with this name, or an empty string if there is none.

    The queue is polled until slurmctld answers, and then once more if the job is not listed. The second poll
    covers a slurmctld that hung and is still working through its backlog of submissions. With
    ``seems_refused``, any FAILED job is taken for the record of a refusal and ignored.
    """
    for pause in (0.0, _PAUSE_SECONDS):
        time.sleep(pause)
        for line in _query_with_retries(name, on_silence).splitlines():
            job_id, _, outcome = line.strip().partition("|")
            is_refused = outcome == _REFUSED_RECORD or (seems_refused and outcome.startswith("FAILED"))
            if job_id and not is_refused:
                return job_id
    return ""


def _query_with_retries(name: str, on_silence: Callable[[float], None]) -> str:
    command = [*OWN_JOBS, "--states=all", f"--name={name}", "--format=%F|%T|%r"]
    deadline = time.monotonic() + ANSWER_SECONDS
    while True:
        asked_at = time.monotonic()
        try:
            return run_client(command)
        except SubmissionError:
            on_silence(asked_at)
            if time.monotonic() > deadline:
                raise
            time.sleep(_PAUSE_SECONDS)


def run_client(
    command: Sequence[str], shown: Mapping[str, str] | None = None, *, timeout_seconds: float | None = None
) -> str:
    """Run a SLURM command on the current cluster, and return its output.

    Args:
        command: the program and its arguments.
        shown: the command's whole environment. By default, this process's environment without the
            variables that SLURM reads as options.
        timeout_seconds: the timeout. The default is ``COMMAND_SECONDS``.

    Raises:
        SubmissionError: the command failed or timed out.
    """
    return without_heading(run_program(command, shown, timeout_seconds=timeout_seconds).stdout)


def run_program(
    command: Sequence[str], shown: Mapping[str, str] | None = None, *, timeout_seconds: float | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a SLURM command as ``run_client`` does, and return both of its output streams."""
    seconds = timeout_seconds or COMMAND_SECONDS
    try:
        done = subprocess.run(
            with_cluster(command),
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
            env=_without_options(variables()) if shown is None else dict(shown),
        )
    except FileNotFoundError as error:
        raise SubmissionError(
            f"{command[0]} is not on PATH", fix="log in to the cluster, or use --executor processes"
        ) from error
    except subprocess.TimeoutExpired as error:
        raise SubmissionError(f"{command[0]} did not answer in {seconds:.0f} s", tag="no_answer") from error
    if done.returncode:
        raise SubmissionError(
            f"{command[0]} failed",
            got=" ".join(done.stderr.split()) or f"exit code {done.returncode}",
            fix="check with sinfo whether the cluster answers; for a local cluster, source its env.sh first",
            tag="no_answer" if NO_ANSWER.search(done.stderr) else "",
        )
    return done


def trial_command(flags: Mapping[str, str | bool]) -> list[str]:
    """Return the ``sbatch --test-only`` command that checks these flags without queueing a job."""
    words = [f"--{name}" if value is True else f"--{name}={value}" for name, value in flags.items()]
    return ["sbatch", "--test-only", *words, "--wrap=true"]


def find_refusal(flags: Mapping[str, str | bool]) -> str:
    """Return sbatch's reason for refusing a job with these flags, or "" if it would accept the job."""
    defaults = {name: variable(f"SBATCH_{name.upper()}") for name in _SHELL_DEFAULT_FLAGS}
    try:
        set_flags = {name: value for name, value in {**defaults, **flags}.items() if value}
        run_client(trial_command(set_flags))
    except SubmissionError as error:
        return error.got or error.what
    return ""


def read_config(timeout_seconds: float | None = None) -> dict[str, str]:
    """Return the settings of ``scontrol show config``. Raises SubmissionError if that fails."""
    answer = run_client(["scontrol", "show", "config"], timeout_seconds=timeout_seconds)
    return dict(re.findall(r"^(\w+) *= *(.*?) *$", answer, re.MULTILINE))


def cancel_jobs(names: Collection[str]) -> None:
    """Cancel this user's queued or running jobs with these names.

    scancel takes one name: a comma-separated list silently matches nothing.

    Raises:
        SubmissionError: with the tag ``no_answer`` if the controller does not answer.
    """
    try:
        known = run_client([*OWN_JOBS, "--format=%j"]).split()
        for name in sorted(set(names) & set(known)):
            run_client(["scancel", "--me", f"--name={name}"])
    except SubmissionError as error:
        if NO_ANSWER.search(error.got):
            error.tag = "no_answer"
        raise


def check_programs(programs: Sequence[str] = PROGRAMS) -> None:
    """Raise ``SubmissionError`` if one of the programs is not on PATH."""
    for program in programs:
        if shutil.which(program) is None:
            raise SubmissionError(
                f"{program} is not on PATH",
                expected=", ".join(programs),
                fix="log in to the cluster, source the local cluster's env.sh, or use --executor processes",
            )
