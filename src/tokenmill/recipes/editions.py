"""Editions of recipes: a new run gets today's, and a run that has begun keeps the one in its record.

An edition differs from the one before it in these ways:

- Shipped recipes have other jobs. Their last files of edition N are in ``configs/recipes/earlier/N``.
- Options have other defaults. These are written into the jobs here, while the config classes keep the first
  default, because a stored job that lacks the option must still mean what it meant.
- A budget estimates differently: from edition 3 on, pages that are not from Common Crawl give more text.
  From edition 7 on, skipped files give none, and Office files little.
- Added jobs have other options: from edition 6 on, evaluations and exports read external models in place.
  Evaluations then also score tool calls.
- A sample has other content: from edition 9 on, ``sample://pages`` stands for ``sample://pages-v2``.
- From edition 9 on, a training that continues a checkpoint's data inherits its seed; see ``recipes.seeds``.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.listing.samples import name_newest_sample
from tokenmill.recipes.draft import RecipeDraft, is_shipped, paths_of
from tokenmill.recipes.keys.block_defaults import find_new_defaults
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.record.fields import EDITION

__all__ = ["EDITION", "file_of_edition", "has_new_defaults", "write_new_defaults"]

_PROMPT_DEFAULTS_EDITION = 6
_TRAINED_PROMPT_EDITION = 6
_EXACT_INTERVAL_EDITION = 6
_NEAR_COPIES_EDITION = 6
_LICENCE_EDITION = 7
_EXACT_TOKENIZER_EDITION = 8
_PAGES_WITHOUT_STUBS_EDITION = 9
_MIN_HELDOUT_QUESTIONS = 50
"""Enough to show that a fifth of the answers have become right."""


def file_of_edition(url: str, edition: int) -> str:
    """Return the file that a recipe had in an edition; its own, unless it is shipped and has changed."""
    if not storage.is_local(url) or not is_shipped(str(path := Path(url).resolve())):
        return url
    files = (path.parent / "earlier" / str(number) / path.name for number in range(edition, EDITION))
    return next((str(file) for file in files if file.is_file()), url)


def write_new_defaults(draft: RecipeDraft) -> RecipeDraft:
    """Give the defaults of the draft's edition to the options that are not written."""
    if draft.edition == 1:
        return draft
    if (draft.edition or EDITION) >= _NEAR_COPIES_EDITION:
        draft = _write_split_defaults(draft)
    for name, job in draft.jobs.items():
        config = job.get("config")
        if isinstance(config, Mapping | None) and _exports_prompt_defaults(draft, name):
            config = {"prompt_defaults": "template", **(config or {})}
            if (draft.edition or EDITION) >= _EXACT_TOKENIZER_EDITION:
                config = {"exact_tokenizer": True, **config}
        if not isinstance(config, Mapping):
            continue
        if _find_versioned(config):
            blocks = [_with_new_defaults(block, draft.edition) for block in config["blocks"]]
            config = {**config, "blocks": blocks}
        if _reads_code(config) and (draft.edition or EDITION) >= _LICENCE_EDITION:
            config = {**config, "reader": {"licence_version": 2, **config["reader"]}}
        if _takes_trained_prompt(draft, name, config):
            config = {"trained_prompt": True, **config}
        if config.get("by_source") and draft.is_built_in_for(name, "tokens"):
            source = draft.inputs_of(name).get(str(config.get("documents_input", "documents")))
            if len(paths_of(draft.inputs.get(str(source)))) > 1:
                config = {"sources_as_listed": True, **config}
        if "heldout_every_steps" in config and _has_exact_interval(draft, name):
            config = {"heldout_points": 0, **config}
        draft = draft.with_job(name, {**job, "config": config})
    return draft


def use_newest_samples(draft: RecipeDraft) -> RecipeDraft:
    """Replace ``sample://pages`` by its second version, since the content of a name never changes."""
    if (draft.edition or EDITION) < _PAGES_WITHOUT_STUBS_EDITION:
        return draft
    inputs = dict(draft.inputs)
    for name, value in draft.inputs.items():
        paths = list(paths_of(value))
        newest = [name_newest_sample(path) for path in paths]
        if newest != paths:
            inputs[name] = newest
    return replace(draft, inputs=inputs)


def has_new_defaults(recipe: Recipe) -> bool:
    """Return whether ``write_new_defaults`` or a budget's new estimate may have changed a recipe."""
    if recipe.budget:
        return True
    return any(
        "sources_as_listed" in job.config
        or "heldout_by" in job.config
        or "prompt_defaults" in job.config
        or job.config.get("trained_prompt")
        or job.config.get("heldout_points") == 0
        or (_reads_code(job.config) and "licence_version" in job.config["reader"])
        or _find_versioned(job.config)
        for job in recipe.jobs
    )


def _write_split_defaults(draft: RecipeDraft) -> RecipeDraft:
    """Split a fine-tuning's rows by near-copies, and hold out enough of them unless a share is written."""
    for name, job in draft.jobs.items():
        config = job.get("config") or {}
        rows = str(draft.inputs_of(name).get("rows", "")).partition(".")[0]
        if not (rows and isinstance(config, Mapping) and draft.is_built_in_for(name, "examples")):
            continue
        # Another run must find an environment's held-out tasks again, by their hash alone.
        if rows in draft.jobs and draft.role_of(rows) == "task_rows":
            continue
        config = {"heldout_by": "near_copies", **config}
        if "heldout_share" not in config and config["heldout_by"] == "near_copies":
            config = {"min_heldout_questions": _MIN_HELDOUT_QUESTIONS, "use_validation_split": True, **config}
        draft = draft.with_job(name, {**job, "config": config})
    return draft


def _has_exact_interval(draft: RecipeDraft, job: str) -> bool:
    """Return whether a job is a fine-tuning that keeps a written validation interval even if it is short."""
    role = draft.role_of(job)
    is_tuning = JobKind(role=role).is_tuning and draft.is_built_in_for(job, role)
    return is_tuning and (draft.edition or EDITION) >= _EXACT_INTERVAL_EDITION


def _exports_prompt_defaults(draft: RecipeDraft, job: str) -> bool:
    """Return whether a job is an export that writes a training's defaults into the chat template."""
    return (draft.edition or EDITION) >= _PROMPT_DEFAULTS_EDITION and draft.is_built_in_for(job, "export")


def _reads_code(config: Mapping[str, Any]) -> bool:
    reader = config.get("reader")
    return isinstance(reader, Mapping) and reader.get("format") == "code"


def _find_versioned(config: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    blocks = config.get("blocks")
    return list(filter(find_new_defaults, blocks)) if isinstance(blocks, list | tuple) else []


def _takes_trained_prompt(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a job chats with a checkpoint. Requests of a batch file are answered as by a server."""
    if (draft.edition or EDITION) < _TRAINED_PROMPT_EDITION:
        return False
    prompts = config.get("prompts")
    if isinstance(prompts, list | tuple) and not all(isinstance(each, str) for each in prompts):
        return draft.is_built_in_for(job, "generation")
    is_as_given = config.get("endpoint") or config.get("format") == "openai" or config.get("system") == ""
    return bool(config.get("as_chat")) and not is_as_given and draft.is_built_in_for(job, "batch_generation")


def _with_new_defaults(block: Any, edition: int | None) -> Any:
    defaults = find_new_defaults(block, edition)
    return {**defaults, **block} if defaults else block
