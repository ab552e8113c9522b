"""Let the length limit of examples follow the rows, unless the recipe or the user has chosen one.

A job that prepares examples with ``max_tokens: auto`` must know the model's context. This pass gives it the
input ``context_from``, which is the model that reads the examples. Fine-tuning does not change the context,
so a later stage takes the model from which the first stage starts, and need not wait for any training.
"""

from tokenmill.recipes.draft import RecipeDraft, read_mapping
from tokenmill.recipes.inherited_prompts import follow_input, list_ancestors
from tokenmill.run_folder.jobs.kinds import JobKind

_INPUT = "context_from"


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
            draft = draft.with_job(
                preparer, {**draft.jobs[preparer], "config": {**config, "max_tokens": "auto"}}
            )
            draft = draft.rewired(preparer, {_INPUT: model})
    return draft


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
