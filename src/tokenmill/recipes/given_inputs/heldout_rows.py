"""The optional input with a fine-tuning's validation rows, ``--eval-data``."""

from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.keys.outline import read_mapping

__all__: list[str] = []


def use_heldout_rows(draft: RecipeDraft) -> RecipeDraft:
    """Hold out no training rows by default if validation rows are given, and otherwise drop their input.

    Even an empty input would be a part of the job's identity.
    """
    for name, job in draft.jobs.items():
        inputs = dict(draft.inputs_of(name))
        source = str(inputs.pop("heldout_rows", ""))
        if not source or not draft.is_built_in_for(name, "examples"):
            continue
        if source in draft.optional_inputs and not draft.inputs.get(source):
            draft = draft.with_job(name, {**job, "inputs": inputs})
        else:
            options = {"heldout_share": 0.0, **read_mapping(job, "config")}
            draft = draft.with_job(name, {**job, "config": options})
    return draft
