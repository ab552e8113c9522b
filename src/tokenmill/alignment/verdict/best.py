"""Save and load the weights of step 0 and of the best step so far, for the option ``keep_best``.

The ``Assessor`` calls this module. The weights are stored in the job's folder as ``progress/best-STEP``.
"""

import shutil
from collections.abc import Collection
from dataclasses import replace

from tokenmill import storage
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import write_weights
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, has_index
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.training.checkpointing.checkpointer import load
from tokenmill.training.checkpointing.masters import MASTER_PREFIX
from tokenmill.training.checkpointing.saving import LocalTensor, boxes_of, tensors_to_write

_PREFIX = "best-"


def save_best(task: Task, updater: Updater, step: int, kept_steps: Collection[int]) -> None:
    """Save the trainable weights as those of ``step``. This is a collective operation.

    The saved weights of all other steps are removed, except for step 0 and ``kept_steps``.
    """
    model = updater.model
    boxes = boxes_of(tensors_to_write(_list_weights(updater)), copy=False)
    folder = storage.join(task.progress_url, _folder_name(step))
    write_weights(boxes.items(), folder, replace(model.state, step=step), model.layout.everyone)
    # Remove nothing at step 0, which is saved before a resumed job knows which steps it needs.
    if task.rank == 0 and step:
        kept = {_folder_name(kept_step) for kept_step in (0, step, *kept_steps)}
        for name in storage.list_names(task.progress_url):
            if name.startswith(_PREFIX) and name not in kept:
                tensor_files.remove(storage.join(task.progress_url, name))


def copy_best(task: Task, checkpoint_url: str, step: int) -> bool:
    """Copy the saved weights of ``step`` from the job that wrote the checkpoint at ``checkpoint_url``.

    Returns False if that job or those weights cannot be found.
    """
    source_job = find_job(checkpoint_url, JobFolder(task.job_url))
    if source_job is None or not has_index(source_job.at("progress", _folder_name(step))):
        return False
    files = tensor_files.open_folder(source_job.at("progress", _folder_name(step))).files
    for name, url in reversed(files.items()):  # the index comes last
        target = storage.join(task.progress_url, _folder_name(step), name)
        storage.remove(target)  # an earlier attempt may have left it
        with storage.open_input(url, span=(0, None)) as source, storage.create(target) as copy:
            shutil.copyfileobj(source, copy)
    return True


def is_saved(task: Task, step: int) -> bool:
    """Return whether ``save_best`` has written all weights of a step."""
    return storage.exists(storage.join(task.progress_url, _folder_name(step), INDEX_NAME))


def load_best(task: Task, updater: Updater, step: int) -> None:
    """Load the weights that ``save_best`` wrote for ``step``. This is a collective operation."""
    opened = tensor_files.open_folder(storage.join(task.progress_url, _folder_name(step)))
    load(opened, [replace(item, name=f"model.{item.name}") for item in _list_weights(updater)])
    updater.share_weights()


def _folder_name(step: int) -> str:
    return f"{_PREFIX}{step:06d}"


def _list_weights(updater: Updater) -> list[LocalTensor]:
    """Return this rank's trained weights and their master copies, without the optimizer's other state."""
    return [item for item in updater.held() if item.name.startswith(("model.", MASTER_PREFIX))]
