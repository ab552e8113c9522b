"""Find all training jobs that contributed to a model, for its training summary and its clean scores.

The search follows checkpoints back through other runs, exports and averages, to a start from scratch or an
external model. Each job that trained the model becomes a stage. A stretch is the pretraining steps that were
made in one job folder, and a job's stretches are listed with the latest first. The ``name_*`` functions give
names that are safe to publish, without local paths.
"""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.data.publishing.history import name_paths, public_name
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.exports import find_export_source
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.files.paths import has_manifest, is_job, split_job_url
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job, find_writer, is_training, list_ancestors
from tokenmill.run_folder.reading import folders_of, list_sibling_folders
from tokenmill.storage.model_files import WEIGHT_SUFFIXES
from tokenmill.training.samples.history import Stretch, read_stretches
from tokenmill.training.samples.job_files import read_inputs

_MODEL_INPUTS = ("checkpoint", "model", "adapter")
_MODEL_FILES = (INDEX_NAME, *WEIGHT_SUFFIXES)
_STEP = re.compile(r"(?:step|merged)-(\d+)/[^/]*$")
_INITIAL = re.compile(r"/progress/initial/[^/]*$")


@dataclass(kw_only=True)
class ModelStage:
    """The steps that one job folder has contributed to a model."""

    folder: JobFolder
    last_step: int
    stretch: Stretch | None = None
    """The steps of a pretraining job, or None for a fine-tuning job."""
    last_folder: JobFolder
    """The latest job folder of the training history in which the stage was found."""


@dataclass(kw_only=True)
class Lineage:
    """The training stages and the external models that a model was made from."""

    job: JobFolder
    stages: list[ModelStage] = field(default_factory=list)
    """The stages that trained the model, earliest first."""
    external_models: list[str] = field(default_factory=list)
    """Public names of the models that training started from, whose own training is not recorded."""
    opaque_jobs: list[JobFolder] = field(default_factory=list)
    """The jobs that may have trained the model without a record of their data, such as a user's script."""
    visited: set[tuple[str, int | None]] = field(default_factory=set, repr=False, compare=False)
    """The job folders and steps that were already visited. Many paths may lead to one, as after averages."""


def read_lineage(run_url: str, job: str = "", step: int | None = None) -> Lineage:
    """Return the lineage of a job's model after ``step``.

    By default, the job is the run's last training job, and the step is that of its result or newest
    checkpoint.

    Raises:
        ConfigError: there is no such job or step, or the run has several models.
        InputError: the run has trained no model.
    """
    folder = folders_of(run_url, job)[job] if job else _find_last_training(run_url)
    _refuse_unstarted(folder)
    if step is not None:
        _check_step(folder, step)
    lineage = Lineage(job=folder)
    _visit(folder, step, lineage)
    if not lineage.stages:
        raise InputError(
            "no training job contributed to this job's model",
            where=f"job {folder.job.name}",
            expected="a training job that has started, or a job that converts such a job's model",
            fix=f"tokenmill status {shlex.quote(run_url)}",
        )
    return lineage


def trace_weights(url: str) -> Lineage | None:
    """Return the lineage of the weights in a folder or a GGUF file, or None if no known job has made them."""
    files = [storage.join(url, name) for name in storage.list_names(url)] or [url]
    source = _find_source(files)
    writer = find_writer(source) if source else None
    if writer is None or not is_job(writer.job_url):
        return None
    lineage = Lineage(job=JobFolder(writer.job_url))
    _visit(lineage.job, _parse_step([resolve_links(source)]), lineage)
    return lineage


def _find_source(files: Sequence[str]) -> str:
    """Return a file in the job folder from which a model's weights come, directly or by an export, or ""."""
    weights = next((url for url in files if url.endswith(_MODEL_FILES)), "")
    if weights and find_writer(weights):
        return weights
    source = find_export_source(files)
    return storage.join(source, INDEX_NAME) if source else ""


