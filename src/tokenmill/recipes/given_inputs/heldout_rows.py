"""A recipe pass for ``--eval-data``, the optional input with a fine-tuning job's validation rows."""

import re

from tokenmill.recipes.draft import RecipeDraft, paths_of, read_mapping

_WHOLE_DATASET = re.compile(r"hf://datasets/[^/#]+/[^/#]+(#config=[^#]+)?")


def use_heldout_rows(draft: RecipeDraft) -> RecipeDraft:
    """Adapt the jobs that prepare examples to whether validation rows are given.

    If validation rows are given, no training rows are held out by default. If not, the job's input
    ``heldout_rows`` is removed, since even an empty input would be part of the job's identity.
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
    """Add ``#validation=auto`` to a Hub dataset if all jobs that read it use a validation split.

    The dataset then provides that split too. The Hub is not contacted here, so the jobs' identities do not
    depend on its answer.
    """
    for source, value in draft.inputs.items():
        readers = [name for name in draft.jobs if source in draft.inputs_of(name).values()]
        if readers and all(_uses_validation_split(draft, name) for name in readers):
            paths = paths_of(value)
            if len(paths) == 1 and _WHOLE_DATASET.fullmatch(paths[0]):
                draft = draft.with_paths(source, [f"{paths[0]}#validation=auto"])
    return draft


def _uses_validation_split(draft: RecipeDraft, name: str) -> bool:
    """Return whether a job prepares examples and takes its validation rows from its dataset's own split."""
    options = read_mapping(draft.jobs[name], "config")
    if not options.get("use_validation_split") or options.get("all_splits"):
        return False
    return draft.is_built_in_for(name, "examples") and "heldout_rows" not in draft.inputs_of(name)
