"""Open the checkpoint that ``tokenmill resume`` or ``--resume-from-checkpoint`` has chosen for a job.

The choice reaches the job in one of two ways:

    resume RUN --lr 1e-4, --from-step 20      the job's ``branched_from``, in another folder of this job
    --resume-from-checkpoint FOLDER           the job's input ``resume_from``

Either applies only until the job has a checkpoint of its own. Pretraining and fine-tuning both use this
module.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import FormatError, IdentityError, InputError, StorageError, TokenmillError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.operations.curves.curve_files import copy_curve_files
from tokenmill.run_folder.files.checkpoint_index import (
    State,
    has_index,
    list_steps,
    read_metrics,
    step_folder,
)
from tokenmill.run_folder.files.paths import locate_branch_point
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.training.checkpointing.branch import refuse_weights_alone
from tokenmill.training.samples.cuts import refuse_changed_data

DATA_COUNTER = "trained_data"
"""Key of a checkpoint's counters under which each source of training data has a short description."""


def open_resumed(task: Task) -> Checkpoint | None:
    """Open the checkpoint that the user chose for a job to continue from, or return None.

    Raises:
        InputError: the checkpoint is gone.
        ConfigError: the checkpoint has only weights.
        IdentityError: documents were removed from the data that it was trained on.
    """
    if task.job.branched_from:
        opened = _open_branch_point(task)
    elif pieces := task.inputs(RESUME_INPUT):
        opened = tensor_files.open_pieces(pieces)
    else:
        return None
    refuse_weights_alone(opened.state, opened.url)
    if task.rank == 0:
        writer_job = find_job(opened.url, JobFolder(task.job_url))
        if writer_job:
            refuse_changed_data(writer_job)
    return opened


def refuse_other_data(task: Task, opened: Checkpoint, sources: Mapping[str, str]) -> None:
    """Raise IdentityError if the checkpoint of ``--resume-from-checkpoint`` has its position in other data.

    ``sources`` describes the job's data as in ``DATA_COUNTER``. A source that the checkpoint has not recorded
    is accepted. ``resume`` has compared the data of a branch already.
    """
    if task.job.branched_from:
        return
    recorded = opened.state.extra["counters"].get(DATA_COUNTER, {})
    for name, description in sources.items():
        if recorded.get(name, description) != description:
            raise IdentityError(
                "the checkpoint was trained on other data, so resuming would skip or repeat some of the data",
                where=f"{opened.url}, source {name}",
                expected=recorded[name],
                got=description,
                fix="pass the data and the options that the checkpoint was trained with; or, to train its "
                "weights on the new data, pass it as --model to sft or continue-pretraining",
            )


def _open_branch_point(task: Task) -> Checkpoint:
    url = locate_branch_point(task.run_url, task.job.branched_from)
    if not has_index(url):
        raise InputError(
            "the checkpoint that this job should resume from no longer exists",
            where=url,
            fix="restore it; or choose one that `tokenmill status RUN --checkpoints` lists: "
            "tokenmill resume RUN --from-step STEP",
        )
    return tensor_files.open_folder(url)


def read_own_state(task: Task) -> State | None:
    """Return the metadata of the job's newest readable checkpoint, or None if it has none."""
    for step in reversed(list_steps(task.progress_url, complete=False)):
        # An unreadable checkpoint is skipped here. The checkpointer deals with it later.
        with contextlib.suppress(FormatError, InputError, StorageError):
            return tensor_files.open_folder(step_folder(task.progress_url, step)).state
    return None


def inherit_records(task: Task, checkpoint_url: str, step: int) -> list[dict[str, Any]]:
    """Copy the curves of the job that wrote a checkpoint, and return its logged metrics up to ``step``.

    A checkpoint that was copied out of its job folder has neither curves nor metrics.
    """
    writer_job = find_job(checkpoint_url, JobFolder(task.job_url))
    if writer_job is None:
        return []
    inherit_curves(task, writer_job.url)
    return read_metrics(writer_job.at("progress"), last_step=step)


def inherit_curves(task: Task, job_url: str) -> None:
    """Copy the curves of the job that this job continues from. A failure is only logged."""
    try:
        copy_curve_files(job_url, task.job_url)
    except (TokenmillError, OSError) as error:
        task.log.warning(
            "cannot copy the earlier run's curves, so only its logged steps are plotted: %s", error
        )
