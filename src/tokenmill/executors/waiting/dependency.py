"""Parse the ``--dependency`` option, and record in the run folder whether it is fulfilled.

    afterok:41:42,afterany:runs/data    sbatch's syntax, in which a run's folder may replace a job id

The dependency belongs to the run as a whole: none of its jobs is submitted until the dependency is fulfilled.
The SLURM back end polls for that. SLURM forgets a finished job after minutes, so the record keeps the outcome
for later submissions.
"""

import re
import shlex
import urllib.parse
from dataclasses import asdict, dataclass, replace
from typing import Literal

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.waiting.followers import read_followers
from tokenmill.run_folder.files.paths import is_run

RUN_KINDS = ("afterok", "afternotok", "afterany")
"""The types of dependency that a run can fulfil."""
_KINDS = (*RUN_KINDS, "after", "afterburstbuffer")
_REFUSED_KINDS = {
    "singleton": "remove it; two commands never work on the same run folder at the same time anyway",
    "aftercorr": "write afterok; the tasks of a run do not correspond to those of another array",
}
JOB_ID = re.compile(r"\d+(_\d+|_\*)?(\+\d+)?")
"""A job, or a task of an array. After the type ``after``, ``+N`` is a delay in minutes."""
_MAX_JOB_ID = 2**32 - 1


@dataclass(frozen=True, kw_only=True)
class RunDependency:
    """The jobs and runs that a run waits for, and the outcome so far."""

    jobs: str = ""
    """The part that names SLURM jobs, as sbatch takes it."""
    runs: tuple[tuple[str, str], ...] = ()
    """The type and the absolute folder of each awaited run."""
    token: str = ""
    """Token of the small SLURM job that waits for ``jobs``. Empty until that job is submitted."""
    jobs_outcome: Literal["open", "fulfilled", "failed"] = "open"
    is_fulfilled: bool = False
    """Whether the whole dependency has been fulfilled. Nothing is checked again afterwards."""
    replaces_earlier: bool = False
    """Whether jobs that wait for the run's earlier dependency may still be queued."""

    def __str__(self) -> str:
        return ",".join(filter(None, [self.jobs, *(f"{kind}:{run}" for kind, run in self.runs)]))


def split_conditions(text: str) -> list[tuple[str, str]]:
    """Return the type and the job or run of each condition; raises ``ConfigError`` for wrong syntax.

    >>> split_conditions("afterok:41:42_3,afterany:runs/data,7")
    [('afterok', '41'), ('afterok', '42_3'), ('afterany', 'runs/data'), ('afterany', '7')]
    """
    if "," in text and "?" in text:
        raise _refuse(text, "join all conditions with , (all of them) or all with ? (any of them)")
    conditions = []
    clauses = re.split("[,?]", text) if text else []
    for clause in clauses:
        kind, *targets = clause.split(":")
        if JOB_ID.fullmatch(clause):  # sbatch's default type
            conditions.append(("afterany", clause))
        elif kind in _REFUSED_KINDS:
            raise _refuse(text, _REFUSED_KINDS[kind])
        elif kind not in _KINDS:
            raise _refuse(text, f"begin each condition with one of {', '.join(_KINDS)}")
        elif not targets or not all(targets):
            raise _refuse(text, f"{kind} has no job id after it; a shell variable may be empty")
        else:
            conditions += [(kind, target) for target in targets]
    return conditions


def quote_run(run_url: str) -> str:
    """Escape the separators in a run's path, so that it can appear in a dependency."""
    return re.sub("[%:,?]", lambda match: urllib.parse.quote(match[0]), run_url)


def parse_dependency(text: str) -> RunDependency:
    """Read a value of ``--dependency``; raises ``ConfigError`` if no run could wait for it."""
    jobs = []
    runs = []
    for kind, target in split_conditions(text):
        if JOB_ID.fullmatch(target):
            job_number = int(re.split("[_+]", target)[0])  # without an array index or a delay
            if not 0 < job_number <= _MAX_JOB_ID:
                fix = f"{target} is not a SLURM job id; for a submitit job, pass its run folder"
                raise _refuse(text, fix)
            jobs.append(f"{kind}:{target}")
            continue
        run_url = storage.absolute(urllib.parse.unquote(target))
        if not (is_run(run_url) or read_followers(run_url)):
            raise _refuse(text, f"{target} is neither a job id nor the folder of a run that has been started")
        if kind not in RUN_KINDS or "?" in text:
            raise _refuse(
                text, f"to wait for a run, use only {', '.join(RUN_KINDS)}, and join conditions with commas"
            )
        runs.append((kind, run_url))
    # SLURM releases differ in how they read several ids of one type with ?, so pass the text unchanged.
    return RunDependency(jobs=text if "?" in text else ",".join(jobs), runs=tuple(runs))


def _refuse(text: str, fix: str) -> ConfigError:
    return ConfigError(
        "a run cannot wait for this dependency",
        where="--dependency",
        expected="TYPE:JOB_ID or TYPE:RUN, such as afterok:1234 or afterok:runs/data",
        got=text,
        fix=fix,
    )


def _locate_record(run_url: str) -> str:
    return storage.join(run_url, "dependency.json")


def read_open_dependency(run_url: str) -> RunDependency | None:
    """Return a run's dependency, or None if it has none or the dependency is fulfilled."""
    dependency = _read_dependency(run_url)
    return None if dependency is None or dependency.is_fulfilled else dependency


def has_awaited_jobs(run_url: str, jobs: str) -> bool:
    """Return whether an earlier command has made a run wait for these SLURM jobs, which it then tracks."""
    recorded = _read_dependency(run_url)
    if recorded is None or recorded.jobs != jobs:
        return False
    return bool(recorded.token) or recorded.jobs_outcome != "open"


def _read_dependency(run_url: str) -> RunDependency | None:
    url = _locate_record(run_url)
    if not run_url or not storage.is_local(url) or not storage.exists(url):
        return None
    values = storage.read_json(url)
    return RunDependency(**values | {"runs": tuple(map(tuple, values["runs"]))})


def write_dependency(run_url: str, dependency: RunDependency) -> None:
    """Replace the record of a run's dependency."""
    storage.write_atomic(_locate_record(run_url), storage.dump_json(asdict(dependency)))


def set_dependency(run_url: str, text: str) -> None:
    """Record the ``--dependency`` of a command. An empty text drops the earlier dependency.

    A repeated command names the same SLURM jobs again, and their outcome is kept. Runs are checked again.

    Raises:
        ConfigError: the text is wrong, or names the run itself.
    """
    new = parse_dependency(text)
    if any(awaited == storage.absolute(run_url) for _, awaited in new.runs):
        raise _refuse(text, "a run cannot wait for itself; name another run")
    old = _read_dependency(run_url)
    if old is None:
        if text:
            write_dependency(run_url, new)
        return
    has_same_jobs = old.jobs == new.jobs
    if has_same_jobs and old.runs == new.runs:  # the same dependency: keep the record, and check it again
        new = replace(old, is_fulfilled=False)
    elif has_same_jobs and old.jobs_outcome != "open":  # other runs: keep the known outcome of the jobs
        new = replace(old, runs=new.runs, is_fulfilled=False, replaces_earlier=not old.is_fulfilled)
    else:
        new = replace(new, replaces_earlier=not old.is_fulfilled)
    write_dependency(run_url, new)


def describe_dropping(run_url: str) -> str:
    """Return the command that continues a run without its dependency."""
    return f"tokenmill resume {shlex.quote(run_url)} --dependency ''"
