"""Set which validation rows and ``--tasks`` a fine-tuning job scores during its validations.

``recipes.loading`` calls this module on the built recipe. The files go into the job's option
``task_metrics``, not into its inputs. That option is not part of the job's identity, so a complete training
job stays complete when tasks are added, changed or edited. Only a task that selects the best step affects the
result, so that task enters the identity through ``selection``.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config.user_functions import locate_function, names_function
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.recipes.draft import RecipeDraft, read_mapping
from tokenmill.recipes.given_inputs.prompt_column import read_trained_columns
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import TASKS_OPTION
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.split_names import find_split, find_untrained

_KINDS_WITH_ANSWERS = ("conversations", "preferences", "labelled")
"""The kinds of examples that get task metrics.

Reinforcement learning is left out, since it already measures its reward on held-out prompts.
"""
_MODEL_PORTS = ("adapter", "model", "checkpoint")
"""The inputs from which a job such as an import takes the trained columns, in their order of precedence."""
_log = logging.getLogger("tokenmill.driver")


def with_task_metrics(recipe: Recipe, draft: RecipeDraft) -> Recipe:
    """Return the recipe with the option ``task_metrics`` set in its fine-tuning jobs.

    Raises:
        ConfigError: ``keep_best`` names a metric that is not measured, ``task_metrics`` is set by hand, or
            ``--judge`` or ``--max-new-tokens`` has no rows to apply to.
    """
    for job in recipe.jobs:
        if job.kind.is_tuning and job.kind.is_built_in and job.config.get(TASKS_OPTION):
            raise ConfigError(
                f"{TASKS_OPTION} is filled in by tokenmill, and cannot be set",
                where=f"jobs.{job.name}.config.{TASKS_OPTION}",
                fix="remove it, and name the files to score with --eval-data FILE or --tasks FILE",
            )
    if not draft.need_inputs:
        return recipe
    section = draft.benchmarks or {}
    jobs = [_with_tasks(job, recipe, section) if _measures_tasks(job) else job for job in recipe.jobs]
    judge = section.get("judge")
    if judge and not any(_uses_judge(job, judge) for job in jobs):
        _report_unused_judge(draft)
    if not any(job.config.get(TASKS_OPTION) for job in jobs):
        _refuse_unused_answer_limit(draft)
    return replace(recipe, jobs=tuple(jobs))


def _measures_tasks(job: Job) -> bool:
    """Return whether a job is a built-in fine-tuning job that gets task metrics."""
    return job.kind.is_tuning and job.kind.is_built_in


def _report_unused_judge(draft: RecipeDraft) -> None:
    """Refuse a typed judge for a new run. Otherwise warn, since a run's saved command must stay valid."""
    is_typed = any(override.path == ("benchmarks", "judge") for override in draft.overrides)
    if is_typed and not draft.begun_run:
        raise ConfigError(
            "--judge would have no effect, since there are no rows to judge",
            fix="remove it, or name the rows with --eval-data FILE or --tasks FILE",
        )
    _log.warning("the judge stays unused until you name rows for it with --eval-data or --tasks")


def _refuse_unused_answer_limit(draft: RecipeDraft) -> None:
    """Refuse a typed ``--max-new-tokens`` for a new run without validation rows, unless it has benchmarks."""
    section = draft.benchmarks or {}
    if section.get("suite") or section.get("tasks") or draft.begun_run:
        return
    # A sweep or a later override may turn off the benchmarks that the limit is meant for.
    paths = [override.path[-2:] for override in draft.overrides]
    overrides_benchmarks = ("benchmarks", "suite") in paths or ("benchmarks", "tasks") in paths
    if ("benchmarks", "max_new_tokens") in paths and not overrides_benchmarks:
        raise ConfigError(
            "--max-new-tokens would have no effect, since no answers are scored",
            fix="remove it, or name the rows with --eval-data FILE or --tasks FILE",
        )


def _uses_judge(job: Job, judge: str) -> bool:
    configs = [job.config, *(source["options"] for source in job.config.get(TASKS_OPTION, ()))]
    return any(read_mapping(config, "conversations").get("judge") in (judge, "reward") for config in configs)


def _with_tasks(job: Job, recipe: Recipe, section: Mapping[str, Any]) -> Job:
    """Set a fine-tuning job's ``task_metrics``, and its ``selection`` if ``keep_best`` names a metric."""
    if job.kind.role == "reward_model":
        if isinstance(job.config.get("keep_best"), str):
            raise ConfigError(
                "a reward model writes no answers, so no task can select its best step",
                where=f"--keep-best {job.config['keep_best']}",
                fix="--keep-best true selects by the held-out accuracy",
            )
        return job
    sources = _describe_eval_data(job, recipe, section)
    if section.get("tasks"):
        sources += _describe_tasks(job, recipe, section["tasks"])
    config = dict(job.config)
    if sources:
        config[TASKS_OPTION] = sources
    if isinstance(config.get("keep_best"), str):
        # deferred, since it imports the readers of rows
        from tokenmill.alignment.configs import TuningConfig
        from tokenmill.alignment.task_metrics.tasks import find_selected, identify_selection, read_tasks

        tasks, notes = read_tasks(sources, config.get("metric_items", TuningConfig.metric_items))
        task, _ = find_selected(tasks, config["keep_best"], notes)
        config["selection"] = identify_selection(task)
    return replace(job, config=config)