def _parse_step(urls: Sequence[str]) -> int | None:
    """Return the latest step among the files of a job's checkpoints, or None if they are its result."""
    if urls and all(map(_INITIAL.search, urls)):
        return 0
    steps = [int(match[1]) for url in urls if (match := _STEP.search(url))]
    return max(steps, default=None)


def name_run(run_url: str) -> str:
    """Return the name of a run's folder, without the path that a public text must not show."""
    return run_url.rstrip("/").rpartition("/")[2]


def name_served_model(endpoint: Mapping[str, Any]) -> str:
    """Return the public name of an endpoint's model, which the server may know by a local path."""
    name = str(endpoint["model"])
    return public_name(name) if name.startswith("/") else name


def name_model(folder: JobFolder, name: str) -> str:
    """Return the public name of the model in an input of a job."""
    writers = list_writers(folder, name, read_inputs(folder).get(name, ()))
    if not writers:
        return name_input(folder, name)
    writer = writers[0]
    model_input = next((key for key in _MODEL_INPUTS if key in writer.sources), None)
    if model_input and not _has_trained(writer):  # such as an export, which is named after the model it read
        return name_model(writer, model_input)
    return f"the model of the job {writer.job.name} in the run {name_run(writer.run_url)}"


def name_input(folder: JobFolder, name: str) -> str:
    """Return the public name of an input whose jobs are not found."""
    names = [name_paths(folder.sources[name], folder.run_url), *name_lost_results(folder, name)]
    return ", ".join(filter(None, names)) or f"the input {name}"


def name_lost_results(folder: JobFolder, name: str) -> list[str]:
    """Return public names for the results in an input whose job folders no longer exist."""
    results = folder.sources[name].results
    lost_urls = [result.folder for result in results if not is_job(result.folder)]
    return [
        f"the result of the job {split_job_url(url).job} in the run "
        f"{name_run(JobFolder(url).run_url)}, which is gone"
        for url in lost_urls
    ]


def list_writers(folder: JobFolder, name: str, pieces: Sequence[Piece]) -> list[JobFolder]:
    """Return the existing jobs that wrote a job's input, even if the input names their files by path."""
    writers = [JobFolder(result.folder) for result in folder.sources[name].results]
    if not writers:
        one_file_per_folder = {piece.url.rpartition("/")[0]: piece.url for piece in pieces}
        writers = [job for url in one_file_per_folder.values() if (job := find_job(url, folder))]
    return list({job.url: job for job in writers if is_job(job.url)}.values())


def _has_tuned(folder: JobFolder) -> bool:
    """Return whether a job has fine-tuned a model on examples, even as a custom entry without a role."""
    if not {"checkpoint", "examples"} <= folder.sources.keys():
        return False
    counters = (folder.manifest() or {}).get("counters", {})
    return "train_steps" in counters or TrainingHistory(folder).newest is not None


def _has_trained(folder: JobFolder) -> bool:
    """Return whether a job has a record of fine-tuning or pretraining."""
    return _has_tuned(folder) or bool(read_stretches(folder))


def _refuse_unstarted(folder: JobFolder) -> None:
    """Refuse a training job without any step, whose starting model would be mistaken for its result."""
    if is_training(folder) and not _has_trained(folder) and not has_manifest(folder.url):
        raise InputError(
            "the training job has saved no step with its current options",
            where=f"job {folder.job.name}",
            fix=f"tokenmill resume {shlex.quote(folder.run_url)}; to summarize an earlier model of the job, "
            "add the --set flags that restore its earlier options",
        )


