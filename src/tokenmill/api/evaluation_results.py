"""Find and load the results and details of evaluations, given paths from the command line.

An evaluation job has two outputs: *results* hold a model's scores, and *details* hold one record for each
item. The *ranked* models of a run are those that its section ``benchmarks`` names and puts into a table of
scores. The commands that show or compare evaluations, and the UI, call this module.

A PATH is a file, a folder, a glob pattern, a run folder, or one job of a run as ``RUN/JOB``. A model's name
may follow, as in ``RUN/MODEL`` or ``RUN/JOB/MODEL``. ``NAME=PATH`` sets the name under which the results are
shown.
"""

import functools
import re
import shlex
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError, FormatError, InputError, TokenmillError
from tokenmill.evaluation.analysis import leaderboard as boards
from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.clean.records import ModelSearch, read_searches
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import read_details, read_header
from tokenmill.recipes.benchmarks_config import CLEAN_SCORES_JOB, RANKING_JOB
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of


@dataclass(frozen=True, kw_only=True)
class NamedResults:
    """Results of one model."""

    name: str
    """The NAME in ``NAME=PATH``. Empty if none was given."""
    job: str
    """The job that evaluated the model. Empty unless the run has several such jobs."""
    result: Mapping[str, Any]
    """Content of the model's ``results.json``."""


def results_of(paths: Iterable[str], *, may_lack: bool = False) -> Iterator[NamedResults]:
    """Yield the results of every model at the given paths.

    With ``may_lack``, a run without results is skipped with a warning.

    Raises:
        FormatError: a file is not a results file.
        InputError: a path holds no results.
    """
    for text in paths:
        name, path = _split_name(text)
        files, model = _files(path, "results")
        results = [(job, read_result(url)) for job, url in files]
        selected = [(job, result) for job, result in results if model in ("", result["model"]["name"])]
        if not results and may_lack:
            print(f"left out because it has no results yet: {path}", file=sys.stderr)
        elif not selected:
            run, _ = _split_run(path)
            ranked_files = list_ranked_files(_find_job_folders(run), "results") if run else {}
            raise no_model(path, model, ranked_files or {result["model"]["name"] for _, result in results})
        for job, result in selected:
            yield NamedResults(name=name, job=job, result=result)


def ranked_models(run: str) -> dict[str, Mapping[str, Any]]:
    """Return the results of the models in a run's section ``benchmarks``, by model name.

    The result is empty if the run has no such section, or if ``run`` is not a run folder.
    """
    return read_ranked_results(_find_job_folders(run))


def read_ranked_results(folders: Mapping[str, JobFolder]) -> dict[str, Mapping[str, Any]]:
    """Return the results of each model in an evaluation's table of scores, by the model's name.

    ``folders`` are the job folders of that evaluation. A later evaluation in the same run may have superseded
    them.
    """
    return {
        name: scorecard.joined([read_result(url) for url in urls])
        for name, urls in list_ranked_files(folders, "results").items()
    }


def read_clean_scores(folders: Mapping[str, JobFolder]) -> dict[str, ModelSearch]:
    """Return the search of each model's training data. It is empty if there are no clean scores yet."""
    folder = folders.get(CLEAN_SCORES_JOB)
    urls = port_files(folder, "clean").values() if folder else ()
    return {name: search for url in urls for name, search in read_searches(url).items()}


def find_ranked_models(text: str) -> dict[str, Mapping[str, Any]]:
    """Return, by model name, the results that ``[NAME=]RUN[/MODEL]`` selects from a run's table of scores.

    NAME replaces the name of a single model, and is a prefix if there are several.
    """
    label, path = _split_name(text)
    run, model_name = _split_run(path)
    models = ranked_models(run) if run else {}
    if model_name:
        models = {name: result for name, result in models.items() if name == model_name}
    if not label:
        return models
    return {label if len(models) == 1 else f"{label} {name}": result for name, result in models.items()}


def _find_job_folders(run: str) -> dict[str, JobFolder]:
    return folders_of(storage.absolute(run)) if is_run(run) else {}


