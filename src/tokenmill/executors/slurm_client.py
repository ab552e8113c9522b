"""SLURM's client programs, and what to believe of their answers.

A controller that is down lets a client wait for about 20 s and fail. One that hangs does the same and may do
the work all the same, later. So a failed ``sbatch`` decides nothing: the queue is asked for the job's name
until it answers, and only then is a submission believed to be lost.
"""

import functools
import logging
import re
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from tokenmill.errors import QueueFullError, SubmissionError
from tokenmill.executors.worker import environment, variables

PROGRAMS = ("sbatch", "squeue", "scancel", "scontrol")
OWN_JOBS = ("squeue", "--me", "--all", "--noheader")
"""Without --all, jobs in hidden partitions and on other clusters of a federation are left out."""
COMMAND_SECONDS = 60.0
"""Clients block about 20 s while the controller is down, then say so."""
ANSWER_SECONDS = 1800.0
"""How long a controller that does not answer is waited for in the middle of a submission."""
_PAUSE_SECONDS = 2.0
_MOST_SUBMISSIONS = 5
_NO_ANSWER = re.compile(
    r"timed out|Unable to contact|Connection refused|Zero Bytes|Transport endpoint|Communication connection"
    r"|did not answer|temporarily|Slurm backup controller|Resource temporarily unavailable",
    re.IGNORECASE,
)
"""Errors after which the job may exist."""
_QUEUE_FULL = re.compile(r"(QOS|Assoc)?(Max|Grp)SubmitJob\w+")
_OPTIONS = ("SBATCH_", "SQUEUE_", "SCANCEL_", "SACCT_", "SINFO_", "SCONTROL_", "SLURM_")
"""Beginnings of variables that act as options of the clients; those of sbatch even win over a script's."""
_CONNECTION = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT", "SLURM_CLUSTERS")
_DEFAULTS = ("account", "partition", "qos", "reservation", "constraint", "wckey")
"""Flags for which clusters ask their users to set SBATCH_…; these count where the site says nothing."""
_log = logging.getLogger("tokenmill.slurm")


def submit(name: str, path: str, job: str) -> str:
    """Submit a script exactly once, whatever the controller does meanwhile; returns the job id.

    Args:
        name: the job's unique name at the scheduler.
        path: the script.
        job: what it is for, for messages.

    Raises:
        QueueFullError: a limit on queued jobs is reached.
        SubmissionError: SLURM refused, or does not answer.
    """
    last: SubmissionError | None = None
    for _ in range(_MOST_SUBMISSIONS):
        try:
            return _id_in(_sbatch(path))
        except SubmissionError as error:
            last = error
        if limit := _QUEUE_FULL.search(last.got):
            raise QueueFullError(
                "SLURM takes no more jobs for now", where=f"job {job}", got=limit[0]
            ) from last
        if found := _look_up(name):
            return found
        if not _NO_ANSWER.search(str(last)):
            break
        _log.warning("job %s: sbatch had no answer and the queue does not know %s: again", job, name)
    raise SubmissionError(
        "SLURM refused a submission",
        where=f"job {job}, {path}",
        got=f"{last.what}: {last.got}".rstrip(": ") if last else "",
        fix="mend the site's values or the job's resources, then run again",
    ) from last


def _sbatch(path: str) -> str:
    """Answer of sbatch to a script that names the variables which its tasks may see.

    With ``--export=NAMES`` SLURM starts a login shell before every task and adds what that sets: a quarter of
    a second, and variables that nobody named. So sbatch is shown those variables alone, and exports all.
    """
    script = Path(path).read_text(encoding="utf-8") if Path(path).exists() else ""
    named = re.search(r"^#SBATCH --export=(.+)$", script, re.MULTILINE)
    names = named[1].split(",") if named else []
    if not names or {"ALL", "NONE", "NIL"} & set(names) or "=" in "".join(names):
        return run_client(["sbatch", path], _for_sbatch(variables(), script))  # the site's own --export
    return run_client(["sbatch", "--export=ALL", path], _for_sbatch(environment(names), script, names))