def _find_last_training(run_url: str) -> JobFolder:
    """Return the run's training job that no other training job of the run builds on."""
    trained = [
        folder for folder in folders_of(run_url).values() if is_job(folder.url) and _has_trained(folder)
    ]
    ancestor_urls = {ancestor.url for ancestor in list_ancestors(trained)}
    final_jobs = [folder for folder in trained if folder.url not in ancestor_urls]
    if len(final_jobs) > 1:
        names = [folder.job.name for folder in final_jobs]
        fix = f"name one: --job {shlex.quote(names[-1])}"
        raise ConfigError("the run has several models", where=run_url, got=", ".join(names), fix=fix)
    if final_jobs:
        return final_jobs[0]

    # Find the most helpful error. A job may have trained only with earlier options, in another folder.
    for folder in folders_of(run_url).values():
        if any(map(_has_trained, list_sibling_folders(folder.url))):
            _refuse_unstarted(folder)
    # Or the run may hold a model that another run trained.
    fix = "name the run that trained the model"
    for name, folder in folders_of(run_url).items():
        if _holds_model_trained_earlier(folder):
            fix = f"tokenmill training-summary {shlex.quote(run_url)} --job {shlex.quote(name)}"
    raise InputError(
        "the run has not trained a model",
        where=run_url,
        expected="a pretraining or fine-tuning job that has started",
        fix=fix,
    )


def _holds_model_trained_earlier(folder: JobFolder) -> bool:
    """Return whether a job has a model among its outputs, and a training job among its ancestors."""
    outputs = (folder.manifest() or {}).get("outputs", ())
    if not any(output["name"].partition("/")[0] in _MODEL_INPUTS for output in outputs):
        return False
    return any(is_job(ancestor.url) and _has_trained(ancestor) for ancestor in list_ancestors([folder]))


def _check_step(folder: JobFolder, step: int) -> None:
    """Raise ConfigError unless the job has completed ``step``."""
    stretches = read_stretches(folder)
    first_step = stretches[-1].start.step + 1 if stretches else 1
    last_step = 0
    if stretches:
        last_step = stretches[0].num_done
    elif _has_tuned(folder):
        last_step = (folder.manifest() or {}).get("counters", {}).get("train_steps") or _find_saved_step(
            folder
        )
    if not first_step <= step <= last_step:
        expected = (
            f"{first_step} to {last_step}"
            if last_step >= first_step
            else "none, as this job has not trained any step"
        )
        raise ConfigError("no such step", where=f"job {folder.job.name}", expected=expected, got=str(step))


def _find_saved_step(folder: JobFolder, stretches: Sequence[Stretch] = ()) -> int:
    """Return the step of a training job's result, or else of its newest checkpoint.

    The checkpoint from which the latest of ``stretches`` started counts too.
    """
    counters = (folder.manifest() or {}).get("counters", {})
    if "train_steps" in counters:
        return int(counters.get("result_step", counters["train_steps"]))
    steps = [saved.step for saved in TrainingHistory(folder).own_checkpoints]
    steps += [stretch.start.step for stretch in stretches[:1]]
    if not any(steps):
        raise InputError(
            "the training job has no checkpoint yet",
            where=f"job {folder.job.name}",
            fix="wait for a checkpoint, or name a completed step: --step N",
        )
    return max(steps)


def _visit(folder: JobFolder, step: int | None, lineage: Lineage) -> None:
    """Add the stages that led to a job's model at ``step`` to the lineage, earliest first."""
    if (folder.url, step) in lineage.visited or not is_job(folder.url):
        return
    lineage.visited.add((folder.url, step))
    stretches = read_stretches(folder)
    if not stretches and not _has_tuned(folder):
        # The job has not trained, as an export or an average, so continue with the models that it read.
        model_inputs = list(_list_model_inputs(folder))
        kind = folder.job.kind
        is_unknown_code = kind.role == "script" or not (kind.role or kind.is_built_in)
        if is_unknown_code or kind.is_training or not model_inputs:
            lineage.opaque_jobs.append(folder)
        for name in model_inputs:
            _visit_model_input(folder, name, lineage)
        return
    last_step = _find_saved_step(folder, stretches) if step is None else step
    if stretches:
        _visit_pretraining(stretches, last_step, lineage)
    else:
        _visit_fine_tuning(folder, last_step, lineage)


