"""The start of a training job that has not recorded one in ``starts.json``."""

from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.checkpoint.index import INDEX_NAME, list_steps, read_index, state_of, step_folder
from tokenmill.errors import FormatError
from tokenmill.run_folder.files.paths import locate_branch_point
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.starts import TrainingStart

__all__: list[str] = []

_FROM_SCRATCH = TrainingStart(step=0, checkpoint="", config={}, counters={}, time=0.0)


def infer_start(folder: JobFolder) -> TrainingStart | None:
    """Derive a start from the job or from its checkpoints; None if the job has not started to train."""
    if name := folder.job.branched_from:
        url = locate_branch_point(folder.run_url, name)
        return TrainingStart(step=int(name.rpartition("@")[2]), checkpoint=url, config={}, counters={})
    if folder.job.kind.is_tuning:  # it records a start only if that is from a checkpoint
        return _FROM_SCRATCH
    return _infer_from_checkpoint(folder)


def _infer_from_checkpoint(folder: JobFolder) -> TrainingStart | None:
    """Return the start of an earlier release's pretraining, as far as its oldest checkpoint shows it."""
    root = folder.at("progress")
    steps = list_steps(root)
    if not steps:
        return None
    extra = _read_extra(storage.join(step_folder(root, steps[0]), INDEX_NAME))
    if "mixture" not in extra.get("config", {}):  # a custom entry, which may have checkpoints of its own kind
        return _FROM_SCRATCH
    counters = extra.get("counters", {})
    planned = folder.planned_files("checkpoint") if folder.num_shards() else {}
    loaded = next((url for url in planned if url.endswith(INDEX_NAME) and storage.exists(url)), "")
    skipped_samples = 0
    if loaded and extra["config"].get("start") == "state":
        skipped_samples = _read_extra(loaded).get("counters", {}).get("skipped_samples", 0)
    return TrainingStart(
        step=counters.get("begun_after", {}).get("step", 0),
        checkpoint=loaded,
        config=extra["config"],
        counters={**counters, "skipped_samples": skipped_samples},
    )


def _read_extra(index_url: str) -> Mapping[str, Any]:
    try:
        return state_of(read_index(index_url)).extra
    except FormatError:  # whoever loads the checkpoint reports the damage
        return {}
