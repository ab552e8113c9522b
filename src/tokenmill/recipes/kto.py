"""Switch the preparation of a recipe's preference rows to labelled examples when the loss is KTO.

KTO trains on single answers with a label, not on pairs. This pass lets a user choose the loss without also
changing the job that prepares the examples.
"""

import logging
from dataclasses import replace

from tokenmill.recipes.draft import RecipeDraft, read_mapping
from tokenmill.recipes.overrides import find_job_overrides

_log = logging.getLogger(__name__)


def label_kto_examples(draft: RecipeDraft) -> RecipeDraft:
    """Set ``kind: labelled`` on each job of preference examples that only KTO jobs read.

    A kind that the user has set with an override is kept.
    """
    jobs = dict(draft.jobs)
    for name, job in draft.jobs.items():
        options = read_mapping(job, "config")
        if options.get("kind") != "preferences" or draft.role_of(name) != "examples":
            continue
        is_kind_overridden = any(keys == ("config", "kind") for keys, _ in find_job_overrides(draft, name))
        if not is_kind_overridden and _leads_only_to_kto(draft, name, frozenset()):
            _log.warning("KTO reads labelled examples, so jobs.%s.config.kind is set to `labelled`", name)
            jobs[name] = {**job, "config": {**options, "kind": "labelled"}}
    return replace(draft, jobs=jobs)


def _leads_only_to_kto(draft: RecipeDraft, name: str, seen: frozenset[str]) -> bool:
    """Return whether every chain of jobs that reads this job's examples ends in a job that trains with KTO.

    If no job reads its examples, the job itself must train with KTO. ``seen`` holds the chain so far.
    """
    if name in seen:  # a cycle, which is refused when the recipe is built
        return False
    output = f"{name}.examples"
    readers = [other for other, job in draft.jobs.items() if output in read_mapping(job, "inputs").values()]
    if not readers:
        return read_mapping(draft.jobs[name], "config").get("loss") == "kto"
    return all(_leads_only_to_kto(draft, reader, seen | {name}) for reader in readers)
