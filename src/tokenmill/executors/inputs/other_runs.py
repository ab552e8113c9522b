"""The result of a job of another run as the input of a recipe: ``RUN:job.port``.

A job's folder is ``jobs/NAME-IDENTITY``, and those of earlier configs stay beside it. So a glob over
``jobs/NAME-*`` reads old results with the new ones. ``RUN:job.port`` means only the job's output under the
run's current config.
"""

import difflib
import re
import shlex
from collections.abc import Callable, Iterable, Sequence

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.job import Result
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.quota.marks import refuse_released
from tokenmill.executors.run_state import driver_of, folders_of

__all__ = ["results_of"]

FormatOption = Callable[[str], str]
"""Returns the command-line option that replaces the given path by another one."""
_RESULT = re.compile(r"(.+):([\w-]+)(?:\.([^/.*?]*))?")
_LATEST = re.compile(r"(.+)/latest/([\w-]+)/([^/*?\[]+)/*")
_JOB_FOLDER = re.compile(r"(.+)/jobs/([\w-]{1,64})-[0-9a-f]{10}(?=/|$)")
_MAX_CANDIDATES = 5


def result_named(text: str, *, is_path: bool) -> str:
    """The result that a text names, as ``RUN:job.port``; empty if it names files.

    Args:
        text: as it was given; the folder ``RUN/latest/job/port`` also names the result.
        is_path: whether there is a file or folder of this name.
    """
    if (match := _LATEST.fullmatch(storage.absolute(text))) and _is_run(match[1]):
        return f"{match[1]}:{match[2]}.{match[3]}"
    return text if not is_path and _RESULT.fullmatch(text) else ""


def find_result(text: str, where: str, spell: FormatOption) -> Result:
    """The current result of ``RUN:job.port``.

    Args:
        text: returned by ``result_named``.
        where: the input of the recipe.
        spell: option for another path, for fixes.

    Raises:
        InputError: there is no such run, job or port, or the job is not complete.
    """
    match = _RESULT.fullmatch(text)
    assert match is not None, "result_named checks the form"
    run, job, port = match[1], match[2], match[3] or ""
    base = storage.absolute(run)
    if not _is_run(base):
        near = _run_beside(run)
        raise InputError(
            "no such input: neither a path nor the result of a run",
            where=where,
            expected="a file, a folder, a glob, or RUN:job.port",
            got=f"{text}, but there is no run in {run}",
            fix=spell(f"{near}:{job}.{port or 'PORT'}") if near else "check the path",
        )
    folders = folders_of(base)
    ports = _ports(folders[job]) if job in folders else []
    if ports is None:
        raise _incomplete(text, run, folders[job], where)
    if port in ports:
        folder = folders[job]
        refuse_released(folder.url, port, where)
        return Result(folder=folder.url, identity=str(folder.record["identity"]), port=port)
    known = [f"{job}.{name}" for name in ports] or results_of(folders.values())
    wrong = f"job {job!r} that wrote to a port {port!r}" if job in folders else f"job {job!r}"
    raise InputError(
        f"the run has no {wrong}" if port else "the port is missing",
        where=f"{where}, run {run}",
        expected=", ".join(known) or "a job that is complete",
        got=text,
        fix=spell(f"{run}:{_closest(f'{job}.{port}', known)}") if known else "",
    )


def results_of(folders: Iterable[JobFolder]) -> list[str]:
    """``job.port`` of all outputs of complete jobs, in order of the jobs."""
    return [f"{folder.job.name}.{port}" for folder in folders for port in _ports(folder) or ()]


def refuse_mixed(name: str, path: str, urls: Iterable[str], where: str, spell: FormatOption) -> None:
    """Refuse files of two identities of one job, and the folder of a run as a whole.

    Args:
        name: the input of the recipe.
        path: a path or glob, as it was given.
        urls: its files.
        where: where it was given.
        spell: option for another path, for fixes.

    Raises:
        InputError: results of several configs or jobs are mixed.
    """
    parents = {url.rpartition("/")[0] for url in urls}
    matches = {match[0]: match for match in map(_JOB_FOLDER.match, sorted(parents)) if match}
    asked = storage.absolute(path)
    here = storage.absolute(".") + "/"  # for short paths in fixes
    run = asked.removesuffix("/jobs").removesuffix("/latest")
    if (run != asked or any(match[1] == run for match in matches.values())) and _is_run(run):
        of_run = folders_of(run)
        known = results_of(of_run.values())
        near = _closest(f"{list(of_run)[-1]}.{name}", known) if known else ""
        run = run.removeprefix(here)
        raise InputError(
            "the folder of a run mixes the results and records of all its jobs",
            where=where,
            expected=f"the result of one job: {', '.join(known) or 'none is complete'}",
            got=path,
            fix=spell(f"{run}:{near}") if near else f"tokenmill resume {shlex.quote(run)}",
        )
    jobs: dict[tuple[str, str], list[str]] = {}
    for folder, match in matches.items():
        jobs.setdefault((match[1], match[2]), []).append(folder)
    for (run, job), folders in jobs.items():
        if len(folders) > 1:
            current = f"{run.removeprefix(here)}:{job}.{_port_of(parents, folders, name)}"
            raise InputError(
                f"old and new results of the job {job!r} are mixed",
                where=where,
                expected="files of one config of a job",
                got="\n       ".join([f"{path}, which has files of", *folders]),
                fix=f"{spell(current)} for the current result, or name one folder",
            )


def _port_of(parents: Iterable[str], folders: Sequence[str], name: str) -> str:
    """Port of a job that the given files belong to, else the one with the name nearest to the input's."""
    ports = {port for folder in folders for port in _ports(JobFolder(folder)) or ()}
    read = [port for port in sorted(ports) if any(f"/data/{port}/" in f"{place}/" for place in parents)]
    return read[0] if read else _closest(name, sorted(ports)) if ports else "PORT"


def _is_run(url: str) -> bool:
    return storage.exists(storage.join(url, "run.json"))


def _ports(folder: JobFolder) -> list[str] | None:
    """Output ports of a job; None if it is not complete."""
    manifest = folder.manifest()
    if manifest is None:
        return None
    return sorted({output["name"].partition("/")[0] for output in manifest["outputs"]})


def _closest(word: str, known: Sequence[str]) -> str:
    return difflib.get_close_matches(word, known, n=1, cutoff=0.0)[0]


def _run_beside(run: str) -> str:
    """The run in the same folder with the nearest name; empty if there is none."""
    parent, slash, name = run.rpartition("/")
    near = difflib.get_close_matches(name, storage.list_names(parent or "."), n=_MAX_CANDIDATES, cutoff=0.0)
    return next((url for other in near if _is_run(url := f"{parent}{slash}{other}")), "")


def _incomplete(text: str, run: str, folder: JobFolder, where: str) -> InputError:
    num_shards = folder.num_shards()
    done = f"{len(folder.done())} of {num_shards} shards are done" if num_shards else "it has not begun"
    follow = (
        f"tokenmill status {shlex.quote(run)}" if driver_of(run) else f"tokenmill resume {shlex.quote(run)}"
    )
    return InputError(
        f"the job {folder.job.name!r} is not complete yet",
        where=f"{where}, run {run}",
        expected="a complete job",
        got=f"{text}: {done}",
        fix=f"{follow}; when the job is complete, give the same command again",
    )
