"""Complete the jobs that evaluate the models of a recipe input, as in the recipe ``evaluate``.

Such a job is written out in its recipe, and may score many checkpoints. ``recipes.stages`` runs this pass,
which prepares the job as the section ``benchmarks`` prepares its own jobs:

    items:        sums.yaml, test.csv ──▶ definitions with their rows, the training's columns, checks
    leaderboard:  step-000020, …      ──▶ one table, with names such as router@20
"""

import logging
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.config.user_functions import locate_function, names_function
from tokenmill.config.values import build
from tokenmill.errors import ConfigError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import REWARD
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.own_files import (
    TaskFiles,
    check_task_files,
    list_pieces,
    refuse_harness_files,
    sort_task_files,
)
from tokenmill.executors.references.adapter_names import is_adapter
from tokenmill.executors.references.finder import InputFinder, is_bare_name
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.inference.trained_prompt import read_model_defaults
from tokenmill.recipes.draft import RecipeDraft, paths_of, read_mapping
from tokenmill.recipes.external_models import find_adapter_base, is_external
from tokenmill.recipes.preflight import facts_of, tokens_needed
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.files.paths import parse_job_path
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.options import split_options
from tokenmill.tokens.chat.defaults import PromptDefaults

_OPTION_KEYS = {"shots": "asks.TASK.num_shots", "judge": "writing.reward.function"}
"""The job's config key for each ``benchmarks`` option that does not go under ``conversations``."""
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class _GivenModel:
    """One of the models in a recipe input."""

    name: str
    """The model's name in the leaderboard."""
    url: str
    folder: str = ""
    """The model's name in the results of a job that evaluates several checkpoints."""
    run: str = ""
    """The name of the training run that saved the model. Empty if the model is not in a run folder."""
    step: int = 0


def complete_evaluation_job(draft: RecipeDraft, job: str) -> RecipeDraft:
    """Classify and check an evaluation job's task files, and name its models in the leaderboard.

    Raises:
        ConfigError: a definition is wrong or is lm-eval's, or the models were trained on different columns.
        InputError: the user's rows cannot be read.
    """
    draft = _with_judging_function(draft, job)
    models = _list_models(draft, draft.inputs_of(job)["checkpoint"])
    draft = _with_task_files(draft, job, models)
    if not models:
        return draft
    for leaderboard in _find_leaderboards(draft, job):
        draft = _with_named_models(draft, leaderboard, job, models)
    return draft


def _with_judging_function(draft: RecipeDraft, job: str) -> RecipeDraft:
    """Turn a judge that names a user's function into the judge ``reward`` with that function."""
    config = read_mapping(draft.jobs[job], "config")
    conversations = read_mapping(config, "conversations")
    judge = conversations.get("judge")
    if not isinstance(judge, str) or not names_function(judge):
        return draft
    writing = read_mapping(config, "writing")
    reward = {**read_mapping(writing, "reward"), **locate_function(judge, "--judge")}
    changed = {"conversations": {**conversations, "judge": REWARD}, "writing": {**writing, "reward": reward}}
    return draft.with_job(job, {**draft.jobs[job], "config": {**config, **changed}})


def _list_models(draft: RecipeDraft, key: str) -> list[_GivenModel]:
    """Return the models in the recipe input ``key``, sorted by run and step."""
    finder = InputFinder(True, draft.place)
    urls = finder.urls(key, draft.inputs[key])
    model_recipe = Recipe(name=draft.name, inputs={key: urls}, jobs=(), results=finder.results)
    source = source_of(model_recipe, key)
    files = input_files(source, key) if source else []
    indexes = [file for file in files if file.name.rpartition("/")[2] == INDEX_NAME]
    if not indexes:  # an input holds at most one external model; the job's own check rejects anything else
        location = split_options(urls[0])[0]
        if not is_external(location) and not is_adapter(location):
            return []
        return [_GivenModel(name=ResolvedModel(place=location, url=location).name, url=urls[0])]
    models = [_name_checkpoint(file.url, file.name.rpartition("/")[0]) for file in indexes]
    models.sort(key=lambda model: (model.run, model.step))
    # The names clash if two run folders have the same name.
    num_names = len({model.name for model in models})
    if num_names < len(models):
        return [replace(model, name=model.folder, run="") for model in models]
    return models


