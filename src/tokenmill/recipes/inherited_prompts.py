"""Let a later stage of fine-tuning use the prompt and the columns of the stage before it.

    examples ──► sft ──► dpo
       │                  ▲
       └──► pairs ────────┘
     earlier_stage

These passes run while a recipe is loaded. The job that prepares the examples of a stage (``pairs`` above)
gets the input ``earlier_stage``, which is the model that the stage starts from. If the recipe trains that
model itself, the input is that training job's examples instead, so that the job need not wait for the
training.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.recipes.draft import RecipeDraft
from tokenmill.run_folder.jobs.kinds import JobKind

_INPUT = "earlier_stage"


def inherit_trained_prompts(draft: RecipeDraft) -> RecipeDraft:
    """Give the input ``earlier_stage`` to each job that prepares the examples of a fine-tuning job."""
    for tuning in draft.jobs:
        examples_job = _find_examples_job(draft, tuning)
        if not examples_job or not _should_inherit(draft, examples_job):
            continue
        source = find_prompt_source(draft, str(draft.inputs_of(tuning).get("checkpoint", "")))
        # Skip a source that depends on the examples job, since the new input would form a cycle.
        if source and examples_job not in list_ancestors(draft, source):
            draft = draft.rewired(examples_job, {_INPUT: source})
    return draft


def decline_trained_prompts(draft: RecipeDraft) -> RecipeDraft:
    """Evaluate a given model without its trained prompt if its fine-tuning has ``inherit_prompt: false``.

    The fine-tuned model is still evaluated with its own prompt, which may be a new one.
    """
    declined_models = []
    for tuning in draft.jobs:
        examples_job = _find_examples_job(draft, tuning)
        if examples_job and _read_config(draft, examples_job).get("inherit_prompt") is False:
            declined_models.append(draft.inputs_of(tuning).get("checkpoint"))
    for name, job in draft.jobs.items():
        model = str(draft.inputs_of(name).get("checkpoint"))
        if model in declined_models and model in draft.inputs and draft.is_built_in_for(name, "evaluation"):
            config = _read_config(draft, name)
            writing = config.get("writing", {})
            if isinstance(writing, Mapping):
                config = {**config, "writing": {"trained_prompt": False, **writing}}
                draft = draft.with_job(name, {**job, "config": config})
    return draft


def _read_config(draft: RecipeDraft, job: str) -> Mapping[str, Any]:
    config = draft.jobs[job].get("config")
    return config if isinstance(config, Mapping) else {}


def _should_inherit(draft: RecipeDraft, examples_job: str) -> bool:
    """Return whether a job that prepares examples lacks the input ``earlier_stage`` and should get it.

    An empty ``system_prompt`` asks for no prompt at all, so nothing is inherited.
    """
    options = _read_config(draft, examples_job)
    if _INPUT in draft.inputs_of(examples_job) or options.get("system_prompt") == "":
        return False
    return options.get("inherit_prompt") is not False


def _find_examples_job(draft: RecipeDraft, tuning: str) -> str:
    """Return the job that turns rows into the examples of the fine-tuning job ``tuning``.

    Returns an empty string if there is no such job, or if ``tuning`` does not fine-tune.
    """
    if not JobKind(role=draft.role_of(tuning)).is_tuning:
        return ""
    upstream_jobs = follow_input(draft, tuning, "examples")
    return next((job for job in upstream_jobs if draft.is_built_in_for(job, "examples")), "")


def find_prompt_source(draft: RecipeDraft, checkpoint: str) -> str:
    """Return the recipe input or job output from which a checkpoint's trained prompt can be read.

    Returns an empty string if the recipe pretrains that model, which then has no prompt.
    """
    writer = checkpoint.partition(".")[0]
    if writer not in draft.jobs or checkpoint in draft.inputs:
        return checkpoint
    for job in follow_input(draft, writer, "checkpoint"):
        if draft.role_of(job) == "pretraining":
            return ""
        if examples_job := _find_examples_job(draft, job):
            return f"{examples_job}.examples"
    return checkpoint


def follow_input(draft: RecipeDraft, job: str, key: str) -> list[str]:
    """Return a job, the job that writes its input ``key``, and so on up the graph.

    The chain stops at a cycle, which is rejected later.
    """
    chain = []
    while job in draft.jobs and job not in chain:
        chain.append(job)
        source = str(draft.inputs_of(job).get(key, ""))
        job = "" if source in draft.inputs else source.partition(".")[0]
    return chain


def list_ancestors(draft: RecipeDraft, source: str) -> set[str]:
    """Return the jobs that must end before a source exists."""
    ancestors = set()
    pending = [source]
    while pending:
        text = pending.pop()
        job = text.partition(".")[0]
        if text in draft.inputs or job not in draft.jobs or job in ancestors:
            continue
        ancestors.add(job)
        pending += map(str, draft.inputs_of(job).values())
        after = draft.jobs[job].get("after")
        pending += map(str, after) if isinstance(after, list | tuple) else ()
    return ancestors
