"""Resolve ``RUN:job.port``, which uses the output of another run's job as the input of a recipe.

``references.finder`` calls this module for each input. A job's folder is ``jobs/NAME-IDENTITY``, and the
folders of earlier configs stay next to it, so a glob over ``jobs/NAME-*`` would read old results together
with new ones. ``RUN:job.port`` means only the job's output under the run's current config. The module also
rejects such mixed inputs, and suggests the right name.
"""

import difflib
import shlex
from collections.abc import Callable, Iterable, Sequence

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.marks import refuse_released
from tokenmill.run_folder.files.paths import (
    JOBS,
    is_run,
    parse_job_path,
    parse_latest_path,
    parse_result_name,
)
from tokenmill.run_folder.jobs.job import Result
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import driver_of, find_folder_by_name, folders_of, list_job_folders

FormatOption = Callable[[str], str]
"""A function from a new path to the command-line option that gives an input that path."""
_MAX_CANDIDATES = 5
_SIDE_PORTS = ("metrics", "adapter")
"""Ports that are suggested only for an input of the same name, never as generic data."""


def result_named(text: str, *, is_path: bool) -> str:
    """Return the ``RUN:job.port`` that a text refers to, or "" if the text names files.

    Args:
        text: the input as it was given. The folder ``RUN/latest/job/port`` also counts as a result.
        is_path: whether a file or folder of this name exists.
    """
    latest = parse_latest_path(storage.absolute(text))
    if latest and latest.port and not latest.inner and is_run(latest.run_url):
        return f"{latest.run_url}:{latest.job}.{latest.port}"
    return text if not is_path and parse_result_name(text) else ""


def find_result(text: str, where: str, spell: FormatOption, name: str = "") -> Result:
    """Return the current result that ``RUN:job.port`` names.

    Args:
        text: a name returned by ``result_named``.
        where: the recipe's input, for errors.
        spell: formats the option that an error suggests.
        name: the name of the input. If the port is missing, the error suggests one that suits this name.

    Raises:
        InputError: there is no such run, job or port, or the job is not complete.
    """
    named = parse_result_name(text)
    assert named is not None, "result_named checks the form"
    run, job, port, _ = named
    run_url = storage.absolute(run)
    if not is_run(run_url):
        similar_run = _find_similar_run(run, job)
        raise InputError(
            "no such input: neither a path nor the result of a run",
            where=where,
            expected="a file, a folder, a glob, or RUN:job.port",
            got=f"{text}, but there is no run in {run}",
            fix=spell(f"{similar_run}:{job}.{port or 'PORT'}") if similar_run else "check the path",
        )
    folders = folders_of(run_url)
    if job not in folders:
        exact = find_folder_by_name(run_url, job)  # the user may have named the job's folder
        if exact:
            folders[job] = exact
    ports = _ports(folders[job]) if job in folders else []
    if ports is None:
        raise _incomplete(text, run, folders[job], where)
    if port in ports:
        folder = folders[job]
        refuse_released(folder.url, port, where)
        return Result(folder=folder.url, identity=str(folder.record["identity"]), port=port)

    # The job or its port does not exist. Suggest the closest result that does.
    candidates = [f"{job}.{other}" for other in ports] or results_of(folders.values())
    fitting = _find_fitting(name, candidates) if ports and not port else ""
    missing = f"job {job!r} that wrote to a port {port!r}" if job in folders else f"job {job!r}"
    raise InputError(
        f"the run has no {missing}" if port else "the port is missing from RUN:job.port",
        where=f"{where}, run {run}",
        expected=", ".join(candidates) or "a job that is complete",
        got=text,
        fix=spell(f"{run}:{fitting or _closest(f'{job}.{port}', candidates)}") if candidates else "",
    )


def results_of(folders: Iterable[JobFolder]) -> list[str]:
    """Return ``job.port`` for every output of the complete jobs, in the order of the jobs."""
    return [f"{folder.job.name}.{port}" for folder in folders for port in _ports(folder) or ()]


