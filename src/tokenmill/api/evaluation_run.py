"""Run an evaluation of models, for the command ``tokenmill evaluate`` and its Python function.

The options are turned into a recipe that has only the section ``benchmarks``, which is then run like any
other recipe. A model's *place* is the text by which the user named it, such as a path, a run, a name on the
Hub, or a name on a server.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.evaluation_items import check_items_file, write_items_file
from tokenmill.api.evaluation_models import build_values, name_inputs, same_name_error
from tokenmill.api.evaluation_options import BenchmarkOptions, EvaluationRunOptions
from tokenmill.api.evaluation_table import Evaluation, show_scores
from tokenmill.api.followed_checkpoints import find_trainings
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import (
    Output,
    print_warning,
)
from tokenmill.api.placement import PlacementOptions, load_placed_site
from tokenmill.api.stored_answer_options import check_without_models, name_answers
from tokenmill.api.threads import sets_threads
from tokenmill.api.trained_rows import describe_trained_tasks
from tokenmill.api.used_weights import print_origin
from tokenmill.config.values import Place, plain, unknown
from tokenmill.config.yaml_values import Override, Values, parse_overrides, parse_yaml
from tokenmill.errors import ConfigError
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.executors.references.checkpoint_names import ALL, expand_all, open_history, parse_step_name
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint.sender import check_endpoint
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.recipes.batch_jobs import KEY_VARIABLE
from tokenmill.recipes.benchmarks_config import COMMAND, FOLLOWING_ENTRY, RANKING_JOB, job_name
from tokenmill.recipes.for_run import load_evaluation
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.secrets import known_values

_DEVICES = ("cpu", "cuda")
_MAX_LISTED = 3


def score_models(
    places: Mapping[str, str],
    benchmarks: BenchmarkOptions,
    options: EvaluationRunOptions,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
    write_scores: Callable[[Evaluation], None] | None = None,
) -> Evaluation:
    """Run or continue an evaluation, and show its scores.

    ``places`` maps each model's name to the text that locates it, such as a path, a run or a name on the Hub.
    ``write_scores`` is called before the table of items is written, so that a failure of the latter does not
    lose the file of scores.
    """
    # Check the options, and build the recipe's section `benchmarks` from them.
    section = benchmarks.section()
    if not places:
        check_without_models(benchmarks, options)
    run_dir = options.run_dir or default_run_dir(
        places, section, options.answers or (), follows=options.follow
    )
    if options.output_items:
        check_items_file(run_dir, options.output_items, section["tasks"])
    if places:
        section |= _device(options.device, placement)
    if options.plain:
        section["engine"]["plain"] = True
    _check_endpoint_options(places, options)
    if options.endpoint and len(set(places.values())) > 1 and not options.dry_run:
        _refuse_single_served_model(set(places.values()), options.endpoint, options.api_key_file)
    # Build the recipe and run it, then show the scores and write the files that were asked for.
    models: dict[str, ResolvedModel] = {}
    if options.follow:
        loaded = _load_following(places, section, options)
    else:
        if not options.endpoint:
            models = _resolve_models(places, output, is_dry_run=options.dry_run)
        loaded = _load_recipe(places, models, section, options, run_dir)
    run = RecipeRun(
        recipe=loaded,
        run_dir=run_dir,
        shares_cores=not sets_threads(options.overrides or ()),
        retry_failed=True,
        shows_results=False,
    )
    start_run(run, RunMode.from_options(options), placement, notify_options, output)
    evaluation = Evaluation(run_dir=run_dir)
    if not options.dry_run:
        origins = {name: model.origin for name, model in models.items()}
        runs = (
            _list_followed_runs(places)
            if options.follow
            else {name: model.run for name, model in models.items()}
        )
        row_warnings = _list_trained_row_warnings(runs, section)
        evaluation = show_scores(run_dir, origins, row_warnings, output, details=options.details)
    if write_scores:
        write_scores(evaluation)
    if options.output_items and evaluation.rows:
        write_items_file(run_dir, options.output_items)
    elif options.output_items:
        print_warning(f"note: {options.output_items} is not written, since there are no scores yet")
    return evaluation


def _load_recipe(
    places: Mapping[str, str],
    models: Mapping[str, ResolvedModel],
    section: Mapping[str, Any],
    options: EvaluationRunOptions,
    run_dir: str,
) -> Recipe:
    """Return the recipe that scores the resolved models, the served ones, or the stored answers."""
    if curves := _group_checkpoints(models):
        section = {**section, "curves": curves}
    inputs_by_model = {name: name_inputs(model, options.tokenizer) for name, model in models.items()}
    overrides = parse_overrides(options.overrides)
    if options.allow_modules:  # a module that one job may import is allowed for all jobs
        overrides.append(Override.from_value(f"jobs.{RANKING_JOB}.allow_modules", options.allow_modules))
    values = (
        _served_recipe(places, section, options)
        if options.endpoint
        else build_values(inputs_by_model, section)
    )
    answer_columns = name_answers(options.answers or (), {*places, *models})
    values.mapping["benchmarks"]["models"] |= {
        name: {"answers": column} for name, column in answer_columns.items()
    }
    additions = {}
    if options.clean_scores:
        from tokenmill.api.training_search.history import trace_models  # deferred: it imports the readers

        names = list(values.mapping["benchmarks"]["models"])
        additions["clean_scores"] = plain(trace_models(names, models, run_dir))
    return load_evaluation(values, overrides, run_dir, additions)


def _load_following(
    places: Mapping[str, str], section: Mapping[str, Any], options: EvaluationRunOptions
) -> Recipe:
    """Return the recipe of ``--follow``, to which ``api.following`` adds the jobs of each checkpoint."""
    for name in ("endpoint", "answers", "clean_scores"):
        if getattr(options, name):
            flag = f"--{name.replace('_', '-')}"
            raise ConfigError(
                f"--follow cannot be combined with {flag}",
                where=flag,
                fix=f"follow without {flag}, and use it when the training has ended",
            )
    config = {
        "models": [f"{name}={place}" if "/" not in name else place for name, place in places.items()],
        "tokenizer": options.tokenizer,
        "benchmarks": section,
        "overrides": [str(override) for override in options.overrides or ()],
    }
    job: dict[str, Any] = {"entry": FOLLOWING_ENTRY, "config": config, "sharding": {"mode": "whole"}}
    job["allow_modules"] = options.allow_modules or []
    mapping = {"name": "evaluate", "inputs": {}, "jobs": {"follow": job}}
    return recipe_of_values(Values(mapping, Place(COMMAND)))


def _resolve_models(
    places: Mapping[str, str], output: Output, *, is_dry_run: bool
) -> dict[str, ResolvedModel]:
    """Resolve each model, and print where its weights come from to stderr.

    ``RUN@all`` expands to one model for each checkpoint of the run.
    """
    models: dict[str, ResolvedModel] = {}
    place_by_job_name = {job_name(name): place for name, place in places.items()}
    for name, place in places.items():
        checkpoints = expand_all(place)
        if checkpoints == [place]:
            models[name] = resolve_model(place, is_dry_run=is_dry_run)
            models[name].refuse_several_models()
            models[name].refuse_unintended_weights()
            print_origin(models[name].origin, output, label=f"weights of {name}")
            continue
        for checkpoint in checkpoints:
            step_name = f"{name.removesuffix(f'@{ALL}')}@{checkpoint.rpartition('@')[2]}"
            if place_by_job_name.setdefault(job_name(step_name), checkpoint) != checkpoint:
                raise same_name_error(place, step_name)
            models[step_name] = resolve_model(checkpoint, is_dry_run=is_dry_run)
        if not output.quiet:
            print(f"weights of {name}: {_describe_checkpoints(place, checkpoints)}", file=sys.stderr)
    return models


def _describe_checkpoints(place: str, checkpoints: Sequence[str]) -> str:
    """Describe all checkpoints of ``RUN@all`` in one line, since there may be dozens."""
    steps = [checkpoint.rpartition("@")[2] for checkpoint in checkpoints]
    text = f"{len(steps)} checkpoints, from step {steps[0]} to step {steps[-1]}"
    if len(steps) == 1:
        text = f"only step {steps[0]}; train with --keep-steps N to keep more checkpoints"
    name = parse_step_name(place)
    assert name is not None, "it has been expanded"
    best_step = open_history(name, place).best_step
    return text if best_step is None else f"{text}; step {best_step} had the best validation result"


def _group_checkpoints(models: Mapping[str, ResolvedModel]) -> dict[str, list[str]]:
    """Group the models that are checkpoints of the same training job, by a label for that job.

    Jobs with only one checkpoint among the models are left out.
    """
    names_by_job: dict[tuple[str, str], list[str]] = {}
    for name, model in models.items():
        if model.run:
            names_by_job.setdefault((storage.absolute(model.run), model.job), []).append(name)
    groups: dict[str, list[str]] = {}
    for (run, job), names in names_by_job.items():
        if len({models[name].url for name in names}) > 1:
            prefixes = {name.partition("@")[0] for name in names}
            label = prefixes.pop() if len(prefixes) == 1 else run.rpartition("/")[2]
            groups[f"{run}:{job}" if label in groups else label] = names
    return groups


def _list_followed_runs(places: Mapping[str, str]) -> dict[str, str]:
    """Return the run of each named training, by the training's name."""
    trainings, _ = find_trainings(places)
    return {name: place.rpartition(":")[0] for name, place in trainings.items()}