def list_ranked_files(folders: Mapping[str, JobFolder], port: str) -> dict[str, list[str]]:
    """Return the ``results`` or ``details`` files of each model in a run's table of scores.

    The keys are the names that the user gave the models. A model whose scores are not complete is left out.
    The result is empty for a run without such a table.
    """
    ranking = folders.get(RANKING_JOB)
    if ranking is None or not is_job(ranking.url):
        return {}
    config = ranking.job.config
    checkpoints = config.get("checkpoints") or {}
    list_job_files = functools.cache(lambda job: _follow_port(folders[job], port, folders))
    read_metadata = read_header if port == "details" else read_result
    read_model_name = functools.cache(lambda url: read_metadata(url)["model"]["name"])
    files = {}
    for name in config.get("columns", ()):  # the table has one column for each model
        # The config names the input, or the inputs, of the ranking job that hold this model's results.
        model_inputs = config["models"][name]
        input_names = [model_inputs] if isinstance(model_inputs, str) else model_inputs
        jobs = [ranking.job.inputs[input_name].partition(".")[0] for input_name in input_names]
        if not all(job in folders and folders[job].manifest() is not None for job in jobs):
            continue
        files[name] = [url for job in jobs for url in list_job_files(job)]
        if name in checkpoints:  # one job has scored several checkpoints
            files[name] = [url for url in files[name] if read_model_name(url) == checkpoints[name]]
    return files


def _follow_port(folder: JobFolder, port: str, folders: Mapping[str, JobFolder]) -> list[str]:
    """Return the files of a job's output ``port``, or else those of its input of the same name.

    The fallback serves a job that merges the outputs of another job.
    """
    output_files = port_files(folder, port)
    source = folders.get(folder.job.inputs.get(port, "").partition(".")[0])
    if output_files or source is None:
        return list(output_files.values())
    return list(port_files(source, port).values())


def read_result(url: str) -> Mapping[str, Any]:
    """Return the content of a ``results.json``. Raises FormatError for any other file."""
    try:
        result: Mapping[str, Any] = storage.read_json(url)
        is_known = result["format"] == "tokenmill.results"
    except (ValueError, KeyError, TypeError):
        is_known = False
    if not is_known:
        raise FormatError(
            "this file does not contain evaluation results",
            where=url,
            expected="results.json of an evaluation",
            fix="import results of lm-evaluation-harness or lighteval with a job whose entry is "
            "tokenmill.evaluation.analysis.history.run",
        )
    return result


def list_details(path: str) -> dict[str, list[str]]:
    """Return the details files of each model at a path, by the model's name.

    The models of ``tokenmill evaluate`` and of a section ``benchmarks`` have the names and the order that the
    user gave. Any other model is named after its checkpoint, and also after its job if that is ambiguous.

    Raises:
        ConfigError: the path ends in an unknown model name.
        InputError: there are no details.
    """
    run, path_in_run = _split_run(path)
    ranked_files = list_ranked_files(_find_job_folders(run), "details") if run else {}
    if path_in_run in ranked_files:
        return {path_in_run: ranked_files[path_in_run]}
    if ranked_files and not path_in_run:
        return ranked_files
    # The path selects no model of a table of scores, so the names come from the headers of the files.
    files, model_name = _files(path, "details")
    by_name = _name_by_headers(files)
    selected = {name: urls for name, urls in by_name.items() if model_name in ("", name)}
    if not selected:
        raise no_model(path, model_name, ranked_files or by_name)
    return selected


def read_records(urls: Iterable[str]) -> list[Record]:
    """Return the item records of the given details files."""
    return [record for url in urls for record in read_details(piece_of(url))[1]]


def _name_by_headers(files: Sequence[tuple[str, str]]) -> dict[str, list[str]]:
    """Group details files by the model that their header names. ``files`` holds (job, URL) pairs."""
    # Several jobs may evaluate one model, so a model is identified by its name and its digest.
    first_jobs: dict[tuple[str, str], str] = {}
    urls_by_model: dict[tuple[str, str], list[str]] = {}
    for job, url in files:
        header = read_header(url)
        model = (boards.model_of(header), header["model"]["digest"])
        first_jobs.setdefault(model, job)
        urls_by_model.setdefault(model, []).append(url)
    name_counts = Counter(name for name, _ in urls_by_model)
    by_name = {}
    for (name, digest), urls in urls_by_model.items():
        unique_name = name if name_counts[name] == 1 else f"{first_jobs[name, digest]}/{name}"
        by_name[unique_name] = urls
    return by_name


def find_model_details(path: str) -> tuple[str, list[str]]:
    """Return the name and the details files of the only model at a path.

    Raises:
        ConfigError: there are several models.
        InputError: there is no model.
    """
    models = list_details(path)
    names = list(models)
    if len(names) > 1:
        raise ConfigError(
            "the path holds the evaluation details of several models",
            where=path,
            expected="one model",
            got=", ".join(names),
            fix=f"choose one model, as in {shlex.quote(storage.join(path, names[-1]))}",
        )
    return names[0], models[names[0]]


