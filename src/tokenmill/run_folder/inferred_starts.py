"""Infer the step and checkpoint from which a training job started, if it did not record them.

A job normally records its start in ``starts.json``. The record is missing while the job is still queued, for
a fine-tuning that started from step 0, and in job folders that predate the file. ``run_folder.history`` then
calls ``infer_start``.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.run_folder.files.paths import locate_branch_point
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.starts import TrainingStart

_FROM_SCRATCH = TrainingStart(step=0, checkpoint="", config={}, counters={}, time=0.0)


def infer_start(folder: JobFolder) -> TrainingStart | None:
    """Infer a training job's start from its definition or its checkpoints.

    Returns None if the start can only be read from a checkpoint, and the job has none yet.
    """
    if branch_point := folder.job.branched_from:
        url = locate_branch_point(folder.run_url, branch_point)
        return TrainingStart(
            step=int(branch_point.rpartition("@")[2]), checkpoint=url, config={}, counters={}
        )
    if folder.job.kind.is_tuning:  # a fine-tuning records its start only if it continues a checkpoint
        return _FROM_SCRATCH
    return _infer_from_checkpoint(folder)


def _infer_from_checkpoint(folder: JobFolder) -> TrainingStart | None:
    """Infer the start of a pretraining job without ``starts.json`` from its oldest checkpoint."""
    root = folder.at("progress")
    steps = list_steps(root)
    if not steps:
        return None
    extra = _read_extra(storage.join(step_folder(root, steps[0]), INDEX_NAME))
    # Without a mixture, this is a custom entry function, whose checkpoints may have another format.
    if "mixture" not in extra.get("config", {}):
        return _FROM_SCRATCH
    counters = extra.get("counters", {})
    # The checkpoint that the job loaded is among the planned files of its input "checkpoint".
    planned = folder.planned_files("checkpoint") if folder.num_shards() else {}
    loaded_index_url = next((url for url in planned if url.endswith(INDEX_NAME) and storage.exists(url)), "")
    skipped_samples = 0
    if loaded_index_url and extra["config"].get("start") == "state":
        skipped_samples = _read_extra(loaded_index_url).get("counters", {}).get("skipped_samples", 0)
    return TrainingStart(
        step=counters.get("begun_after", {}).get("step", 0),
        checkpoint=loaded_index_url,
        config=extra["config"],
        counters={**counters, "skipped_samples": skipped_samples},
    )


def _read_extra(index_url: str) -> Mapping[str, Any]:
    """Return the ``extra`` metadata of a checkpoint's index, or an empty mapping if it is damaged."""
    try:
        return state_of(read_index(index_url)).extra
    except FormatError:  # the damage is reported when the checkpoint is loaded
        return {}