def _list_trained_row_warnings(run_by_model: Mapping[str, str], section: Mapping[str, Any]) -> list[str]:
    """Return warnings about the models whose run was trained on the rows of an evaluated task."""
    runs: dict[str, list[str]] = {}
    for name, run in run_by_model.items():
        if run:
            runs.setdefault(storage.absolute(run), []).append(name)
    warnings = []
    for run, names in runs.items():
        listed = ", ".join(names) if len(names) <= _MAX_LISTED else f"{names[0]}, …, {names[-1]}"
        texts = describe_trained_tasks(run, section["tasks"], section["sheet"])
        warnings += [f"{listed}: {text}" for text in texts]
    return warnings


def default_run_dir(
    places: Mapping[str, str],
    section: Mapping[str, Any],
    answers: Sequence[str] = (),
    *,
    follows: bool = False,
) -> str:
    """Return the default run folder, named after the models or stored answers and the benchmarks."""
    names = places or name_answers(answers)
    tasks = [name.rpartition("/")[2] for name in section["tasks"]]
    words = [*names, *filter(None, [section["suite"]]), *tasks, *filter(None, [section.get("sheet")])]
    suffix = "-follow" if follows else ""
    return f"runs/{'-'.join(map(job_name, words))[:200]}{suffix}"


def _device(device: str, placement: PlacementOptions) -> dict[str, Any]:
    """Return the ``engine`` and ``resources`` values of the section ``benchmarks`` for ``--device``."""
    if device and device not in _DEVICES:
        raise unknown("device", device, _DEVICES, "--device")
    site = load_placed_site(placement)
    if site and not (placement.site or device):
        print_warning(
            "warning: without a site, the evaluation asks SLURM for no GPU; to get one, add --device cuda"
        )
    has_gpus = bool(site.mentions_gpus if site else visible_gpus())
    if device == "cuda" and not (site or has_gpus):
        fix = "--device cpu, or a cluster: --site NAME"
        raise ConfigError("no GPU is visible on this machine", where="--device cuda", fix=fix)
    uses_gpu = device == "cuda" or (has_gpus and not device)
    return {"engine": {"device": device or "auto"}, "resources": {"gpus": int(uses_gpu)}}


