"""Collect the options, last metrics and weights of each model that a run trains, for the UI's table."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.cli.dashboard.experiments.option_names import name_options, read_own_flags
from tokenmill.cli.dashboard.job_options import read_chosen_values, read_sized_config
from tokenmill.cli.dashboard.verdicts import read_verdict
from tokenmill.operations.curves.curve_files import list_curve_files, read_last_values
from tokenmill.operations.curves.logged_steps import read_logged_steps
from tokenmill.operations.training_outline import RecordedGraph, TrainingOutline
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import is_job, list_folder_names, name_job
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.kinds import RoleStage
from tokenmill.run_folder.jobs.ports import TASKS_OPTION
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import diverged_jobs


@dataclass(frozen=True, kw_only=True)
class TrainedWeights:
    """Identifies the weights that a training job has made, now and under its earlier options."""

    run_url: str
    run_id: float
    """The creation time of the run, which identifies it even after it is moved or copied."""
    digest: str = ""
    """The checksum of the final checkpoint's index.

    Empty if the job is unfinished or wrote only an adapter.
    """
    result_step: int | None = None
    """The step of the final weights, or None until the job is complete."""
    folder_name: str
    """The name of the job's current folder."""
    steps_by_folder: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """The first and the last step that each folder has contributed to the current weights."""
    all_folder_names: Sequence[str] = ()
    """All folders of the job, including those of superseded training runs."""


@dataclass(frozen=True, kw_only=True)
class TrainedModel:
    """The facts about one training job that the table of experiments shows."""

    job: str
    origin: str
    """The job's name in the recipe. It differs from ``job`` for the copies that a sweep makes."""
    stage: RoleStage
    outline: TrainingOutline
    options: Mapping[str, str]
    """The options of the job and of its data jobs, by the names of ``option_names``."""
    weights: TrainedWeights
    state: str = ""
    """``waiting``, ``complete`` or ``diverged``. Empty if the job has started but is none of these."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """The last value of each curve, up to the step of the result."""
    task_urls: tuple[str, ...] = ()
    """The files of the evaluation tasks that a fine-tuning job scores at each validation."""
    verdict: Sequence[str] = ()
    """The words before the colon in a fine-tuning job's verdict, and in any warning of overfitting."""
    num_parameters: int = 0


def read_trained_models(
    run_url: str, record: Mapping[str, Any], graph: RecordedGraph, folders: Mapping[str, JobFolder]
) -> list[TrainedModel]:
    """Return the training jobs of a run, given its ``run.json``."""
    jobs = [job for job in graph.jobs if _is_training(graph, job, folders[job])]
    if not jobs:
        return []
    sweep_copies = (record.get("sweep") or {}).get("jobs", {})
    origins = {job: sweep_copies.get(job, {}).get("origin", job) for job in graph.jobs}
    own_flags = read_own_flags(run_url)
    diverged = diverged_jobs(run_url) if sweep_copies else set()
    folder_names = list_folder_names(run_url)
    models = []
    for job in jobs:
        folder = folders[job]
        outline = graph.outline(job)
        # Collect the options of the jobs that prepare the data, and then those of the training job.
        options: dict[str, str] = {}
        for name in [*reversed(outline.data_jobs), job]:
            config = _read_config(folder, graph.jobs[job]) if name == job else graph.jobs[name]["config"]
            job_options = name_options(
                origins[name], graph.kinds[name], graph.jobs[name]["entry"], config, own_flags
            )
            options |= (
                _prefix_taken_names(job_options, options, origins[name]) if name != job else job_options
            )
        # Describe the model from the run's record, and add its progress if the job has started.
        weights = TrainedWeights(
            run_url=run_url,
            run_id=record["created"],
            folder_name=folder.folder_name,
            all_folder_names=[name for name in folder_names if name_job(name) == job],
        )
        model = TrainedModel(
            job=job,
            origin=origins[job],
            stage=graph.kinds[job].stage,
            outline=outline,
            options=options | _describe_resources(graph.jobs[job]["resources"]),
            weights=weights,
            task_urls=_list_task_urls(graph.jobs[job]["config"]) if graph.kinds[job].is_built_in else (),
            state="diverged" if job in diverged else "",
        )
        if is_job(folder.url) and (folder.has_plan() or folder.manifest()):
            models.append(_add_progress(model, folder))
        else:
            models.append(replace(model, state=model.state or "waiting"))
    return models


