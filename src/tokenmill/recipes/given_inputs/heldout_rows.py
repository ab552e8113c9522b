"""The optional input with a fine-tuning's validation rows, ``--eval-data``."""

import re

from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.keys.outline import read_mapping

__all__: list[str] = []

_WHOLE_DATASET = re.compile(r"hf://datasets/[^/#]+/[^/#]+(#config=[^#]+)?")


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
    return _ask_for_validation_splits(draft)


def _ask_for_validation_splits(draft: RecipeDraft) -> RecipeDraft:
    """Let a data set of the Hub give its validation split too, if all its readers would hold that out.

    The Hub is not asked here, so the jobs' identities do not depend on its answer.
    """
    for source, value in draft.inputs.items():
        readers = [name for name in draft.jobs if source in draft.inputs_of(name).values()]
        if readers and all(_uses_validation_split(draft, name) for name in readers):
            paths = paths_of(value)
            if len(paths) == 1 and _WHOLE_DATASET.fullmatch(paths[0]):
                draft = draft.with_paths(source, [f"{paths[0]}#validation=auto"])
    return draft


def _uses_validation_split(draft: RecipeDraft, name: str) -> bool:
    options = read_mapping(draft.jobs[name], "config")
    if not options.get("use_validation_split") or options.get("all_splits"):
        return False
    return draft.is_built_in_for(name, "examples") and "heldout_rows" not in draft.inputs_of(name)