def _name_checkpoint(index_url: str, folder: str) -> _GivenModel:
    """Name a checkpoint ``RUN@STEP`` if it is in a run folder, and otherwise after its folder."""
    url = index_url.rpartition("/")[0]
    path = parse_job_path(url)
    state = state_of(read_index(index_url)) if path else None
    if path is None or state is None:
        return _GivenModel(name=folder or url.rpartition("/")[2], url=url, folder=folder)
    run = path.run_url.rpartition("/")[2]
    return _GivenModel(name=f"{run}@{state.step}", url=url, folder=folder, run=run, step=state.step)


def _with_task_files(draft: RecipeDraft, job: str, models: list[_GivenModel]) -> RecipeDraft:
    """Move the task definitions from a job's input ``items`` to ``tasks``, and check the task files.

    The job also gets the columns that the models were trained on.
    """
    sources = draft.inputs_of(job)
    given_paths = {
        port: paths_of(draft.inputs.get(sources.get(port, ""))) for port in ("items", "tasks", "shots")
    }
    refuse_harness_files(list_pieces(given_paths["tasks"]))
    # Skip names of suites, which are fetched later, and paths with "#" options, which the job lists itself.
    unlisted_paths = [path for path in given_paths["items"] if is_bare_name(path) or "#" in path]
    files = sort_task_files([path for path in given_paths["items"] if path not in unlisted_paths])
    config = dict(read_mapping(draft.jobs[job], "config"))
    if files.definitions:
        draft = draft.with_input(sources["items"], (*unlisted_paths, *files.items))
        draft = _with_more_paths(draft, job, "tasks", files.definitions)
        draft = _with_more_paths(draft, job, "shots", files.shots)
        config["formats"] = {**files.formats, **read_mapping(config, "formats")}

    # Check the user's definitions and rows, and choose the columns to read.
    place = draft.place.at("jobs", job, "config")
    options = build(EvaluateConfig, config, place)
    all_files = TaskFiles(
        items=files.items,
        definitions=[*given_paths["tasks"], *files.definitions],
        shots=[*given_paths["shots"], *files.shots],
        formats=dict(options.formats),
    )
    reading_config = options.conversations or ConversationsConfig()
    # Files that another job writes (`job.port`) do not exist yet, and cannot be checked.
    is_written_by_job = any(sources.get(port, "").partition(".")[2] for port in ("tasks", "shots"))
    if not is_written_by_job and (files.definitions or all_files.has_own_rows(reading_config)):
        defaults = {model.name: _read_defaults(model) for model in models}
        trained_columns = {name: model_defaults.columns for name, model_defaults in defaults.items()}
        if columns := all_files.choose_columns(reading_config, trained_columns):
            config["conversations"] = {**read_mapping(config, "conversations"), "columns": columns}
        if all_files.fallback_columns:
            config["conversations"]["fallback_columns"] = all_files.fallback_columns

        def spell_option(key: str, value: object) -> str:
            return f"--set jobs.{job}.config.{_OPTION_KEYS.get(key, f'conversations.{key}')}={value}"

        options = build(EvaluateConfig, config, place)
        check_task_files(all_files, options, spell_option, finds_calls=reading_config.tool_calls)
        if not options.truncate:
            # The checkpoints of a training run have the same context and tokenizer.
            for model in {model.run or model.name: model for model in models}.values():
                _check_context(draft, job, model, all_files, options)
    return draft.with_job(job, {**draft.jobs[job], "config": config})