def _is_training(graph: RecordedGraph, job: str, folder: JobFolder) -> bool:
    """Return whether a job has a training role, or is a custom gang job that writes curves."""
    if graph.kinds[job].is_training:
        return True
    return graph.jobs[job].get("layout") == "gang" and bool(list_curve_files(folder.url))


def _prefix_taken_names(named: Mapping[str, str], taken: Mapping[str, str], job: str) -> dict[str, str]:
    """Return a data job's options, prefixing the job's name to each name that is already ``taken``."""
    return {f"{job}.{name}" if name in taken else name: value for name, value in named.items()}


def _read_config(folder: JobFolder, job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a training job's config, with the automatically chosen values that are known so far."""
    if not is_job(folder.url):
        config: Mapping[str, Any] = job["config"]
        return config
    config = read_sized_config(folder, job) if folder.has_plan() else job["config"]
    chosen = {key: value for key, value in read_chosen_values(folder).items() if config.get(key) == "auto"}
    return {**config, **chosen}


def _list_task_urls(config: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(url for source in config.get(TASKS_OPTION, ()) for url in source["items"])


def _describe_resources(resources: Mapping[str, Any]) -> dict[str, str]:
    """Return a job's total number of GPUs as an option, and its number of tasks if it has no GPU."""
    num_tasks = resources.get("tasks") or 1
    if resources.get("gpus"):
        return {"gpus": str(num_tasks * resources["gpus"])}
    return {"gpus": "0", "ntasks": str(num_tasks)}


def _add_progress(model: TrainedModel, folder: JobFolder) -> TrainedModel:
    """Return the model with the state, metrics and weights that its job folder holds so far."""
    manifest = folder.manifest()
    history = TrainingHistory(folder)
    own_segments = [segment for segment in history.segments if history.is_own(segment.folder)]
    steps = {segment.folder.folder_name: (segment.start.step, segment.last_step) for segment in own_segments}
    weights = replace(model.weights, steps_by_folder=steps)
    metrics = read_last_values(folder.url)
    if manifest is None:
        index_url = storage.join(history.newest.url, INDEX_NAME) if history.newest else ""
        return replace(model, weights=weights, metrics=metrics, num_parameters=_count_parameters(index_url))

    # The job has a manifest, so it is complete.
    counters = manifest["counters"]
    if "result_step" in counters:  # the result is the best step's weights, so later metrics do not apply
        metrics = _read_metrics_until(folder, counters["result_step"])
    result_step = counters.get("result_step", counters.get("train_steps"))
    if result_step is None and history.result:
        result_step = history.result.step
    index = next((output for output in manifest["outputs"] if _is_result_index(output["name"])), None)
    has_index = index is not None and "checkpoint" not in released_ports(folder.url)
    return replace(
        model,
        state="complete",
        weights=replace(weights, digest=index["sha256"] if index else "", result_step=result_step),
        metrics=metrics,
        verdict=[sentence.partition(":")[0] for sentence in read_verdict(manifest)],
        num_parameters=_count_parameters(folder.at(index["path"]) if index and has_index else ""),
    )


def _is_result_index(output_name: str) -> bool:
    return output_name.startswith("checkpoint/") and output_name.endswith(INDEX_NAME)


def _read_metrics_until(folder: JobFolder, last_step: float) -> dict[str, float]:
    """Return the last value of each logged metric up to a step, which may be step 0."""
    records = read_logged_steps(folder)
    values = dict(records[0].get("before", {})) if records else {}
    for record in records:
        if record["step"] <= last_step:
            values |= record
    return {
        name: value for name, value in values.items() if isinstance(value, float) and math.isfinite(value)
    }


def _count_parameters(index_url: str) -> int:
    """Return the number of model parameters in a checkpoint, or 0 if ``index_url`` is empty."""
    tensors = read_index(index_url)["tensors"] if index_url else {}
    return sum(math.prod(tensor["shape"]) for name, tensor in tensors.items() if name.startswith("model."))