def refuse_mixed(
    name: str, path: str, urls: Iterable[str], where: str, spell: FormatOption, *, is_imported: bool = False
) -> None:
    """Reject an input that mixes old and new results of one job, or that is a whole run folder.

    Args:
        name: the name of the recipe's input.
        path: the path or glob as it was given.
        urls: the files that it matches.
        where: the location to show in an error.
        spell: formats the option that an error suggests.
        is_imported: whether the input accepts only an external model, not a checkpoint.

    Raises:
        InputError: results of several configs or jobs are mixed.
    """
    parents = {url.rpartition("/")[0] for url in urls}
    job_paths = {match.job_url: match for match in map(parse_job_path, sorted(parents)) if match}
    absolute_path = storage.absolute(path)
    working_dir = storage.absolute(".") + "/"  # for short paths in fixes
    # First case: the path is a run folder, or its folder jobs or latest.
    run = absolute_path.removesuffix(f"/{JOBS}").removesuffix("/latest")
    is_run_subfolder = run != absolute_path
    has_files_of_run = any(match.run_url == run for match in job_paths.values())
    if (is_run_subfolder or has_files_of_run) and is_run(run):
        known = results_of(folders_of(run).values())
        run = run.removeprefix(working_dir)
        fix = _suggest_result(name, run, known, spell) if known else f"tokenmill resume {shlex.quote(run)}"
        if known and is_imported:
            fix = f"tokenmill export {shlex.quote(run)} FOLDER; then {spell('FOLDER')}"
        raise InputError(
            "a whole run folder cannot be an input, since it mixes the results and records of all its jobs",
            where=where,
            expected=f"the result of one job: {', '.join(known) or 'none is complete'}",
            got=path,
            fix=fix,
        )
    # Second case: the files come from several folders of the same job.
    folders_by_job: dict[tuple[str, str], list[str]] = {}
    for folder, match in job_paths.items():
        folders_by_job.setdefault((match.run_url, match.job), []).append(folder)
    for (run, job), folders in folders_by_job.items():
        if len(folders) > 1:
            current = f"{run.removeprefix(working_dir)}:{job}.{_port_of(parents, folders, name)}"
            raise InputError(
                f"the input mixes old and new results of the job {job!r}",
                where=where,
                expected="files from a single config of the job",
                got="\n       ".join([f"{path}, which has files of", *folders]),
                fix=f"{spell(current)} for the current result, or name one folder",
            )


def merge_command(model: str, adapter: str, tokenizer: str = "") -> str:
    """Return the command that merges an adapter into a model, in the run ``runs/merged``."""
    words = ["tokenmill", "run", "merge-adapter", "--run-dir", "runs/merged"]
    for name, value in {"model": model, "adapter": adapter, "tokenizer": tokenizer}.items():
        if value:
            words += [f"--{name}", value]
    return shlex.join(words)


def merge_command_of_run(run: str, results: Sequence[str]) -> str:
    """Return the command that merges a run's adapter into its base model.

    Returns "" unless the run's last training job wrote only an adapter.

    Args:
        run: the folder of the run.
        results: the run's results as ``job.port``, in the order of the jobs.
    """
    adapter = _last_with_port(results, "adapter")
    model = _last_with_port(results, "checkpoint")
    if not adapter:
        return ""
    jobs = [result.partition(".")[0] for result in results]
    adapter_job = adapter.partition(".")[0]
    # If the same job or a later one has written a full model, nothing needs to be merged.
    if model and jobs.index(model.partition(".")[0]) >= jobs.index(adapter_job):
        return ""
    tokenizer = _last_with_port(results, "tokenizer")
    training = folders_of(storage.absolute(run))[adapter_job]
    return merge_command(
        name_input(training, "checkpoint", run) or "BASE_MODEL",
        f"{run}:{adapter}",
        f"{run}:{tokenizer}" if tokenizer else "",
    )