def _visit_fine_tuning(folder: JobFolder, last_step: int, lineage: Lineage) -> None:
    """Add the stages of a fine-tuning job's starting model, and then the job itself."""
    _visit_model_input(folder, "checkpoint", lineage)
    # The options in force at that step decide how many examples were read, and they may belong to an
    # earlier folder of the job.
    segments = TrainingHistory(folder).segments
    started_segments = [segment for segment in segments if segment.start.step < last_step]
    folder_at_step = started_segments[-1].folder if started_segments else folder
    _add_stage(ModelStage(folder=folder_at_step, last_step=last_step, last_folder=folder), lineage)


def _visit_pretraining(stretches: Sequence[Stretch], last_step: int, lineage: Lineage) -> None:
    """Add the stages of a pretraining job's starting model, and then its own steps up to ``last_step``."""
    earliest = stretches[-1]
    if earliest.start.step:
        lineage.external_models.append(
            f"the checkpoint of step {earliest.start.step:,} that the job {earliest.folder.job.name} "
            "began with, whose job is gone"
        )
    elif earliest.start.checkpoint:
        _visit_model_input(earliest.folder, "checkpoint", lineage)
    for stretch in reversed(stretches):
        if stretch.start.step < last_step:
            stage = ModelStage(
                folder=stretch.folder,
                last_step=int(min(stretch.last_step, last_step)),
                stretch=stretch,
                last_folder=stretches[0].folder,
            )
            _add_stage(stage, lineage)


def _add_stage(stage: ModelStage, lineage: Lineage) -> None:
    """Add a stage, or extend the same stage if it is already listed.

    The checkpoints of an average may share steps, which must count only once.
    """

    def identify(candidate: ModelStage) -> tuple[str, int]:
        return candidate.folder.url, candidate.stretch.start.step if candidate.stretch else 0

    known = next((listed for listed in lineage.stages if identify(listed) == identify(stage)), None)
    if known is None:
        lineage.stages.append(stage)
    elif stage.last_step > known.last_step:
        lineage.stages[lineage.stages.index(known)] = stage


def _list_model_inputs(folder: JobFolder) -> Iterator[str]:
    """Yield the names of a job's inputs that hold a model."""
    for name, pieces in read_inputs(folder).items():
        has_index = any(piece.name.rpartition("/")[2] == INDEX_NAME for piece in pieces)
        if pieces and (name in _MODEL_INPUTS or (has_index and "examples" not in folder.sources)):
            yield name


def _visit_model_input(folder: JobFolder, name: str, lineage: Lineage) -> None:
    """Visit the jobs that wrote the model in a job's input, or record it as an external model."""
    pieces = read_inputs(folder).get(name, ())
    urls_by_folder: dict[str, list[str]] = {}
    for piece in pieces:
        urls_by_folder.setdefault(piece.url.rpartition("/")[0], []).append(piece.url)
    # An input may hold several models, as for an average. Find the job of each, and the files that it wrote.
    writers = {writer.url: writer for writer in list_writers(folder, name, pieces)}
    sources = []
    has_external_model = False
    for urls in urls_by_folder.values():
        source = _find_source(urls)
        writer = find_job(source, folder) if source else None
        if writer:
            writers.setdefault(writer.url, writer)
            sources.append(resolve_links(source))
        elif any(url.endswith(_MODEL_FILES) for url in urls):
            has_external_model = True
    if has_external_model or not writers:
        label = name_input(folder, name)
        if label not in lineage.external_models:
            lineage.external_models.append(label)
    for writer in writers.values():
        # The paths of the input's files show which of the writer's checkpoints was read.
        _visit(writer, _parse_step([url for url in sources if f"/{name_run(writer.url)}/" in url]), lineage)
