"""Let the length limit of examples follow the rows, unless the recipe or the user has chosen one.

A job that prepares examples with ``max_tokens: auto`` must know the model's context. This pass gives it the
input ``context_from``, which is the model that reads the examples. Fine-tuning does not change the context,
so a later stage takes the model from which the first stage starts, and need not wait for any training.
Prompts must also leave space for their answers, so their job gets the option ``reserved_tokens``.
"""

import math

from tokenmill.config.values import load_entry
from tokenmill.recipes.draft import RecipeDraft, read_mapping
from tokenmill.recipes.inherited_prompts import follow_input, list_ancestors
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.history import list_saved_steps
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

_INPUT = "context_from"
_SAMPLING_ROLES = ("reinforcement", "pairs", "comparison")
"""The roles that sample answers. A comparison is last, so that a change to it does not repeat a training."""


def follow_row_lengths(draft: RecipeDraft) -> RecipeDraft:
    """Set ``max_tokens: auto`` where the option is missing, and give such jobs the input ``context_from``."""
    for reader in draft.jobs:
        model = _find_first_model(draft, reader)
        upstream_jobs = follow_input(draft, reader, "examples")[1:] if model else []
        preparer = next((job for job in upstream_jobs if draft.is_built_in_for(job, "examples")), "")
        if not preparer or _INPUT in draft.inputs_of(preparer):
            continue
        config = read_mapping(draft.jobs[preparer], "config")
        ancestors = list_ancestors(draft, model)
        # Rows are read before a pretraining of the same recipe, so that bad rows stop the run early.
        is_pretrained_later = any(draft.role_of(job) == "pretraining" for job in ancestors)
        if preparer in ancestors or (is_pretrained_later and "max_tokens" not in config):
            continue
        if config.get("max_tokens", "auto") == "auto":
            if config.get("kind") == "prompts":
                config = {"reserved_tokens": _find_answer_tokens(draft, preparer), **config}
            draft = draft.with_job(
                preparer, {**draft.jobs[preparer], "config": {**config, "max_tokens": "auto"}}
            )
            draft = draft.rewired(preparer, {_INPUT: model})
    return draft


def _find_answer_tokens(draft: RecipeDraft, preparer: str) -> int:
    """Return the ``max_new_tokens`` of the job that answers the prompts of ``preparer``, or 0 for none."""
    readers = [job for job in draft.jobs if preparer in follow_input(draft, job, "examples")[1:]]
    samplers = [job for role in _SAMPLING_ROLES for job in readers if draft.is_built_in_for(job, role)]
    if not samplers:
        return 0
    folders = folders_of(draft.begun_run) if draft.begun_run else {}
    # A training may continue with another ``max_new_tokens``, but not with other examples.
    if preparer in folders and samplers[0] in folders and _has_trained(folders[samplers[0]]):
        return int(folders[preparer].job.config.get("reserved_tokens", 0))
    sampler = draft.jobs[samplers[0]]
    _, config_type = load_entry(str(sampler["entry"]))
    num_tokens = read_mapping(sampler, "config").get("max_new_tokens", config_type.max_new_tokens)
    # The sampler's own config reports an invalid value.
    return int(num_tokens) if isinstance(num_tokens, int | float) and 0 < num_tokens < math.inf else 0


def _has_trained(folder: JobFolder) -> bool:
    """Return whether a job is a training that has finished, or that has a checkpoint to continue from."""
    if not folder.job.kind.is_tuning:
        return False
    return bool(folder.job.branched_from) or has_manifest(folder.url) or bool(list_saved_steps(folder))


def _find_first_model(draft: RecipeDraft, reader: str) -> str:
    """Return the source of a job's model as it is before all fine-tuning in the recipe, or "" for none."""
    if "examples" not in draft.inputs_of(reader):
        return ""
    model = str(draft.inputs_of(reader).get("checkpoint", ""))
    for writer in follow_input(draft, reader, "checkpoint")[1:]:
        if not JobKind(role=draft.role_of(writer)).is_tuning:
            break
        model = str(draft.inputs_of(writer).get("checkpoint", ""))
    return model
