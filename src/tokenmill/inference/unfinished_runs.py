"""Explain why a run that the user named as a model has no usable model.

``inference.resolving`` calls these checks when it finds no trained weights in a run. A ``refuse_`` function
raises an InputError with the next command to try if its case applies, and otherwise returns.
"""

import shlex

from tokenmill import storage
from tokenmill.backends.queues import queue_of
from tokenmill.errors import InputError
from tokenmill.executors.run_state import job_status
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.document_ends import find_document_ends
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    driver_of,
    find_replaced_folders,
    folders_of,
    list_sibling_folders,
    select_folders,
    skip_if_damaged,
)

_CONVERSIONS = ("import", "new_tokens")
"""Roles of the jobs that only prepare a model for training."""


def refuse_unfinished_training(run: str, place: str, job: str = "") -> None:
    """Raise an error that points to the newest checkpoint of a run's last unfinished training job.

    Does nothing if no unfinished job has a checkpoint or an earlier result.

    Args:
        run: the run's folder.
        place: the model as the user named it.
        job: the only job to consider. If empty, all jobs are considered.

    Raises:
        InputError: there is such a checkpoint.
    """
    for name, job_folder in reversed(select_folders(run, job).items()):
        if job_folder.manifest() is not None:
            continue
        history = TrainingHistory(job_folder)
        replaced_urls = {folder.url for folder in find_replaced_folders(run).get(name, ())}
        abandoned = [saved for saved in history.other_checkpoints if saved.folder.url in replaced_urls]
        note = ""
        if history.newest:
            saved = history.newest
        elif abandoned:
            # Take the newest by time, since the highest step may belong to a different model.
            saved = max(abandoned, key=lambda old: (_read_saving_time(old.folder, old.url), old.step))
            note = ", with earlier options"
        else:
            _refuse_earlier_result(run, place, name, job_folder)
            continue
        fix = _name_next_command(run, job_folder)
        # The checkpoints of a fine-tuning job hold only what it needs to resume, such as its adapters, so
        # their path is not suggested as a model.
        if not (job_folder.job.kind.is_built_in and job_folder.job.kind.is_tuning):
            fix = f"pass that checkpoint as the model: {shlex.quote(saved.url)}; or {fix}"
        raise InputError(
            f"the training job {name} is not complete",
            where=place,
            expected="the model of a finished training job",
            got=f"its checkpoint of step {saved.step:,}{note}",
            fix=fix,
        )


def refuse_broken_training(run: str, training: JobFolder, checkpoint: str) -> None:
    """Raise InputError if an unfinished training job has failed or was killed, and nothing continues it.

    ``checkpoint`` is the name of the job's newest checkpoint.
    """
    attempts = training.read_first_ranks()
    last = max(attempts, key=lambda attempt: (attempt.sequence, attempt.started), default=None)
    has_broken_off = last is not None and last.outcome not in ("stopped", "done")
    if has_broken_off and not training.is_cancelled() and not may_be_running(run, training):
        raise InputError(
            f"the training job {training.job.name} has failed or was killed before it was complete",
            where=run,
            fix=f"{_name_next_command(run, training)}; or name its newest checkpoint: "
            + shlex.quote(checkpoint),
        )


def refuse_untrained(run: str, place: str, last_job: str, training: JobFolder) -> None:
    """Raise InputError if a run's last model is only the one that an unfinished training job starts from."""
    if is_untrained(folders_of(run)[last_job]):
        refuse_unfinished_training(run, place)
        raise InputError(
            f"the training job {training.job.name} is not complete",
            where=place,
            expected="its trained model, or a checkpoint",
            got="only the untrained model",
            fix=_name_next_command(run, training),
        )


def refuse_data_run(run: str, place: str) -> None:
    """Raise InputError if a run only prepares data, so that waiting for a model would be in vain."""
    folders = list(folders_of(run).values())
    if not folders or not all(map(_prepares_data, folders)):
        return
    fix = "name a run that trains a model, a model's folder, or OWNER/NAME on the Hub"
    if len(find_document_ends([folder.job for folder in folders])) == 1:
        purpose = "for this run's documents"
        unfinished = [folder for folder in folders if folder.manifest() is None]
        if unfinished and may_be_running(run, unfinished[0]):
            purpose = "for this run's documents, once it has ended"
        elif unfinished:
            purpose = "to finish this run and then write its documents"
        fix += f"; {purpose}: tokenmill resume {shlex.quote(run)} --output FILE.jsonl"
    raise InputError("the run prepares data, and has no language model", where=place, fix=fix)


def _prepares_data(folder: JobFolder) -> bool:
    if not is_job(folder.url):
        return False
    return folder.job.kind.is_built_in and folder.job.kind.stage in ("data", "tokens")


def _name_next_command(run: str, folder: JobFolder) -> str:
    """Return the command to suggest: ``status`` if the job may be running, otherwise ``resume``."""
    return f"tokenmill {'status' if may_be_running(run, folder) else 'resume'} {shlex.quote(run)}"


def _refuse_earlier_result(run: str, place: str, name: str, current: JobFolder) -> None:
    """Raise an error that points to the newest model that a job finished with earlier options.

    Does nothing if there is no such model.
    """
    finished_models = []
    for folder in list_sibling_folders(current.url):
        with skip_if_damaged(folder.url):
            outputs = (folder.manifest() or {}).get("outputs", ())
            path = next(
                (output["path"] for output in outputs if output["name"] == f"checkpoint/{INDEX_NAME}"), ""
            )
            if path and not is_untrained(folder) and storage.exists(folder.at(path)):
                url = folder.at(path.rpartition("/")[0])
                finished_models.append((_read_saving_time(folder, url), url))
    if finished_models:
        _, newest_url = max(finished_models)
        model = shlex.quote(newest_url)
        raise InputError(
            f"the training job {name} is not complete",
            where=place,
            expected="the model of a finished training job",
            got="only the model that it finished with earlier options",
            fix=f"pass that model explicitly, as in: tokenmill generate {model} 'Once upon a time'; "
            f"or {_name_next_command(run, current)}",
        )


def _read_saving_time(folder: JobFolder, checkpoint_url: str) -> float:
    """Return the time at which a checkpoint was written.

    If the store does not say, the start of the job's last attempt is used instead.
    """
    written = storage.read_modification_time(storage.join(checkpoint_url, INDEX_NAME))
    if written is not None:
        return written
    attempts = folder.read_first_ranks()
    return max((attempt.started for attempt in attempts), default=0.0)


def is_untrained(folder: JobFolder) -> bool:
    """Return whether a job only prepares a model for training, by importing it or adding tokens."""
    return folder.job.kind.role in _CONVERSIONS


def may_be_running(run: str, folder: JobFolder) -> bool:
    """Return whether a job may continue without ``resume``, under a driver or in a queue."""
    if driver_of(run):
        return True
    queue = queue_of(run)
    activity = job_status(folder, driven=False, queue=queue).activity
    return activity not in ("", "ended") or queue.has_controller()
