"""Follow the models of an evaluation back to the stages of their training, before the run starts.

Only the records of jobs are read here. The result is the part ``clean_scores`` of the section ``benchmarks``.
"""

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.api.evaluation_results import read_clean_scores
from tokenmill.api.training_summary.lineage import ModelStage, name_run, trace_weights
from tokenmill.evaluation.clean.records import (
    CleanScoresSection,
    ModelHistory,
    TrainingDataConfig,
    TrainingStage,
)
from tokenmill.inference.resolving import ResolvedModel
from tokenmill.recipes.benchmarks_config import TRAINING_DATA_JOB
from tokenmill.run_folder.files.paths import find_run, is_job, is_run
from tokenmill.run_folder.files.places import read_run_id
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_ancestors
from tokenmill.run_folder.reading import folders_of
from tokenmill.training.samples.job_files import read_inputs

_SEARCH = Workload(seconds_per_gb=1000)
"""The cost of decoding and matching, per GB of token shards or examples."""


def trace_models(
    names: Sequence[str], models: Mapping[str, ResolvedModel], run_dir: str
) -> CleanScoresSection:
    """Return the training of each model in ``names``. Those that ``models`` lacks have no weights here."""
    stages: dict[TrainingStage, int] = {}  # the index of each distinct stage
    histories = {}
    for name in names:
        own_stages, not_searched = _trace_model(models.get(name))
        indices = dict.fromkeys(stages.setdefault(stage, len(stages)) for stage in own_stages)
        histories[name] = ModelHistory(stages=tuple(indices), not_searched=tuple(dict.fromkeys(not_searched)))

    folders = [JobFolder(url) for url in dict.fromkeys(stage.folder for stage in stages)]
    files = {piece.url: piece for folder in folders for piece in _list_data_files(folder)}
    versions = [[piece.url, piece.num_bytes, piece.version] for piece in files.values()]
    run_ids = [read_run_id(folder.run_url) for folder in folders]
    data = TrainingDataConfig(
        stages=tuple(stages),
        reads=_list_read_folders(folders, list(files)),
        digest=hashlib.sha256(storage.dump_json([run_ids, versions])).hexdigest()[:16],
        revision=_choose_revision(storage.absolute(run_dir)),
    )
    num_bytes = sum(piece.num_bytes for piece in files.values())
    num_shards = max(1, math.ceil(num_bytes / _SEARCH.shard_bytes(num_bytes)))
    return CleanScoresSection(models=histories, data=data, shards=num_shards)


def _trace_model(model: ResolvedModel | None) -> tuple[list[TrainingStage], list[str]]:
    """Return the stages of a model's training, and the parts of its history that have no record."""
    if model is None:
        return [], ["the training data of the model that gave the answers"]
    lineage = trace_weights(model.url)
    if lineage is None:
        return [], [f"the training data of {model.place}, of which no run has a record"]
    not_searched = [f"the training data of {name}" for name in lineage.external_models]
    not_searched += [
        f"the data of the job {_name_job(folder)}, which does not record what it was trained on"
        for folder in lineage.opaque_jobs
    ]
    stages = [stage for found in lineage.stages if found.last_step for stage in _describe_stage(found)]
    return stages, not_searched


def _describe_stage(found: ModelStage) -> Iterator[TrainingStage]:
    stage = TrainingStage(
        name=_name_job(found.folder),
        folder=found.folder.url,
        last_folder=found.last_folder.url,
        after_step=found.stretch.start.step if found.stretch else None,
        last_step=found.last_step,
    )
    if found.stretch is None:
        # Before it was resumed with other options, a fine-tuning may have read other examples.
        for segment in TrainingHistory(found.folder).segments[:-1]:
            if "examples" in segment.folder.sources and segment.start.step < segment.last_step:
                yield replace(stage, folder=segment.folder.url, last_step=int(segment.last_step))
    yield stage


def _name_job(folder: JobFolder) -> str:
    return f"{name_run(folder.run_url)}:{folder.job.name}"


def _list_data_files(folder: JobFolder) -> list[Piece]:
    """Return the files from which a training job has taken its samples or examples."""
    options = folder.job.kind.select_options(folder.job.config)
    names = {"examples", *(name.partition("/")[0] for name in options.get("mixture") or ["tokens"])}
    names.update((options.get("documents") or {}).values())  # documents that are tokenized on the fly
    return [piece for name, pieces in read_inputs(folder).items() if name in names for piece in pieces]


def _list_read_folders(folders: Sequence[JobFolder], data_urls: Sequence[str]) -> tuple[str, ...]:
    """Return the local runs and folders with the jobs' data, and with the tokenizers and rows behind it."""
    jobs = [*folders, *(job for job in list_ancestors(folders) if is_job(job.url))]
    urls = list(data_urls)
    for job in jobs:
        if job.sources.keys() & {"tokenizer", "rows"}:
            inputs = read_inputs(job)
            urls += [piece.url for name in ("tokenizer", "rows") for piece in inputs.get(name, ())]
    file_by_folder = {url.rpartition("/")[0]: url for url in urls}
    places = {find_run(url) or folder for folder, url in file_by_folder.items()}
    return tuple(sorted(filter(storage.is_local, places | {job.run_url for job in jobs})))


def _choose_revision(run_url: str) -> int:
    """Return the revision of the run's earlier search, or the next one if a file that it missed is back."""
    folders = folders_of(run_url) if is_run(run_url) else {}
    earlier = folders.get(TRAINING_DATA_JOB)
    if earlier is None or not is_job(earlier.url):
        return 0
    revision = int(earlier.job.config.get("revision", 0))
    missing = (url for search in read_clean_scores(folders).values() for url in search.missing_files)
    return revision + 1 if any(map(storage.exists, missing)) else revision