def _check_endpoint_options(places: Mapping[str, str], options: EvaluationRunOptions) -> None:
    """Refuse options that would have no effect with or without ``--endpoint``, and an API URL as a model."""
    fix = "tokenmill evaluate NAME_ON_THE_SERVER --endpoint http://HOST:PORT/v1"
    addresses = [place for place in places.values() if place.startswith(("http://", "https://"))]
    if any(address.rstrip("/").endswith("/v1") for address in addresses):
        raise ConfigError("an API URL was passed as a model", fix=fix)
    if options.api_key_file and not options.endpoint:
        raise ConfigError("--api-key-file needs --endpoint", where="--api-key-file", fix=fix)
    if options.extra_body and not options.endpoint:
        raise ConfigError("--extra-body needs --endpoint", where="--extra-body", fix=fix)
    if not options.endpoint:
        return
    # Check the URL now, before a password in it could be saved in the run's record.
    check_endpoint(EndpointConfig(base_url=options.endpoint, model=""))
    for name in ("tokenizer", "device", "plain"):
        if getattr(options, name):
            raise ConfigError(
                "this option has no effect with --endpoint, since the server runs the model",
                where=f"--{name}",
                fix="remove this option",
            )


def _refuse_single_served_model(names: set[str], base_url: str, key_file: str | None) -> None:
    """Raise ConfigError if the server would answer for several names with the only model that it has."""
    from tokenmill.inference.endpoint import Endpoint  # deferred: the client imports numpy

    key = next(iter(known_values({KEY_VARIABLE: storage.absolute(key_file)} if key_file else {})), "")
    with Endpoint(EndpointConfig(base_url=base_url, model=""), key=key) as endpoint:
        card = endpoint.fetch_model_card()  # no name matches, so only a single model is returned
    if card:
        raise ConfigError(
            "several models are named, but the server has only one",
            where="--endpoint",
            expected=str(card.get("id")),
            got=", ".join(sorted(names)),
            fix="evaluate each model with the --endpoint that serves it",
        )


def _served_recipe(
    names: Mapping[str, str], section: Mapping[str, Any], options: EvaluationRunOptions
) -> Values:
    """Build the recipe for ``--endpoint``. ``names`` maps each model's name to its name on the server."""
    endpoint: dict[str, Any] = {"base_url": options.endpoint}
    if options.extra_body:
        endpoint["extra_body"] = parse_yaml(options.extra_body, "--extra-body").mapping
    if section.get("temperature") == 0:  # the client drops only the default if the server rejects it
        endpoint["extra_body"] = {"temperature": 0, **endpoint.get("extra_body", {})}
    mapping: dict[str, Any] = {"name": "evaluate", "inputs": {}, "jobs": {}}
    if options.api_key_file:
        endpoint["key_variable"] = KEY_VARIABLE
        mapping["secrets"] = {KEY_VARIABLE: storage.absolute(options.api_key_file)}
    models = {name: {"endpoint": {**endpoint, "model": served}} for name, served in names.items()}
    return Values(mapping | {"benchmarks": {**section, "models": models}}, Place(COMMAND))
