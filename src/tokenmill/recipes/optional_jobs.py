"""Apply the key ``when`` of a job, which makes the job an optional step of its recipe.

    when: false                         runs after ``--set jobs.JOB.when=true``, which a flag may set
    when: inputs.evaluation_sets        runs if this key of the recipe has a value
    when: [inputs.tokenizer, jobs.…]    runs if any of these keys has a value

This pass runs while a recipe is loaded. A job that is left out costs nothing, because the jobs that would
read its documents read its input ``documents`` instead:

    dedup ──► (pii) ──► decontaminate        becomes        dedup ──► decontaminate
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config.values import Place, unknown
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import Jobs, JobValues, RecipeDraft
from tokenmill.recipes.overrides import find_job_overrides

_KEY = "when"
_DOCUMENTS = "documents"


def is_optional(job: JobValues) -> bool:
    """Return whether a job of a recipe file runs only under a condition."""
    return _KEY in job


def choose_optional_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Leave out each job whose condition does not hold.

    Raises:
        ConfigError: a condition is malformed, an override sets an option of a job that is left out, or
            another job needs an output of such a job.
    """
    optional = [name for name, job in draft.jobs.items() if is_optional(job)]
    if not optional:
        return draft
    left_out = [name for name in optional if not _is_wanted(draft, name)]
    for name in left_out:
        _refuse_unused_overrides(draft, name)
    jobs = bypass_jobs(draft.jobs, left_out)
    new_draft = replace(draft, jobs={name: _without_condition(job) for name, job in jobs.items()})
    for name in jobs:
        for key, source in new_draft.inputs_of(name).items():
            parent = str(source).partition(".")[0]
            if parent in left_out and source not in draft.inputs:
                raise ConfigError(
                    f"the job {name} reads an output of the job {parent}, which does not run",
                    where=str(draft.place.at("jobs", name, "inputs", key)),
                    got=str(source),
                    fix=_describe_condition(draft, parent),
                )
    return new_draft


def bypass_jobs(jobs: Jobs, left_out: Collection[str]) -> Jobs:
    """Remove the jobs ``left_out``, and connect the readers of their documents to their inputs."""
    replacements = {}
    for name in left_out:
        inputs = jobs[name].get("inputs")
        if isinstance(inputs, Mapping) and _DOCUMENTS in inputs:
            replacements[f"{name}.{_DOCUMENTS}"] = inputs[_DOCUMENTS]

    def follow(source: Any) -> Any:
        # Follow a chain of left-out jobs. The loop is bounded, since a cycle of jobs is rejected only later.
        for _ in replacements:
            source = replacements.get(str(source), source)
        return source

    kept = {}
    for name, job in jobs.items():
        if name in left_out:
            continue
        values = dict(job)
        if isinstance(job.get("inputs"), Mapping):
            values["inputs"] = {key: follow(source) for key, source in job["inputs"].items()}
        if isinstance(job.get("after"), list | tuple):
            values["after"] = [other for other in job["after"] if other not in left_out]
        kept[name] = values
    return kept


def _without_condition(job: JobValues) -> JobValues:
    return {key: value for key, value in job.items() if key != _KEY}


def _is_wanted(draft: RecipeDraft, name: str) -> bool:
    if draft.jobs[name][_KEY] is True:
        return True
    place = draft.place.at("jobs", name, _KEY)
    values = [_read_value(draft, key, place) for key in _list_keys(draft, name)]
    return any(values)


def _list_keys(draft: RecipeDraft, name: str) -> Sequence[str]:
    """Return the keys that the condition of a job names."""
    condition = draft.jobs[name][_KEY]
    if isinstance(condition, bool):
        return []
    keys = condition if isinstance(condition, list | tuple) else [condition]
    if not all(isinstance(key, str) for key in keys):
        raise ConfigError(
            "the value of `when` is not a valid condition",
            where=str(draft.place.at("jobs", name, _KEY)),
            expected="true, false, a key such as inputs.tokenizer, or a list of keys",
            got=repr(condition),
        )
    return keys


def _read_value(draft: RecipeDraft, key: str, place: Place) -> object:
    """Return the value of a dotted key. As in ``--set``, a block is named by its kind."""
    value: Any = {"inputs": draft.inputs, "jobs": draft.jobs}
    for depth, part in enumerate(key.split(".")):
        if isinstance(value, list | tuple):
            value = {item.get("kind"): item for item in value if isinstance(item, Mapping)}
        known = value if isinstance(value, Mapping) else {}
        is_section_or_name = depth < 2
        if part not in known and is_section_or_name:
            raise unknown("key", part, known, f"{place}, {key}")
        value = known.get(part)  # below a job's name, a key that is not written has no value
    return value


def _refuse_unused_overrides(draft: RecipeDraft, name: str) -> None:
    """Raise ConfigError if an override sets an option of the left-out job ``name``."""
    # Resources are exempt, because flags such as --time set them on all jobs of a recipe.
    for keys, override in find_job_overrides(draft, name):
        if keys[:1] not in (("resources",), (_KEY,)):
            raise ConfigError(
                f"an option is set for the job {name}, which does not run",
                where=override.origin,
                fix=f"remove the option, or {_describe_condition(draft, name)}",
            )


def _describe_condition(draft: RecipeDraft, name: str) -> str:
    """Return the advice for running a job that is left out."""
    options = []
    for key in _list_keys(draft, name):
        section, _, rest = key.partition(".")
        options.append(f"--{rest.replace('_', '-')} PATH" if section == "inputs" else f"--set {key}=VALUE")
    return "run the job with " + " or ".join(options or [f"--set jobs.{name}.{_KEY}=true"])
