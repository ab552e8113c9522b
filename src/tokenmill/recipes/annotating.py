"""Find the stages that set each value of a loaded recipe.

``tokenmill plan --show-recipe`` calls this module. It compares the drafts before and after each stage, so a
pass does not have to report what it changes. Values that no draft has are the defaults of their entry, and
are shown only on request.
"""

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.config.values import plain
from tokenmill.recipes.annotated_recipe import MISSING, AnnotatedRecipe, KeyPath, find_changes, list_children
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.stage_trace import StageTrace
from tokenmill.recipes.stages import APPLY_OVERRIDES, STAGES
from tokenmill.run_folder.jobs.job import Job, Recipe

FIT_TO_RUN = "fit to run"
"""The label of changes after the stages: memory and task limits, sweeps, and choices of the run folder."""
_SECTIONS = ("name", "language", "budget", "benchmarks", "new_tokens", "tracking", "secrets")
"""The keys of a recipe file that are shown as they were written. Each is also a field of the draft."""
_REFERENCE = re.compile(r"\$\{(jobs\.[\w.-]+)(:-.*)?\}")


def annotate_recipe(recipe: Recipe, traces: Sequence[StageTrace], *, with_defaults: bool) -> AnnotatedRecipe:
    """Return the values of a loaded recipe, each labelled with the loading stages that set it.

    Args:
        recipe: the recipe as it will run.
        traces: the loads that ``trace_stages`` has recorded while the recipe was loaded.
        with_defaults: whether to include the values that have their default.
    """
    annotated = AnnotatedRecipe()
    last_trace = traces[-1]
    first_draft = last_trace.drafts[0]
    for section in _SECTIONS:
        if value := getattr(first_draft, section):
            annotated.store((section,), value)
            _label_overrides(annotated, first_draft, (section,), (section,), value)
    _add_inputs(annotated, recipe, last_trace)

    for job in recipe.in_order():
        swept = recipe.sweep.jobs.get(job.name) if recipe.sweep else None
        _add_job(annotated, job, swept.origin if swept else job.name, traces)
        if with_defaults:
            shown = annotated.values["jobs"][job.name]
            annotated.add_defaults(("jobs", job.name), shown, _describe_job(job))

    # Note each job that a stage has removed, and that the final recipe does not have.
    for stage, (before, after) in zip(STAGES, itertools.pairwise(last_trace.drafts), strict=True):
        for name in before.jobs:
            if name not in after.jobs and name not in annotated.values["jobs"]:
                annotated.removed["jobs", name] = stage.name
    return annotated


def _add_inputs(annotated: AnnotatedRecipe, recipe: Recipe, trace: StageTrace) -> None:
    path = ("inputs",)
    _replay_stages(annotated, trace, path, path, [draft.inputs for draft in trace.drafts])
    # Building the recipe turns the paths into absolute URLs, which gets no label.
    annotated.store(path, trace.built.inputs)
    annotated.update(path, trace.built.inputs, recipe.inputs, FIT_TO_RUN)


def _add_job(annotated: AnnotatedRecipe, job: Job, origin: str, traces: Sequence[StageTrace]) -> None:
    """Add a job, which was named ``origin`` during the stages. A sweep gives each copy another name."""
    path = ("jobs", job.name)
    final_values = _describe_job(job)
    candidates = [
        (trace, _describe_job(built))
        for trace in reversed(traces)
        for built in trace.built.jobs
        if built.name == origin
    ]
    if not candidates:  # the job gathers the members of a sweep, and was built after them
        annotated.update(path, MISSING, final_values, FIT_TO_RUN)
        return

    def count_changes(candidate: tuple[StageTrace, dict[str, Any]]) -> int:
        return len(list(find_changes(path, candidate[1], final_values, within_lists=True)))

    # Of several loads, the job comes from the one whose result is closest to it.
    trace, built_values = min(candidates, key=count_changes)
    # A copied value follows the overrides of its source, so it may differ from the value in the file.
    for reference_path, source in _list_references(path, trace.drafts[0].jobs_with_references.get(origin)):
        annotated.label(reference_path, f"copy of {source}")
    versions = [_read_job(draft, origin) for draft in trace.drafts]
    _replay_stages(annotated, trace, path, ("jobs", origin), versions)
    annotated.update(path, built_values, final_values, FIT_TO_RUN)