def piece_of(path: str) -> Piece:
    """Return a ``Piece`` that covers a whole file."""
    return Piece(url=path, name=path, file_index=0, start=0, end=sys.maxsize, num_bytes=0)


def no_model(path: str, model: str, known: Iterable[str]) -> TokenmillError:
    """Return the error for a path that lacks the named model, or that has no scores at all."""
    if not model:
        run, _ = _split_run(path)
        folders = folders_of(storage.absolute(run)).values() if run else ()
        if any(folder.manifest() is None for folder in folders):
            fix = f"wait until the jobs are complete; to see their state: tokenmill status {shlex.quote(run)}"
            return InputError("the run is not complete, and has no scores so far", where=path, fix=fix)
        fix = (
            "score a model first: tokenmill evaluate MODEL --tasks FILE_OR_BENCHMARK; to compare the losses "
            "of training runs: tokenmill ui RUN RUN"
        )
        return InputError("no evaluation scores were found at this path", where=path, fix=fix)
    return unknown("model", model, known, path)


def _split_name(text: str) -> tuple[str, str]:
    """Split ``NAME=PATH`` into name and path. The name is empty if ``text`` itself names existing files."""
    match = re.fullmatch(r"([^=*?\[]+)=(.+)", text)
    return (match[1], match[2]) if match and not storage.list_files(text) else ("", text)


def _split_run(path: str) -> tuple[str, str]:
    """Split a path into the run folder that it starts with and the remainder.

    Returns two empty strings if the path is not inside a run.
    """
    run = path.rstrip("/")
    rest = ""
    while not is_run(run):
        if "/" not in run or run.endswith("/") or storage.list_files(run):
            return "", ""
        run, _, last = run.rpartition("/")
        rest = f"{last}/{rest}".rstrip("/")
    return run, rest


def _files(path: str, port: str) -> tuple[Sequence[tuple[str, str]], str]:
    """Return the (job, URL) pairs of the ``port`` files at a path, and the model name that ends the path.

    The job is empty unless several jobs of the run have such files.

    Raises:
        InputError: the path does not exist.
    """
    prefix = path.rstrip("/")
    remainder = ""
    # Strip components from the end of the path until a run, a job folder or existing files are reached.
    while not is_run(prefix):
        if is_job(prefix):
            urls = port_files(JobFolder(storage.absolute(prefix)), port).values()
            return [("", url) for url in urls], remainder
        if storage.list_files(prefix) or "/" not in prefix:
            files = [("", file.url) for file in storage.list_files(path)]
            if not files:
                raise InputError("no such file, folder or run", where=path, fix="check the path")
            return files, ""
        prefix, _, last = prefix.rpartition("/")
        remainder = f"{last}/{remainder}".rstrip("/")
    # The prefix is a run, and the remainder is JOB, JOB/MODEL, MODEL or empty.
    folders = folders_of(prefix)
    job, _, model_name = remainder.partition("/")
    if job in folders:
        folders = {job: folders[job]}
    else:
        model_name = remainder
        folders = _without_initial_weights(folders, port)
    by_digest: dict[str, tuple[str, str]] = {}
    for name, folder in folders.items():
        for digest, url in port_files(folder, port).items():
            by_digest.setdefault(digest, (name, url))  # merging a single part duplicates its file
    has_several_jobs = len({name for name, _ in by_digest.values()}) > 1
    return [(name if has_several_jobs else "", url) for name, url in by_digest.values()], model_name


def _without_initial_weights(folders: Mapping[str, JobFolder], port: str) -> dict[str, JobFolder]:
    """Leave out the jobs that evaluate a training job's untrained weights, unless there are no others.

    Those weights, the output ``initial``, are only a baseline. A user who names just the run means its
    trained model.
    """
    trained_folders = {
        name: folder
        for name, folder in folders.items()
        if not is_job(folder.url) or folder.job.inputs.get("checkpoint", "").partition(".")[2] != "initial"
    }
    return (
        trained_folders
        if any(port_files(folder, port) for folder in trained_folders.values())
        else dict(folders)
    )


def port_files(folder: JobFolder, port: str) -> dict[str, str]:
    """Return the URL of every file of a job's output ``port``, by the file's digest.

    The partial files of an incomplete job are keyed by their URL instead.
    """
    manifest = folder.manifest()
    if manifest is None:  # partial results of an evaluation during training
        return {file.url: file.url for file in storage.list_files(folder.at("progress", port))}
    outputs = [output for output in manifest["outputs"] if output["name"].startswith(f"{port}/")]
    return {output["sha256"]: folder.at(output["path"]) for output in outputs}
