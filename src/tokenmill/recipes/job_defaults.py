"""Apply an edition, which is a version of the shipped recipes and defaults, while a recipe loads.

A new run gets the latest edition, and an existing run keeps the edition in its record. An edition differs
from the one before it in these ways:

- Shipped recipes have other jobs. Their last files of edition N are in ``configs/recipes/earlier/N``.
- Options have other defaults. These are written into the jobs here, while the config classes keep the first
  default, because a stored job that lacks the option must not change its meaning.
- Passes add other jobs or estimate differently. ``run_folder.compatibility`` lists every such change.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.recipes.block_defaults import find_new_defaults
from tokenmill.recipes.draft import RecipeDraft, is_shipped, paths_of
from tokenmill.recipes.inherited_prompts import find_prompt_source
from tokenmill.run_folder.compatibility import Change, has_change
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.listing.options import SKIP_HELDOUT
from tokenmill.run_folder.listing.samples import name_newest_sample
from tokenmill.run_folder.record.fields import EDITION

_MIN_HELDOUT_QUESTIONS = 50
"""The fewest held-out questions: enough to show that a fifth of the answers have become right."""


def file_of_edition(url: str, edition: int) -> str:
    """Return the file of a recipe as it was in an edition.

    This is ``url`` itself, unless the recipe is shipped and has changed since that edition.
    """
    if not storage.is_local(url):
        return url
    path = Path(url).resolve()
    if not is_shipped(str(path)):
        return url
    # A file is archived under the last edition that used it, so the first match from `edition` on is right.
    files = (path.parent / "earlier" / str(number) / path.name for number in range(edition, EDITION))
    return next((str(file) for file in files if file.is_file()), url)


def write_new_defaults(draft: RecipeDraft) -> RecipeDraft:
    """Write the defaults of the draft's edition into the jobs, for options that the user has not set."""
    defaults = [default for default in _NEW_JOB_DEFAULTS if has_change(draft.edition, default.change)]
    for name, job in draft.jobs.items():
        config = job.get("config") or {}
        if not isinstance(config, Mapping):
            continue
        for default in defaults:
            if default.applies(draft, name, config):
                config = default.add_to(config)
        if _find_versioned_blocks(config):
            blocks = [_with_new_defaults(block, draft.edition) for block in config["blocks"]]
            config = {**config, "blocks": blocks}
        if config:
            draft = draft.with_job(name, {**job, "config": config})
    return draft


def use_newest_samples(draft: RecipeDraft) -> RecipeDraft:
    """Replace ``sample://pages`` in the inputs with the name of its second version, in newer editions.

    The content behind a sample's name never changes, so a new version has a new name.
    """
    if not has_change(draft.edition, Change.PAGES_WITHOUT_STUBS):
        return draft
    inputs = dict(draft.inputs)
    for name, value in draft.inputs.items():
        paths = list(paths_of(value))
        newest = [name_newest_sample(path) for path in paths]
        if newest != paths:
            inputs[name] = newest
    return replace(draft, inputs=inputs)


def has_new_defaults(recipe: Recipe) -> bool:
    """Return whether a recipe may depend on its edition.

    It may if it has an option with a new default, has a budget, or skips the held-out splits of an input.
    """
    if recipe.budget or any(SKIP_HELDOUT in text for texts in recipe.inputs.values() for text in texts):
        return True
    return any(
        "sources_as_listed" in job.config
        or "heldout_by" in job.config
        or "prompt_defaults" in job.config
        or job.config.get("trained_prompt")
        or "earlier_stage" in job.inputs
        or job.config.get("heldout_points") == 0
        or (_reads_code(job.config) and "licence_version" in job.config["reader"])
        or _find_versioned_blocks(job.config)
        for job in recipe.jobs
    )


def _reads_code(config: Mapping[str, Any]) -> bool:
    reader = config.get("reader")
    return isinstance(reader, Mapping) and reader.get("format") == "code"