def _read_job(draft: RecipeDraft, name: str) -> Any:
    """Return a job's values in a draft, or ``MISSING`` if the draft has no such job.

    Empty values such as ``after: []`` are left out. The budget writes them into each job, without effect.
    """
    if name not in draft.jobs:
        return MISSING
    return {key: value for key, value in draft.jobs[name].items() if value not in ({}, [], ())}


def _replay_stages(
    annotated: AnnotatedRecipe, trace: StageTrace, path: KeyPath, written_path: KeyPath, versions: list[Any]
) -> None:
    """Store the versions of a job or of the inputs one after another, and label what each stage changes.

    ``written_path`` is the path by which overrides name the value that is stored at ``path``.
    """
    if versions[0] is not MISSING:
        annotated.store(path, versions[0])
        _label_overrides(annotated, trace.drafts[0], path, written_path, versions[0])
    for stage, (before, after) in zip(STAGES, itertools.pairwise(versions), strict=True):
        annotated.update(path, before, after, stage.name)


def _label_overrides(
    annotated: AnnotatedRecipe, draft: RecipeDraft, path: KeyPath, written_path: KeyPath, value: Any
) -> None:
    """Label the parts of a value that overrides have set. The first draft already contains these parts."""
    for override in draft.overrides:
        # `KEY+=MAPPING` sets only the keys of that mapping.
        targets = _list_leaves(override.path, override.value) if override.is_merge else [override.path]
        for target in targets:
            num_shared_keys = min(len(target), len(written_path))
            if target[:num_shared_keys] == written_path[:num_shared_keys]:
                inner_path = _translate_path(value, target[len(written_path) :])
                annotated.label((*path, *inner_path), APPLY_OVERRIDES.name)


def _translate_path(value: Any, override_path: KeyPath) -> KeyPath:
    """Return the key path of the part of a value that an override names, which may use list indices."""
    children = list_children(value)
    if not override_path or children is None:
        return ()
    key = override_path[0]
    if not isinstance(value, Mapping) and key.isdecimal() and int(key) < len(children):
        key = list(children)[int(key)]
    if key not in children:
        return ()
    return (key, *_translate_path(children[key], override_path[1:]))


def _list_references(path: KeyPath, value: Any) -> Iterator[tuple[KeyPath, str]]:
    """Yield the path and the source of each ``${jobs.…}`` reference in a value."""
    children = list_children(value)
    if children is not None:
        for key, child in children.items():
            yield from _list_references((*path, key), child)
    elif isinstance(value, list):  # a list of plain values is labelled as a whole
        yield from ((path, source) for item in value for _, source in _list_references(path, item))
    elif match := _REFERENCE.fullmatch(str(value)):
        yield path, match[1]


def _list_leaves(path: KeyPath, value: Any) -> Iterator[KeyPath]:
    """Yield the path of each value in nested mappings that is not itself a mapping with keys."""
    if not isinstance(value, Mapping) or not value:
        yield path
        return
    for key, child in value.items():
        yield from _list_leaves((*path, key), child)


def _describe_job(job: Job) -> dict[str, Any]:
    """Return the values that a run folder stores for a built job, without the job's name.

    The keys are those of a recipe file. ``Job.recorded`` leaves out newer fields, such as ``stop_at_step``
    and ``resources.threads``, while they have their defaults. So ``--details`` does not show those defaults.
    """
    values: dict[str, Any] = plain(job.recorded())
    del values["name"]
    return values