def _check_context(
    draft: RecipeDraft, job: str, model: _GivenModel, files: TaskFiles, options: EvaluateConfig
) -> None:
    """Raise ConfigError if too many of the user's own rows do not fit into a model's context."""
    tokenizer = draft.inputs.get(draft.inputs_of(job).get("tokenizer", ""))
    tokenizer = tokenizer or resolve_model(model.url, is_dry_run=True).tokenizer_url
    weights = model.url
    if base := find_adapter_base([model.url]):
        weights = base.model
        tokenizer = tokenizer or base.tokenizer
    tokenizer_files = _list_files(draft, "tokenizer", tokenizer) if tokenizer else []
    facts = facts_of(_list_files(draft, "checkpoint", weights), tokenizer_files, model.name)
    context = options.engine.seq_len or facts.context_tokens
    if facts.tokenizer is None or not context:
        return
    definitions, shots, items = map(list_pieces, (files.definitions, files.shots, files.items))
    manager = TaskManager(
        options.suite, options.formats, options.asks, definitions, shots, options.conversations
    )
    manager.name_tasks(items)
    own_rows = [piece for piece in items if manager.format_of(piece) not in BENCHMARKS]
    needed = tokens_needed(
        manager, own_rows, facts.tokenizer, options.max_items, config=options, trained=facts.trained_prompt
    )
    for task, num_tokens in needed.items():
        if num_tokens > context:
            raise ConfigError(
                f"the model's context is too short for {task}",
                where=model.name,
                expected=f"{num_tokens:,} tokens",
                got=f"{context:,}",
                fix=f"accept left-truncated prompts: --set jobs.{job}.config.truncate=true",
            )


def _list_files(draft: RecipeDraft, key: str, value: Any) -> list[InputFile]:
    """Return the files that the recipe input ``key`` would have with this value."""
    finder = InputFinder(True, draft.place)
    recipe = Recipe(name=draft.name, inputs={key: finder.urls(key, value)}, jobs=(), results=finder.results)
    source = source_of(recipe, key)
    return input_files(source, key) if source else []


def _read_defaults(model: _GivenModel) -> PromptDefaults:
    return read_model_defaults(resolve_model(model.url, is_dry_run=True))


def _with_more_paths(draft: RecipeDraft, job: str, port: str, paths: list[str]) -> RecipeDraft:
    """Append paths to the recipe input that a job reads as ``port``, creating that input if needed."""
    if not paths:
        return draft
    key = draft.inputs_of(job).get(port, f"{job}-{port}")
    return draft.with_input(key, (*paths_of(draft.inputs.get(key)), *paths)).rewired(job, {port: key})


def _find_leaderboards(draft: RecipeDraft, job: str) -> list[str]:
    """Return the leaderboard jobs of an evaluation job that set neither ``models`` nor ``metric``."""
    merges = [name for name in draft.jobs if draft.inputs_of(name).get("details") == f"{job}.details"]
    result_inputs = [{"results": f"{name}.results"} for name in merges]
    return [
        name
        for name, values in draft.jobs.items()
        if draft.inputs_of(name) in result_inputs
        and draft.is_built_in_for(name, "leaderboard")
        and read_mapping(values, "config").keys().isdisjoint({"models", "metric"})
    ]


def _with_named_models(
    draft: RecipeDraft, leaderboard: str, job: str, models: list[_GivenModel]
) -> RecipeDraft:
    """Give a leaderboard the names of the models that a job scores, their details, and their curves."""
    names = [model.name for model in models]
    config: dict[str, Any] = {"models": dict.fromkeys(names, "results"), "columns": names}
    if len(models) > 1:
        config["checkpoints"] = {model.name: model.folder for model in models}
        config["details"] = {name: ["details"] for name in names}
        draft = draft.rewired(leaderboard, {"details": f"{job}.details"})
    names_by_run: dict[str, list[str]] = {}
    for model in models:
        names_by_run.setdefault(model.run, []).append(model.name)
    if curves := {
        run: checkpoint_names
        for run, checkpoint_names in names_by_run.items()
        if run and len(checkpoint_names) > 1
    }:
        config["curves"] = curves
    values = draft.jobs[leaderboard]
    return draft.with_job(leaderboard, {**values, "config": {**config, **read_mapping(values, "config")}})
