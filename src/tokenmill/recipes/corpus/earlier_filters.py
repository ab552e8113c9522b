"""Refuse a run with ``--earlier`` that silently drops a filter of the run that it continues.

Otherwise the second month of a corpus would hold the domains, licences or rows that the first month has
excluded. A filter may change from month to month, but only if the command names its new value.
"""

import os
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
            changes.append((_format_set(key, earlier_value), _format_set(*without)))
    if changes:
        as_before = " ".join(setting for setting, _ in changes)
        defaults = " ".join(setting for _, setting in changes)
        raise ConfigError(
            "the earlier run has filters that this command does not repeat",
            where=run_url,
            fix=f"to filter as before, add {as_before}; or, to do without them, {defaults}",
        )


def _format_set(key: str, value: Any) -> str:
    return f"--set {shlex.quote(Override.from_value(key, value))}"


def _format_filter(blocks: Sequence[Mapping[str, Any]]) -> str:
    """Return the flags ``--filter`` that give these blocks, or ``--set`` if the flag cannot give them."""
    flags = []
    for block in blocks:
        name = str(block.get("function"))
        module, _, function = name.rpartition(".")
        file = os.path.join(block.get("folder", ""), f"{module}.py")
        if block.get("folder") or os.path.isfile(file):
            name = f"{file}:{function}"
        has_options = not block.keys() <= {"kind", "function", "folder"}
        if block.get("kind") != "lambda" or has_options or "," in name:
            return _format_set(".".join(FILTER_BLOCKS), blocks)
        flags.append(f"--filter {shlex.quote(name)}")
    return " ".join(flags)


def _compare_lists(
    earlier_inputs: Mapping[str, Sequence[str]], draft: RecipeDraft, recipe: Recipe
) -> list[tuple[str, str]]:
    """Return the flags for the earlier and the default URL lists, if a user's own lists would be lost."""
    earlier_lists = list(earlier_inputs.get(_LISTS_INPUT, ()))
    is_typed = any(_LISTS_INPUT in override.path for override in draft.overrides)
    if is_typed or all(_SHIPPED_LISTS in url for url in earlier_lists):
        return []
    key = f"inputs.{_LISTS_INPUT}"
    default_lists = list(recipe.inputs.get(_LISTS_INPUT, ()))
    return [(_format_set(key, earlier_lists), _format_set(key, default_lists))]


def _compare_custom_filters(
    earlier_jobs: Sequence[Mapping[str, Any]], draft: RecipeDraft
) -> list[tuple[str, str]]:
    """Return the flags with and without the earlier run's ``--filter``, if this command has none."""
    if any(override.path[:2] == FILTER_BLOCKS[:2] for override in draft.overrides):
        return []
    key = ".".join(FILTER_BLOCKS)
    return [
        (_format_filter(job["config"]["blocks"]), _format_set(key, []))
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
