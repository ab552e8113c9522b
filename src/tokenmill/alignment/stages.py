"""Build the fine-tuning history that is recorded with a trained or merged model.

A *stage* is one training run, such as SFT or DPO. A result's history lists the stages of the model that it
started from, followed by its own stage. The training loop and the adapter merge call this module.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.alignment.adapter_base import Likeness
from tokenmill.models.tuning import Tuning, TuningStage
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY

UNRECORDED = TuningStage(method="an unrecorded fine-tuning")
"""Placeholder for a stage that changed the weights but left no record."""
_MERGE_DOUBTS = {
    "rounded": "The adapter was merged into weights that are rounded differently than in its training.",
    "other": "The adapter was merged into other weights than it was trained on.",
    "unknown": "The adapter was merged into weights that could not be compared with those of its training.",
}


def add_history(record: Mapping[str, Any] | None, source: State) -> dict[str, Any]:
    """Add the base model and the earlier stages of the checkpoint ``source`` to a training record."""
    this_stage = Tuning.from_record(record or {"method": "a custom method"})
    return {**(record or {}), **_continue_history(source, this_stage).to_record()}


def describe_merge(adapter: Tuning, source: State, likeness: Likeness) -> Tuning:
    """Return the history of the model that results from merging an adapter into ``source``."""
    merged = replace(adapter, trained_on=None, nf4_dtype=None, num_joined=0)
    if likeness != "same":
        last = adapter.stages[-1]
        if likeness == "other":  # the verdict was measured on another model
            last = replace(last, verdict="", outcome="", doubts=(), heldout={})
        last = replace(last, doubts=(*last.doubts, {"kind": "base", "text": _MERGE_DOUBTS[likeness]}))
        merged = replace(merged, stages=(*adapter.stages[:-1], last), examples=())
    continued = _continue_history(source, merged)
    # A base model that was exported and imported again has lost the stages that the adapter still records.
    adapter_has_more_stages = likeness in ("same", "rounded") and len(merged.stages) > len(continued.stages)
    return merged if adapter_has_more_stages else continued


def list_earlier_stages(source: State) -> tuple[TuningStage, ...]:
    """Return the stages that a history takes over from the checkpoint ``source``."""
    stages = Tuning.from_extra(source.extra).stages
    if not stages and CHANGE_KEY in source.extra:  # the weights were changed, but no stage says how
        return (UNRECORDED,)
    return stages


def _continue_history(source: State, tuning: Tuning) -> Tuning:
    """Return ``tuning`` with the history of the checkpoint ``source`` in front of its last stage."""
    history = Tuning.from_extra(source.extra)
    return replace(
        tuning,
        base_name=history.base_name,
        base_revision=history.base_revision,
        merge_of=history.merge_of,
        stages=(*list_earlier_stages(source), tuning.stages[-1]),
        has_all_stages=history.has_all_stages,
    )
