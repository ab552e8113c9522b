"""Recipe passes that prepare the inputs and the initial model of a training job.

``recipes.stages`` runs them. They drop the tokenizing of optional text that is not given, turn an incomplete
``model`` into changes to a checkpoint's model, and prepare the evaluation of the weights at step 0.
"""

import typing
from collections.abc import Mapping
from dataclasses import replace

from tokenmill.config.values import load_entry
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.run_folder.jobs.ports import role_of_entry


def drop_unused_tokenizing(draft: RecipeDraft) -> RecipeDraft:
    """Remove each tokenizing job that is sharded over an optional input which is not given.

    The inputs by which other jobs read its outputs are removed too.
    """
    absent = [name for name in draft.optional_inputs if not draft.inputs.get(name)]
    unused = [
        name
        for name in draft.jobs
        if _sharded_source(draft, name) in absent and draft.role_of(name) == "tokens"
    ]
    if not unused:
        return draft
    jobs = {}
    for name, job in draft.jobs.items():
        sources = draft.inputs_of(name).items()
        kept = {key: source for key, source in sources if str(source).partition(".")[0] not in unused}
        if name not in unused:
            jobs[name] = {**job, "inputs": kept}
    return replace(draft, jobs=jobs)


def _sharded_source(draft: RecipeDraft, name: str) -> str | None:
    """Return the source of the input that a job names in ``sharding.over``."""
    sharding = draft.jobs[name].get("sharding")
    return draft.inputs_of(name).get(str(sharding.get("over"))) if isinstance(sharding, Mapping) else None


def move_partial_models(draft: RecipeDraft) -> RecipeDraft:
    """Move an incomplete ``model`` to ``model_changes`` if a pretraining job starts from a checkpoint."""
    for name, job in draft.jobs.items():
        if "checkpoint" not in draft.inputs_of(name) or draft.role_of(name) != "pretraining":
            continue
        # Some entries nest the training options under a key of their config. For the others, the key is
        # empty.
        key = role_of_entry(str(job["entry"])).config_at
        config = job.get("config")
        options = config.get(key) if key and isinstance(config, Mapping) else config
        if not isinstance(config, Mapping) or not isinstance(options, Mapping):
            continue
        if _is_partial(options.get("model")) and _takes_changes(str(job["entry"]), key):
            new_options = {option: value for option, value in options.items() if option != "model"}
            new_options["model_changes"] = {**options["model"], **(options.get("model_changes") or {})}
            draft = draft.with_job(
                name, {**job, "config": {**config, key: new_options} if key else new_options}
            )
    return draft


def keep_initial_weights(draft: RecipeDraft) -> RecipeDraft:
    """Set ``keep_initial`` in each pretraining job whose output ``initial`` is read by a job.

    A value that the user has written is kept.
    """
    sources = {str(source) for name in draft.jobs for source in draft.inputs_of(name).values()}
    for name, job in draft.jobs.items():
        if f"{name}.initial" not in sources or not draft.is_built_in_for(name, "pretraining"):
            continue
        key = role_of_entry(str(job["entry"])).config_at
        config = job.get("config") or {}
        options = (config.get(key) or {}) if key and isinstance(config, Mapping) else config
        if isinstance(config, Mapping) and isinstance(options, Mapping):
            new_options = {"keep_initial": True, **options}
            draft = draft.with_job(
                name, {**job, "config": {**config, key: new_options} if key else new_options}
            )
    return draft


def share_prompts_with_step_0(draft: RecipeDraft) -> RecipeDraft:
    """Give the evaluation of step 0 the task files and few-shot examples of the final evaluation.

    This is done if the two jobs have equal configs. Their scores are shown side by side, so they need equal
    prompts.
    """
    evaluations = [name for name in draft.jobs if draft.is_built_in_for(name, "evaluation")]
    evaluation_by_checkpoint = {str(draft.inputs_of(name).get("checkpoint")): name for name in evaluations}
    for model, name in evaluation_by_checkpoint.items():
        training, _, port = model.partition(".")
        final_evaluation = evaluation_by_checkpoint.get(f"{training}.checkpoint")
        if port != "initial" or final_evaluation is None:
            continue
        job = draft.jobs[name]
        if job.get("config") == draft.jobs[final_evaluation].get("config"):
            shared = {
                key: value
                for key, value in draft.inputs_of(final_evaluation).items()
                if key in ("tasks", "shots")
            }
            draft = draft.with_job(name, {**job, "inputs": {**shared, **draft.inputs_of(name)}})
    return draft


def _is_partial(model: object) -> bool:
    """Return whether a ``model`` mapping lacks a required size or has ``rope_theta: auto``."""
    from tokenmill.models.continued import REQUIRED_SIZES  # deferred: few recipes get here

    return isinstance(model, Mapping) and (
        not model.keys() >= REQUIRED_SIZES or model.get("rope_theta") == "auto"
    )


def _takes_changes(entry: str, key: str) -> bool:
    """Return whether an entry's options have ``model_changes``, which a custom trainer may lack."""
    _, config_type = load_entry(entry)
    options_type = typing.get_type_hints(config_type).get(key) if key else config_type
    return hasattr(options_type, "model_changes")
