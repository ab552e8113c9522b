"""Describe where a model's weights come from, and warn if the user may mean other weights.

Commands such as ``serve`` and ``evaluate`` print the job, folder or Hub revision that they load. The warning
covers cases such as an unfinished run, or a later job that wrote only an adapter.
"""

import contextlib
import shlex
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.errors import InputError, TokenmillError
from tokenmill.executors.references.adapter_names import is_adapter, read_base
from tokenmill.executors.references.checkpoint_names import (
    BEST,
    StepName,
    choose_step,
    open_history,
    parse_step_name,
)
from tokenmill.executors.references.model_names import describe_commit
from tokenmill.executors.references.other_runs import merge_command, merge_command_of_run, results_of
from tokenmill.executors.references.run_results import find_model_jobs, list_last_jobs, locate_lone_adapter
from tokenmill.run_folder.files.paths import is_run, parse_job_path
from tokenmill.run_folder.history import is_superseded, parse_saved_step
from tokenmill.run_folder.reading import folders_of


@dataclass(frozen=True, kw_only=True)
class WeightsOrigin:
    """The source of a model's weights, in words for the user."""

    description: str
    caveat: str = ""
    """The reason why these may not be the weights that the user means. Empty if there is none."""
    fix: str = ""
    """A command that resolves the caveat."""
    is_ambiguous: bool = False
    """Whether the name could equally mean another model."""

    @property
    def warning(self) -> str:
        """The caveat and its fix as one line, or "" if there is no caveat."""
        return (
            f"{self.caveat}, and the weights are those of {self.description}: {self.fix}"
            if self.caveat
            else ""
        )


def find_origin(place: str, url: str, port: str = "checkpoint") -> WeightsOrigin:
    """Describe the job, folder or Hub revision that a model's weights come from.

    The origin has a caveat if the weights are a checkpoint of an unfinished job, unless the user chose the
    step. Other caveats apply only to a model that was named by its run folder alone, since the user has then
    not chosen a job.

    Args:
        place: the model as the user named it.
        url: the file or folder that the name resolved to. For a run, any path in the job's folder.
        port: the output of a run that is used.
    """
    if (commit := describe_commit(url)).startswith("hf://"):
        return WeightsOrigin(description=commit)

    # Find the run through which the user named the model: as RUN, RUN:job.port or RUN@STEP.
    step_name = parse_step_name(place)
    run = place if _is_run(place) else place.rpartition(":")[0]
    if step_name:
        run = step_name.run
    folders = folders_of(storage.absolute(run)) if run and _is_run(run) else {}

    # If no current or earlier job of that run wrote the weights, only their path is known.
    job_path = parse_job_path(url)
    if job_path is None or not folders or not (job_path.job in folders or is_superseded(url)):
        return WeightsOrigin(description=url)

    # Describe the job. It is *superseded* if training the run again has replaced its job folder.
    is_superseded_job = is_superseded(url)
    description = f"the job {job_path.job} of {run}"
    if is_superseded_job:
        description = f"the superseded job {job_path.folder_name} of {run}"
    if step_name:
        description = _describe_step(step_name, parse_saved_step(url), description)
    if step_name or is_superseded_job:  # the user chose exactly these weights, so there is no caveat
        return WeightsOrigin(description=description)

    # Warn of a checkpoint of an unfinished job. A job has a manifest only once it is complete.
    step = parse_saved_step(url)
    if step is not None and folders[job_path.job].manifest() is None:
        return WeightsOrigin(
            description=f"step {step:,} of {description}",
            caveat="the training job is not finished",
            fix=f"tokenmill resume {shlex.quote(run)}",
        )

    # With RUN:job.port, the user chose the job. Say so if the port is not the job's trained weights.
    if run != place:
        if place.endswith(".ema"):
            description = f"the moving average of {description}"
        elif place.endswith(".initial"):
            description = f"the initial weights of {description}"
        return WeightsOrigin(description=description)
    return _find_origin_in_run(run, job_path.job, port, description)


def _describe_step(name: StepName, saved_step: int | None, description: str) -> str:
    """Describe the origin of ``RUN@STEP``.

    ``saved_step`` is None for a job's final result, whose path has no step number.
    """
    history = open_history(name, str(name))
    step = choose_step(history, name, str(name)) if saved_step is None else saved_step
    text = f"step {step:,} of {description}"
    is_best = name.step == BEST
    # Only for fine-tuning: finding the best step of a pretraining job would take a pass over all its metrics.
    if history.folder.job.kind.is_tuning:
        with contextlib.suppress(TokenmillError):  # a damaged newer checkpoint does not matter here
            is_best = step == history.best_step
    return f"{text}, which had the best validation" if is_best else text


def _find_origin_in_run(run: str, job: str, port: str, description: str) -> WeightsOrigin:
    """Return the origin of a model that was named by its run folder alone.

    There is a caveat if the run is unfinished, a later job wrote only an adapter, or the run has several
    final models.
    """
    folders = folders_of(storage.absolute(run))
    ports = dict.fromkeys(find_model_jobs(folders, (port,)), port)
    if port == "checkpoint" and locate_lone_adapter(folders[job]):
        ports = find_model_jobs(folders, (port, "adapter"))
    result_names = {
        name: shlex.quote(f"{run}:{name}.{job_port}") for name, job_port in ({job: port} | ports).items()
    }
    if incomplete := [name for name, folder in folders.items() if folder.manifest() is None]:
        return WeightsOrigin(
            description=description,
            caveat=f"the run is not finished (not complete: {', '.join(incomplete)})",
            fix=f"tokenmill resume {shlex.quote(run)}; or name {result_names[job]}",
        )
    later_folders = list(folders.values())[list(folders).index(job) + 1 :]
    if adapters := [result for result in results_of(later_folders) if result.endswith(".adapter")]:
        return WeightsOrigin(
            description=description,
            caveat=f"the later job {adapters[-1].partition('.')[0]} has written only an adapter",
            fix=merge_command_of_run(run, results_of(folders.values())),
        )
    models = ports if port == "checkpoint" else {}
    if other_final_jobs := [name for name in list_last_jobs(folders, models) if name != job]:
        return WeightsOrigin(
            description=description,
            caveat="the run has several final models",
            fix=f"name one of {', '.join(result_names[name] for name in (job, *other_final_jobs))}",
            is_ambiguous=True,
        )
    return WeightsOrigin(description=description)


def refuse_adapter(url: str, place: str) -> None:
    """Raise ``InputError`` if the folder ``url``, which a user named ``place``, holds only a LoRA adapter."""
    if not is_adapter(url):
        return
    base = read_base(url)
    tokenizer = "" if base.is_from_config else base.tokenizer
    is_named_directly = storage.is_hub(url) or storage.absolute(place).rstrip("/") == url.rstrip("/")
    command = merge_command(base.model or "BASE_MODEL", place if is_named_directly else url, tokenizer)
    raise InputError(
        "this is only an adapter, not a whole model",
        where=place,
        expected="a model with all its weights",
        got=f"a LoRA adapter of {base.model}" if base.model else "a LoRA adapter",
        fix=f"{command}; then use runs/merged as the model",
    )


def _is_run(path: str) -> bool:
    return is_run(storage.absolute(path))