def _describe_eval_data(training: Job, recipe: Recipe, section: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the ``task_metrics`` entry for a training job's validation rows, or an empty list.

    The entry reads the rows with the same options as the job's training examples. The judge and the limit
    of an answer come from ``section``, the recipe's ``benchmarks``.
    """
    examples_job = _find_examples(training, recipe)
    if examples_job is None or examples_job.config["kind"] not in _KINDS_WITH_ANSWERS:
        return []
    has_given_rows = "heldout_rows" in examples_job.inputs
    urls = (
        recipe.inputs.get(examples_job.inputs["heldout_rows"])
        if has_given_rows
        else _list_validation_files(examples_job, recipe)
    )
    if not urls:
        return []
    conversations = {key: examples_job.config[key] for key in ("as_chat", "columns", "reader")}
    if fallback_columns := examples_job.config.get("fallback_columns"):
        conversations["fallback_columns"] = fallback_columns
    writing: dict[str, Any] = {"trained_prompt": "own_rows"}
    if max_new_tokens := section.get("max_new_tokens"):
        writing["max_new_tokens"] = max_new_tokens
    judge = str(section.get("judge") or "")
    if names_function(judge):
        conversations["judge"] = "reward"
        writing["reward"] = locate_function(judge, "--judge")
    elif judge:
        conversations["judge"] = judge
    else:
        conversations["tool_calls"] = conversations["as_chat"]
    if inherited_columns := _read_earlier_columns(examples_job, recipe):
        conversations["columns"] = _add_fitting_columns(urls, conversations, inherited_columns)
    options = {"conversations": conversations, "writing": writing}
    source = {"items": list(urls), "options": options, "is_eval_data": True}
    return [source if has_given_rows else {**source, "name": "validation"}]


def _list_validation_files(examples: Job, recipe: Recipe) -> list[str]:
    """Return the files of the validation split that a job holds out of its rows."""
    rows = examples.inputs.get("rows", "")
    if not examples.config.get("use_validation_split") or examples.config.get("all_splits"):
        return []
    source = source_of(recipe, rows) if rows in recipe.inputs else None
    try:
        files = input_files(source, "rows") if source else []
    except TokenmillError:  # the job that reads the rows reports this
        return []
    untrained = find_untrained(file.name for file in files)
    return [file.url for file in files if file.name in untrained and find_split(file.name) == "validation"]


def _read_earlier_columns(examples: Job, recipe: Recipe) -> Mapping[str, str]:
    """Return the column names that a job of examples may inherit from the earlier stage.

    This also works if the earlier stage has yet to be trained.
    """
    jobs = {job.name: job for job in recipe.jobs}
    source = examples.inputs.get("earlier_stage", "") if examples.config.get("inherit_prompt", True) else ""
    while source and source not in recipe.inputs:
        writer = jobs[source.partition(".")[0]]
        if writer.kind.is_built_in_for("examples"):
            return {**_read_earlier_columns(writer, recipe), **writer.config["columns"]}
        source = next((writer.inputs[port] for port in _MODEL_PORTS if port in writer.inputs), "")
    urls = recipe.inputs.get(source)
    return read_trained_columns(urls[0]) if urls else {}


def _add_fitting_columns(
    urls: Sequence[str], conversations: Mapping[str, Any], trained: Mapping[str, str]
) -> dict[str, str]:
    """Return the user's column names, plus the inherited names that fit the validation files.

    The first file that any inherited names fit decides.
    """
    from tokenmill.evaluation.tasks.conversations import ConversationsConfig  # deferred, as above
    from tokenmill.evaluation.tasks.items import list_whole_files
    from tokenmill.evaluation.tasks.trained_columns import find_trained_columns

    reading_config = build(ConversationsConfig, conversations, "--eval-data")
    found = (find_trained_columns(piece, reading_config, {"": trained}) for piece in list_whole_files(urls))
    return {**reading_config.columns, **next(filter(None, found), {})}


def _find_examples(training: Job, recipe: Recipe) -> Job | None:
    """Return the built-in job that prepared a training job's examples, or None.

    The search goes through jobs in between, such as one that scores the examples with a reference model.
    """
    jobs = {job.name: job for job in recipe.jobs}
    job: Job | None = training
    while job is not None and job.kind.role != "examples":
        job = jobs.get(job.inputs.get("examples", "").partition(".")[0])
    return job if job is not None and job.kind.is_built_in else None


def _describe_tasks(training: Job, recipe: Recipe, named: Any) -> list[dict[str, Any]]:
    """Return the ``task_metrics`` entry for ``--tasks``, or an empty list.

    It copies the inputs and the config of the job that evaluates the training job's final checkpoint.
    """
    for job in recipe.jobs:
        is_evaluation = job.kind.role == "evaluation" and job.kind.is_built_in
        if not is_evaluation or job.inputs.get("checkpoint") != f"{training.name}.checkpoint":
            continue
        inputs = {key: list(recipe.inputs.get(job.inputs.get(key, ""), ())) for key in ("tasks", "shots")}
        items = list(recipe.inputs.get(job.inputs.get("items", ""), ()))
        if job.config.get("suite"):
            items = _drop_suite(items, job.config["suite"], named)
        if items:
            return [{"items": items, **inputs, "options": job.config}]
    return []


def _drop_suite(urls: list[str], suite: str, named: Any) -> list[str]:
    """Remove the files of a suite's benchmarks from ``urls``, except for the tasks in ``named``.

    A whole suite would take too long at each validation.
    """
    from tokenmill.evaluation.tasks.items import list_whole_files  # deferred, as above
    from tokenmill.evaluation.tasks.manager import TaskManager

    manager = TaskManager(suite, {}, {}, (), ())
    suite_only_tasks = manager.suite.asks.keys() - set(named)
    return [
        url
        for url in urls
        if not any(manager.format_of(piece) in suite_only_tasks for piece in list_whole_files([url]))
    ]