def name_input(training: JobFolder, key: str, run: str) -> str:
    """Return the name by which a user would give a training job's input ``key``, or "" if unknown.

    ``run`` is the job's run, spelled as the user named it.
    """
    source = training.sources.get(key)
    if source is None or len(source.urls) != 1:
        return ""
    if not source.results:
        return source.urls[0]
    writer = JobFolder(source.results[0].folder)
    port = source.results[0].port
    current_folders = folders_of(writer.run_url) if is_run(writer.run_url) else {}
    for name, current in current_folders.items():
        if current.url == writer.url:
            return f"{run if writer.run_url == training.run_url else writer.run_url}:{name}.{port}"
    # That run was trained again, so RUN:job.port now means other weights. Use the old folder's path.
    outputs = (writer.manifest() or {}).get("outputs", ())
    paths = [output["path"] for output in outputs if output["name"].startswith(f"{port}/")]
    return writer.at(paths[0].rpartition("/")[0]) if paths else ""


def _suggest_result(name: str, run: str, results: Sequence[str], spell: FormatOption) -> str:
    """Return the fix for a run's folder that was given as the input ``name``."""
    wants_checkpoint = _fitting_ports(name)[0] == "checkpoint"
    merge = merge_command_of_run(run, results) if wants_checkpoint else ""
    if merge:
        return f"its training job wrote only an adapter: {merge}; then {spell('runs/merged')}"
    fitting = _find_fitting(name, results)
    if not fitting:
        return "name a run that has written a model" if wants_checkpoint else spell(f"{run}:JOB.PORT")
    return spell(f"{run}:{fitting}")


def _fitting_ports(name: str) -> tuple[str, ...]:
    """Return the ports that an input of this name can read, in order of preference."""
    if name in MODEL_INPUTS and name != "reward_model":
        return ("checkpoint", "model")
    return (name, "tokenizer") if name.endswith("_tokenizer") else (name,)


def _find_fitting(name: str, results: Sequence[str]) -> str:
    """Return the last ``job.port`` in ``results`` that suits the input ``name``, or "" if none does."""
    for port in _fitting_ports(name):
        if result := _last_with_port(results, port):
            return result
    # Data ports have many names, so fall back to the most similar one, leaving out ports that hold no data.
    data_results = [result for result in results if result.partition(".")[2] not in _SIDE_PORTS]
    if name in MODEL_INPUTS or not data_results:
        return ""
    return _closest(f"{data_results[-1].partition('.')[0]}.{name}", data_results)


def _last_with_port(results: Sequence[str], port: str) -> str:
    return next((result for result in reversed(results) if result.partition(".")[2] == port), "")


def _port_of(parents: Iterable[str], folders: Sequence[str], name: str) -> str:
    """Return the port that the given files belong to, or else the port most similar to ``name``."""
    ports = {port for folder in folders for port in _ports(JobFolder(folder)) or ()}
    matching_ports = [
        port for port in sorted(ports) if any(f"/data/{port}/" in f"{parent}/" for parent in parents)
    ]
    if matching_ports:
        return matching_ports[0]
    return _closest(name, sorted(ports)) if ports else "PORT"


def _ports(folder: JobFolder) -> list[str] | None:
    """Return the output ports of a job, or None if the job is not complete."""
    manifest = folder.manifest()
    if manifest is None:
        return None
    return sorted({output["name"].partition("/")[0] for output in manifest["outputs"]})


def _closest(word: str, known: Sequence[str]) -> str:
    return difflib.get_close_matches(word, known, n=1, cutoff=0.0)[0]


def _find_similar_run(run: str, job: str) -> str:
    """For a mistyped run, return the most similarly named sibling run that has the job, or ""."""
    parent, slash, name = run.rpartition("/")
    near = difflib.get_close_matches(name, storage.list_names(parent or "."), n=_MAX_CANDIDATES, cutoff=0.0)
    urls = (f"{parent}{slash}{other}" for other in near)
    return next((url for url in urls if is_run(url) and list_job_folders(url, job)), "")


def _incomplete(text: str, run: str, folder: JobFolder, where: str) -> InputError:
    num_shards = folder.num_shards()
    done = f"{len(folder.done())} of {num_shards} shards are done" if num_shards else "it has not started"
    next_command = (
        f"tokenmill status {shlex.quote(run)}" if driver_of(run) else f"tokenmill resume {shlex.quote(run)}"
    )
    return InputError(
        f"the job {folder.job.name!r} is not complete yet",
        where=f"{where}, run {run}",
        expected="a complete job",
        got=f"{text}: {done}",
        fix=f"{next_command}; when the job is complete, run the same command again",
    )