def _for_sbatch(given: Mapping[str, str], script: str, named: Collection[str] = ()) -> dict[str, str]:
    """The variables without those that would change a script; says which count and which do not."""
    kept = _without_options(given)
    unset = {f"SBATCH_{flag.upper()}" for flag in _DEFAULTS if f"#SBATCH --{flag}=" not in script}
    for name in sorted(given.keys() - kept.keys() | given.keys() & {"SLURM_CLUSTERS"}):
        if name in kept or name in unset or (name in named and name.startswith("SLURM_")):
            kept[name] = given[name]
            warn_once(
                f"{name}={given[name]} of your shell applies to jobs for which the site says nothing else"
            )
        elif name.startswith("SBATCH_") or "SLURM_JOB_ID" not in given:
            warn_once(f"{name} of your shell is ignored; options of jobs belong in the site's file")
    return kept


def _without_options(given: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value for name, value in given.items() if name in _CONNECTION or not name.startswith(_OPTIONS)
    }


@functools.cache
def warn_once(text: str) -> None:
    """Log a warning, unless this process has done so before."""
    _log.warning("%s", text)


def _id_in(answer: str) -> str:
    from submitit.core.utils import FailedSubmissionError
    from submitit.slurm.slurm import SlurmExecutor as SubmititExecutor

    try:
        return str(SubmititExecutor._get_job_id_from_submission_command(answer))
    except FailedSubmissionError as error:
        raise SubmissionError("sbatch did not answer as expected", got=answer.strip() or "nothing") from error


def _look_up(name: str) -> str:
    """Id of the job of a name, or nothing; asks until the controller answers, and then once more.

    A controller that hung works off what was sent to it meanwhile, the submission too: hence the second look.
    """
    for pause in (0.0, _PAUSE_SECONDS):
        time.sleep(pause)
        if ids := _ask_patiently(name).split():
            return ids[0]
    return ""


def _ask_patiently(name: str) -> str:
    command = [*OWN_JOBS, "--states=all", f"--name={name}", "--format=%F"]
    deadline = time.monotonic() + ANSWER_SECONDS
    while True:
        try:
            return run_client(command)
        except SubmissionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(_PAUSE_SECONDS)


def run_client(command: Sequence[str], shown: Mapping[str, str] | None = None) -> str:
    """Output of a SLURM client program.

    Args:
        command: the program and its arguments.
        shown: all that it sees of the environment; None: that of this process, less SLURM's options.

    Raises:
        SubmissionError: it failed or did not answer.
    """
    try:
        done = subprocess.run(
            list(command),
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS,
            check=False,
            env=_without_options(variables()) if shown is None else dict(shown),
        )
    except FileNotFoundError as error:
        raise SubmissionError(
            f"{command[0]} is not on PATH", fix="log in to the cluster, or use --executor processes"
        ) from error
    except subprocess.TimeoutExpired as error:
        raise SubmissionError(f"{command[0]} did not answer in {COMMAND_SECONDS:.0f} s") from error
    if done.returncode:
        raise SubmissionError(
            f"{command[0]} failed",
            got=" ".join(done.stderr.split()) or f"exit code {done.returncode}",
            fix="see with sinfo whether the cluster answers; for a local one, source its env.sh first",
        )
    return done.stdout


def cancel_jobs(names: Collection[str]) -> None:
    """Cancel the jobs of some names, as far as the queue knows them.

    scancel takes one name: of several with commas between it finds none, and says nothing.

    Raises:
        SubmissionError: the controller does not answer.
    """
    known = run_client([*OWN_JOBS, "--format=%j"]).split()
    for name in sorted(set(names) & set(known)):
        run_client(["scancel", "--me", f"--name={name}"])


def check_programs(programs: Sequence[str] = PROGRAMS) -> None:
    """Refuse to start without SLURM's client programs.

    Raises:
        SubmissionError: one is missing.
    """
    for program in programs:
        if shutil.which(program) is None:
            raise SubmissionError(
                f"{program} is not on PATH",
                expected=", ".join(programs),
                fix="log in to the cluster, source the local cluster's env.sh, or use --executor processes",
            )
