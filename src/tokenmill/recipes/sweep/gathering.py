"""Add the *gathering* jobs of a sweep, which read all copies of a swept job as ``JOB-*``.

    inputs: {train-*: train-*.metrics}     ──▶  {train-seed1: train-seed1.metrics, train-seed2: …}
    config: {lines: {all: [train-*]}}      ──▶  {lines: {all: [train-seed1, train-seed2]}}

These jobs belong to no member of the sweep, so ``sweep.members`` adds them after the members are merged.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config.values import Place, unknown
from tokenmill.errors import ConfigError
from tokenmill.recipes.building import with_added_jobs
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.references import resolve_input_references
from tokenmill.run_folder.jobs.job import Recipe

_ALL_COPIES = re.compile(r"([\w-]+)-\*(\.[\w-]+)?")


def find_gathering_jobs(draft: RecipeDraft) -> set[str]:
    """Return the jobs that read ``JOB-*``, and those that come after one of them."""
    sources = {name: _list_dependencies(draft, name) for name in draft.jobs}
    found = {name for name, read in sources.items() if any(map(_ALL_COPIES.fullmatch, read))}
    while downstream := {name for name, read in sources.items() if name not in found and found & read}:
        found |= downstream
    return found


def add_gathering_jobs(recipe: Recipe, draft: RecipeDraft) -> Recipe:
    """Add a draft's jobs to a merged recipe, expanding each ``JOB-*`` to all copies of that job.

    Raises:
        ConfigError: a ``JOB-*`` names a job that is not swept, or an added job is wrong.
    """
    if not draft.jobs:
        return recipe
    copies: dict[str, list[str]] = {}
    swept_jobs = recipe.sweep.jobs if recipe.sweep else {}
    for name, job in swept_jobs.items():
        copies.setdefault(job.origin, []).append(name)
    draft = resolve_input_references(draft)
    return with_added_jobs(recipe, replace(draft, jobs=_expand(draft.jobs, copies, draft.place.at("jobs"))))


def without_stars(draft: RecipeDraft) -> RecipeDraft:
    """Return the draft with ``JOB`` in place of ``JOB-*``, for an outline of the file."""
    copies = {name: [name] for name in draft.jobs}
    jobs = {name: draft.jobs[name] for name in find_gathering_jobs(draft)}
    return replace(draft, jobs={**draft.jobs, **_expand(jobs, copies, draft.place.at("jobs"))})


def _list_dependencies(draft: RecipeDraft, job: str) -> set[str]:
    """Return the names of the jobs and recipe inputs that a job reads or waits for."""
    after = draft.jobs[job].get("after")
    named = [*draft.inputs_of(job).values(), *(after if isinstance(after, list | tuple) else ())]
    return {str(reference).partition(".")[0] for reference in named}


def _expand(value: Any, copies: Mapping[str, Sequence[str]], place: Place) -> Any:
    """Return a value in whose lists and mappings each ``JOB-*`` is repeated for the copies of the job."""
    if isinstance(value, list):
        items: list[Any] = []
        for index, item in enumerate(value):
            at = place.at(index)
            items += _expand_to_copies(item, copies, at).values() or [_expand(item, copies, at)]
        return items
    if not isinstance(value, Mapping):
        return value
    pairs = {}
    for key, item in value.items():
        if not (references := _expand_to_copies(item, copies, place.at(key))):
            pairs[key] = _expand(item, copies, place.at(key))
        elif "*" in str(key):
            pairs |= {key.replace("*", labels): text for labels, text in references.items()}
        else:
            fix = f"write {key}-*: {item}"
            raise ConfigError(
                "the value refers to all copies of a swept job, so its key needs a *",
                where=str(place.at(key)),
                got=item,
                fix=fix,
            )
    return pairs


def _expand_to_copies(value: Any, copies: Mapping[str, Sequence[str]], place: Place) -> dict[str, str]:
    """Expand ``JOB-*`` or ``JOB-*.port`` to the name of each copy, keyed by the copy's labels.

    The result is empty for any other value.
    """
    match = _ALL_COPIES.fullmatch(value) if isinstance(value, str) else None
    if not match:
        return {}
    if match[1] not in copies:
        is_dependency = bool({"inputs", "after"} & set(place.path[2:3]))
        if not is_dependency:  # in a config it may be a glob
            return {}
        raise unknown("swept job", match[1], copies, place)
    return {name.removeprefix(f"{match[1]}-"): name + (match[2] or "") for name in copies[match[1]]}