def _find_versioned_blocks(config: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the blocks of a config that have new defaults in some edition."""
    blocks = config.get("blocks")
    return list(filter(find_new_defaults, blocks)) if isinstance(blocks, list | tuple) else []


def _with_new_defaults(block: Any, edition: int | None) -> Any:
    defaults = find_new_defaults(block)
    return {**defaults, **block} if defaults else block


def _tokenizes_listed_sources(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a job tokenizes by source, from a recipe input that has several paths."""
    if not config.get("by_source") or not draft.is_built_in_for(job, "tokens"):
        return False
    source = draft.inputs_of(job).get(str(config.get("documents_input", "documents")))
    return len(paths_of(draft.inputs.get(str(source)))) > 1


def _splits_rows(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a job prepares examples from rows, other than the task rows of an environment."""
    rows_source = str(draft.inputs_of(job).get("rows", "")).partition(".")[0]
    if not rows_source or not draft.is_built_in_for(job, "examples"):
        return False
    # Another run must find an environment's held-out tasks again, by their hash alone.
    return rows_source not in draft.jobs or draft.role_of(rows_source) != "task_rows"


def _splits_without_share(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a job has ``heldout_by: near_copies`` for its rows but sets no ``heldout_share``."""
    is_by_near_copies = config.get("heldout_by") == "near_copies"
    return is_by_near_copies and "heldout_share" not in config and _splits_rows(draft, job, config)


def _tunes_with_interval(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a built-in fine-tuning job sets ``heldout_every_steps``."""
    if "heldout_every_steps" not in config:
        return False
    role = draft.role_of(job)
    return JobKind(role=role).is_tuning and draft.is_built_in_for(job, role)


def _is_export(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    return draft.is_built_in_for(job, "export")


def _generates_from_chats(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a generation job formats its prompts as chats for a checkpoint."""
    prompts = config.get("prompts")
    if isinstance(prompts, list | tuple) and not all(isinstance(prompt, str) for prompt in prompts):
        return draft.is_built_in_for(job, "generation")
    keeps_given_prompt = (
        config.get("endpoint") or config.get("format") == "openai" or config.get("system") == ""
    )
    return (
        bool(config.get("as_chat"))
        and not keeps_given_prompt
        and draft.is_built_in_for(job, "batch_generation")
    )


def _answers_requests(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a batch job sends chats to an endpoint, or answers the requests of a batch file."""
    if not (config.get("endpoint") or config.get("format") == "openai") or config.get("system") == "":
        return False
    return draft.is_built_in_for(job, "batch_generation")


def _evaluates_items(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether an evaluation job may score a fine-tuned model on the user's own rows."""
    checkpoint = draft.inputs_of(job).get("checkpoint")
    if checkpoint and not find_prompt_source(draft, str(checkpoint)):
        return False
    has_items = "items" in draft.inputs_of(job) and isinstance(config.get("writing", {}), Mapping)
    return has_items and draft.is_built_in_for(job, "evaluation")


@dataclass(frozen=True)
class _JobDefault:
    """Config defaults that a newer edition introduces, with the test for the jobs that get them."""

    change: Change
    applies: Callable[[RecipeDraft, str, Mapping[str, Any]], bool]
    """Whether a job gets the defaults, given the draft, the job's name and its config.

    The config already has the defaults of the earlier rows of ``_NEW_JOB_DEFAULTS``.
    """
    values: Mapping[str, Any]
    section: str = ""
    """The config key under which the values are added. Empty means the top level."""

    def add_to(self, config: Mapping[str, Any]) -> Mapping[str, Any]:
        if self.section:
            return {**config, self.section: {**self.values, **config.get(self.section, {})}}
        return {**self.values, **config}


_NEW_JOB_DEFAULTS = (
    _JobDefault(Change.SOURCES_AS_LISTED, _tokenizes_listed_sources, {"sources_as_listed": True}),
    _JobDefault(Change.HELDOUT_BY_NEAR_COPIES, _splits_rows, {"heldout_by": "near_copies"}),
    _JobDefault(
        Change.HELDOUT_BY_NEAR_COPIES,
        _splits_without_share,
        {"min_heldout_questions": _MIN_HELDOUT_QUESTIONS, "use_validation_split": True},
    ),
    _JobDefault(Change.EXACT_VALIDATION_INTERVAL, _tunes_with_interval, {"heldout_points": 0}),
    _JobDefault(Change.EXPORTED_PROMPT_DEFAULTS, _is_export, {"prompt_defaults": "template"}),
    _JobDefault(Change.TRAINED_PROMPT, _generates_from_chats, {"trained_prompt": True}),
    _JobDefault(
        Change.SECOND_LICENCE_VERSION,
        lambda draft, job, config: _reads_code(config),
        {"licence_version": 2},
        section="reader",
    ),
    _JobDefault(Change.EXACT_EXPORTED_TOKENIZER, _is_export, {"exact_tokenizer": True}),
    _JobDefault(Change.OWN_ROWS_AS_TRAINED, _answers_requests, {"trained_prompt": True}),
    _JobDefault(
        Change.OWN_ROWS_AS_TRAINED, _evaluates_items, {"trained_prompt": "own_rows"}, section="writing"
    ),
)
