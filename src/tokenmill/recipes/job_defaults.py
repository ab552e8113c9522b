"""Write into the jobs of a recipe the defaults that the config classes do not have.

Most of these defaults depend on a job's place in the recipe, which its config class cannot see. The classes
also keep the value with which an option was added, because a stored job that lacks the option must not change
its meaning. ``recipes.stages`` runs these passes.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.recipes.draft import RecipeDraft, paths_of, read_mapping
from tokenmill.recipes.inherited_prompts import find_prompt_source
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.listing.samples import name_newest_sample
from tokenmill.run_folder.source_names import MAX_SOURCES

_MIN_HELDOUT_QUESTIONS = 50
"""The fewest held-out questions: enough to show that a fifth of the answers have become right."""
SAMPLING_TEMPERATURE = 0.6
"""The default temperature for several samples of a prompt."""


def write_new_defaults(draft: RecipeDraft) -> RecipeDraft:
    """Write the defaults into the jobs, for options that the user has not set."""
    for name, job in draft.jobs.items():
        config = job.get("config") or {}
        if not isinstance(config, Mapping):
            continue
        for default in _NEW_JOB_DEFAULTS:
            if default.applies(draft, name, config):
                config = default.add_to(config)
        if config:
            draft = draft.with_job(name, {**job, "config": config})
    return draft


def list_usual_defaults(config_class: type[Any]) -> dict[str, Any]:
    """Return the defaults that a recipe gives a config class in place of the class's own, for the manual."""
    values: dict[str, Any] = {}
    # The classes are known by name, since importing them would slow every command down.
    class_name = config_class.__name__ if config_class.__module__.startswith("tokenmill.") else None
    if class_name == "PrepareConfig":
        values["max_tokens"] = "auto"  # written by ``row_lengths``
    for default in _NEW_JOB_DEFAULTS:
        if default.documented_for == class_name:
            values |= default.values
    return values


def use_newest_samples(draft: RecipeDraft) -> RecipeDraft:
    """Replace ``sample://pages`` in the inputs with the name of its second version.

    The content behind a sample's name never changes, so a new version has a new name.
    """
    inputs = dict(draft.inputs)
    for name, value in draft.inputs.items():
        paths = list(paths_of(value))
        newest = [name_newest_sample(path) for path in paths]
        if newest != paths:
            inputs[name] = newest
    return replace(draft, inputs=inputs)


def _tokenizes_listed_sources(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a job tokenizes by source, from a recipe input that has several paths."""
    if not config.get("by_source") or not draft.is_built_in_for(job, "tokens"):
        return False
    source = draft.inputs_of(job).get(str(config.get("documents_input", "documents")))
    return 1 < len(paths_of(draft.inputs.get(str(source)))) <= MAX_SOURCES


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


def _is_judged(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether another job reads the samples of a batch job."""
    return f"{job}.samples" in draft.sources_of("samples") and draft.is_built_in_for(job, "batch_generation")


def _samples_repeatedly(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a batch job gives several samples of each row."""
    if config.get("num_samples") in (None, 1) or not isinstance(config.get("sampling", {}), Mapping):
        return False
    return draft.is_built_in_for(job, "batch_generation")


def _may_sample_equal_ids(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether a batch job samples answers for rows whose ids need not be unique."""
    if not read_mapping(config, "sampling").get("temperature") or config.get("format") == "openai":
        return False
    source = draft.inputs_of(job).get(str(read_mapping(config, "reader").get("input") or "documents"))
    may_repeat_ids = str(source) in draft.inputs or bool(config.get("num_samples"))
    return may_repeat_ids and draft.is_built_in_for(job, "batch_generation")


def _evaluates_items(draft: RecipeDraft, job: str, config: Mapping[str, Any]) -> bool:
    """Return whether an evaluation job may score a fine-tuned model on the user's own rows."""
    checkpoint = draft.inputs_of(job).get("checkpoint")
    if checkpoint and not find_prompt_source(draft, str(checkpoint)):
        return False
    has_items = "items" in draft.inputs_of(job) and isinstance(config.get("writing", {}), Mapping)
    return has_items and draft.is_built_in_for(job, "evaluation")


@dataclass(frozen=True)
class _JobDefault:
    """Config defaults with the test for the jobs that get them."""

    applies: Callable[[RecipeDraft, str, Mapping[str, Any]], bool]
    """Whether a job gets the defaults, given the draft, the job's name and its config.

    The config already has the defaults of the earlier rows of ``_NEW_JOB_DEFAULTS``.
    """
    values: Mapping[str, Any]
    section: str = ""
    """The config key under which the values are added. Empty means the top level."""
    documented_for: str = ""
    """The name of the config class for which the manual shows these values as the defaults.

    It is empty for values that only follow from another option.
    """

    def add_to(self, config: Mapping[str, Any]) -> Mapping[str, Any]:
        if self.section:
            return {**config, self.section: {**self.values, **config.get(self.section, {})}}
        return {**self.values, **config}


_NEW_JOB_DEFAULTS = (
    _JobDefault(_tokenizes_listed_sources, {"sources_as_listed": True}),
    _JobDefault(_splits_rows, {"heldout_by": "near_copies"}, documented_for="PrepareConfig"),
    _JobDefault(
        _splits_without_share,
        {"min_heldout_questions": _MIN_HELDOUT_QUESTIONS, "use_validation_split": True},
        documented_for="PrepareConfig",
    ),
    _JobDefault(_tunes_with_interval, {"heldout_points": 0}),
    _JobDefault(_is_export, {"prompt_defaults": "template"}, documented_for="ModelExportConfig"),
    _JobDefault(_generates_from_chats, {"trained_prompt": True}, documented_for="GenerateConfig"),
    _JobDefault(_is_export, {"exact_tokenizer": True}, documented_for="ModelExportConfig"),
    _JobDefault(_answers_requests, {"trained_prompt": True}, documented_for="BatchConfig"),
    _JobDefault(_is_judged, {"num_samples": 1}),
    _JobDefault(_samples_repeatedly, {"temperature": SAMPLING_TEMPERATURE}, section="sampling"),
    _JobDefault(_may_sample_equal_ids, {"seed_by_position": True}, documented_for="BatchConfig"),
    _JobDefault(
        _evaluates_items, {"trained_prompt": "own_rows"}, section="writing", documented_for="GenerativeConfig"
    ),
)
