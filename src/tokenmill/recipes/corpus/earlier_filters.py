"""Refuse a run with ``--earlier`` that silently drops a filter of the run that it continues.

Otherwise the second month of a corpus would hold the domains, licences or rows that the first month has
excluded. A filter may change from month to month, but only if the command names its new value.
"""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.custom_filter import FILTER_BLOCKS, FILTER_JOB
from tokenmill.recipes.draft import RecipeDraft, is_shipped
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of, read_run

_LISTS_INPUT = "url_lists"
_SHIPPED_LISTS = "/configs/data/url_lists"
_FILTER_OPTIONS = {
    "url": ("domains", "domains_path", "urls", "hard_words", "soft_words", "substrings"),
    "consent": ("licences", "directives", "more_crawlers"),
    "code_licence": ("licences",),
    "language": ("languages",),
    "where": ("condition",),
}
"""The options with which a user excludes documents, by the kind of their block."""


def refuse_forgotten_filters(run_url: str, draft: RecipeDraft, recipe: Recipe) -> None:
    """Raise ConfigError if a shipped recipe's default would replace a filter of the earlier run."""
    earlier_recipe = read_run(run_url)["recipe"]
    if not is_shipped(draft.place.source) or earlier_recipe["name"] != recipe.name:
        return
    changes = _compare_lists(earlier_recipe["inputs"], draft, recipe)
    changes += _compare_custom_filters(earlier_recipe["jobs"], draft)
    earlier_options = _list_filter_options(folder.job for folder in folders_of(run_url).values())
    new_options = _list_filter_options(recipe.jobs)
    typed_options = [override for override in draft.overrides if override.path[0] == "jobs"]
    for (kind, option), (job, earlier_value) in earlier_options.items():
        is_typed = any(option in item or item.path == ("jobs", job, "when") for item in typed_options)
        if is_typed or (kind == "language" and draft.language):
            continue
        _, default = new_options.get((kind, option), (job, "" if isinstance(earlier_value, str) else []))
        allows_fewer_licences = kind == "code_licence" and set(default) <= set(earlier_value)
        if default != earlier_value and not allows_fewer_licences:
            key = f"jobs.{job}.config.blocks.{kind}.{option}"
            # A job that runs only if its option is set, as `where` does, accepts no empty value.
            without = (key, default) if job in draft.jobs else (f"jobs.{job}.when", False)
            changes.append((Override.from_value(key, earlier_value), Override.from_value(*without)))
    if changes:
        as_before = " ".join(f"--set {shlex.quote(override)}" for override, _ in changes)
        defaults = " ".join(f"--set {shlex.quote(override)}" for _, override in changes)
        raise ConfigError(
            "the earlier run has filters that this command does not repeat",
            where=run_url,
            fix=f"to filter as before, add {as_before}; or, to do without them, {defaults}",
        )


def _compare_lists(
    earlier_inputs: Mapping[str, Sequence[str]], draft: RecipeDraft, recipe: Recipe
) -> list[tuple[Override, Override]]:
    """Return the overrides for the earlier and the default URL lists, if a user's own lists would be lost."""
    earlier_lists = list(earlier_inputs.get(_LISTS_INPUT, ()))
    is_typed = any(_LISTS_INPUT in override.path for override in draft.overrides)
    if is_typed or all(_SHIPPED_LISTS in url for url in earlier_lists):
        return []
    key = f"inputs.{_LISTS_INPUT}"
    default_lists = list(recipe.inputs.get(_LISTS_INPUT, ()))
    return [(Override.from_value(key, earlier_lists), Override.from_value(key, default_lists))]


def _compare_custom_filters(
    earlier_jobs: Sequence[Mapping[str, Any]], draft: RecipeDraft
) -> list[tuple[Override, Override]]:
    """Return the overrides with and without the earlier run's ``--filter``, if this command has none."""
    if any(override.path[:2] == FILTER_BLOCKS[:2] for override in draft.overrides):
        return []
    key = ".".join(FILTER_BLOCKS)
    return [
        (Override.from_value(key, job["config"]["blocks"]), Override.from_value(key, []))
        for job in earlier_jobs
        if job["name"] == FILTER_JOB
    ]


def _list_filter_options(jobs: Iterable[Job]) -> dict[tuple[str, str], tuple[str, Any]]:
    """Return the job's name and the value of each filter option that is set, by block kind and option."""
    options = {}
    pipelines = [job for job in jobs if job.kind.role == "pipeline"]
    blocks = [(job.name, block) for job in pipelines for block in job.config["blocks"]]
    for job_name, block in blocks:
        for option in _FILTER_OPTIONS.get(block.get("kind"), ()):
            if value := block.get(option):
                plain_value = value if isinstance(value, str) else list(value)
                options[block["kind"], option] = (job_name, plain_value)
    return options
