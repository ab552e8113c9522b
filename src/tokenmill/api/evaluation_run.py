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
from tokenmill.api.evaluation_options import BenchmarkOptions, EvaluationRunOptions
from tokenmill.api.evaluation_table import Evaluation, show_scores
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import (
    Output,
    print_warning,
)
from tokenmill.api.placement import PlacementOptions, load_placed_site
from tokenmill.api.stored_answer_options import check_without_models, name_answers
from tokenmill.api.trained_rows import describe_trained_tasks
from tokenmill.api.used_weights import print_origin
from tokenmill.config.values import Place, plain, unknown
from tokenmill.config.yaml_values import Override, Values, parse_overrides, parse_yaml
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.executors.references.checkpoint_names import ALL, expand_all, open_history, parse_step_name
from tokenmill.executors.references.model_names import hub_name
from tokenmill.executors.references.other_runs import results_of
from tokenmill.executors.references.run_results import ends_in_imported_tokenizer, find_tokenizer
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint.sender import check_endpoint
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.recipes.benchmarks_config import COMMAND, RANKING_JOB, job_name
from tokenmill.recipes.external_models import is_external
from tokenmill.recipes.for_run import load_evaluation
from tokenmill.run_folder.originals import (
    TOKENIZER_FIX,
    find_inherited_tokenizer,
    find_run_with_tokenizer,
    has_tokenizer,
)
from tokenmill.run_folder.reading import folders_of, refuse_swept
from tokenmill.run_folder.secrets import known_values

_DEVICES = ("cpu", "cuda")
_KEY_VARIABLE = "ENDPOINT_API_KEY"
_MAX_LISTED = 3


def score_models(
    places: Mapping[str, str],
    benchmarks: BenchmarkOptions,
    options: EvaluationRunOptions,
    placement: PlacementOptions,
    telling: NotifyOptions,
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
    run_dir = options.run_dir or default_run_dir(places, section, options.answers or ())
    if options.output_items:
        check_items_file(run_dir, options.output_items, section["tasks"])
    if places:
        section |= _device(options.device, placement)
    if options.plain:
        section["engine"]["plain"] = True
    _check_endpoint_options(places, options)
    if options.endpoint and len(set(places.values())) > 1 and not options.dry_run:
        _refuse_single_served_model(set(places.values()), options.endpoint, options.api_key_file)
    # Find the weights and tokenizers, and build the recipe.
    models = {} if options.endpoint else _resolve_models(places, output, is_dry_run=options.dry_run)
    if curves := _group_checkpoints(models):
        section["curves"] = curves
    inputs_by_model = {name: _name_inputs(model, options.tokenizer) for name, model in models.items()}
    origins = {name: model.origin for name, model in models.items()}
    overrides = parse_overrides(options.overrides)
    if options.allow_modules:  # a module that one job may import is allowed for all jobs
        overrides.append(Override.from_value(f"jobs.{RANKING_JOB}.allow_modules", options.allow_modules))
    values = (
        _served_recipe(places, section, options) if options.endpoint else _recipe(inputs_by_model, section)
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
    loaded = load_evaluation(values, overrides, run_dir, additions)
    # Run the recipe, then show the scores and write the files that were asked for.
    run = RecipeRun(recipe=loaded, run_dir=run_dir, retry_failed=True, shows_results=False)
    start_run(run, RunMode.from_options(options), placement, telling, output)
    evaluation = Evaluation(run_dir=run_dir)
    if not options.dry_run:
        row_warnings = _list_trained_row_warnings(models, section)
        evaluation = show_scores(run_dir, origins, row_warnings, output)
    if write_scores:
        write_scores(evaluation)
    if options.output_items and evaluation.rows:
        write_items_file(run_dir, options.output_items)
    elif options.output_items:
        print_warning(f"note: {options.output_items} is not written, since there are no scores yet")
    return evaluation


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
                raise _same_name_error(place, step_name)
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


def _list_trained_row_warnings(models: Mapping[str, ResolvedModel], section: Mapping[str, Any]) -> list[str]:
    """Return warnings about the models whose run was trained on the rows of an evaluated task."""
    runs: dict[str, list[str]] = {}
    for name, model in models.items():
        if model.run:
            runs.setdefault(storage.absolute(model.run), []).append(name)
    warnings = []
    for run, names in runs.items():
        listed = ", ".join(names) if len(names) <= _MAX_LISTED else f"{names[0]}, …, {names[-1]}"
        texts = describe_trained_tasks(run, section["tasks"], section["sheet"])
        warnings += [f"{listed}: {text}" for text in texts]
    return warnings


def _same_name_error(place: str, name: str) -> ConfigError:
    return ConfigError("two models have the same name", where=place, got=name, fix="name them: NAME=MODEL")


def name_models(models: Sequence[str]) -> dict[str, str]:
    """Return each MODEL by its name, given arguments of the form ``[NAME=]MODEL``.

    The default name is the shortest suffix of the model's path that is unique.

    >>> list(name_models(["team/small", "a/model.gguf", "b/model.gguf", "mine=runs/x"]))
    ['small', 'a/model', 'b/model', 'mine']
    """
    places: dict[str, str] = {}
    paths = [hub_name(text).rstrip("/").removesuffix(".gguf").split("/") for text in models]
    for text, parts in zip(models, paths, strict=True):
        name, equals, place = text.partition("=")
        has_explicit_name = equals and "/" not in name and not storage.exists(storage.absolute(text))
        if not has_explicit_name:
            suffixes = (parts[-count:] for count in range(1, len(parts) + 1))
            unique_suffixes = (
                suffix for suffix in suffixes if sum(path[-len(suffix) :] == suffix for path in paths) == 1
            )
            name = "/".join(next(unique_suffixes, parts))
            place = text
        if job_name(name) in map(job_name, places):
            raise _same_name_error(text, name)
        places[name] = place
    return places


def default_run_dir(
    places: Mapping[str, str], section: Mapping[str, Any], answers: Sequence[str] = ()
) -> str:
    """Return the default run folder, named after the models or stored answers and the benchmarks."""
    names = places or name_answers(answers)
    tasks = [name.rpartition("/")[2] for name in section["tasks"]]
    words = [*names, *filter(None, [section["suite"]]), *tasks, *filter(None, [section.get("sheet")])]
    return f"runs/{'-'.join(map(job_name, words))[:200]}"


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


def _recipe(inputs_by_model: Mapping[str, tuple[str, str]], section: Mapping[str, Any]) -> Values:
    """Build the evaluation's recipe from each model's checkpoint and tokenizer, given by model name."""
    inputs = {}
    models = {}
    for name, (checkpoint, tokenizer) in inputs_by_model.items():
        model_input = f"model-{job_name(name)}"
        tokenizer_input = f"tokenizer-{job_name(name)}"
        inputs[model_input] = checkpoint
        if tokenizer:
            inputs[tokenizer_input] = tokenizer
        models[name] = {"checkpoint": model_input, "tokenizer": tokenizer_input if tokenizer else model_input}
    mapping = {"name": "evaluate", "inputs": inputs, "jobs": {}, "benchmarks": {**section, "models": models}}
    return Values(mapping, Place(COMMAND))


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

    key = next(iter(known_values({_KEY_VARIABLE: storage.absolute(key_file)} if key_file else {})), "")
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
        endpoint["key_variable"] = _KEY_VARIABLE
        mapping["secrets"] = {_KEY_VARIABLE: storage.absolute(options.api_key_file)}
    models = {name: {"endpoint": {**endpoint, "model": served}} for name, served in names.items()}
    return Values(mapping | {"benchmarks": {**section, "models": models}}, Place(COMMAND))


def _name_inputs(model: ResolvedModel, tokenizer: str) -> tuple[str, str]:
    """Return the recipe inputs for a model's weights and for its tokenizer.

    The second is empty if the model includes its tokenizer.
    """
    if model.is_adapter:
        return model.url + model.typed_options, tokenizer
    # A model of a run: without --tokenizer, try an imported tokenizer, then one that the job inherited, and
    # last the run's own.
    if model.run:
        if not tokenizer and ends_in_imported_tokenizer(model.run):
            tokenizer = find_tokenizer(f"{model.run}:{model.job}")
        if not tokenizer and not has_tokenizer(find_run_with_tokenizer(model.run)):
            tokenizer = find_inherited_tokenizer(folders_of(model.run)[model.job])
        return model.result or model.url, tokenizer or _last_tokenizer(find_run_with_tokenizer(model.run))
    # A model given by its path.
    if not storage.list_files(model.url):
        raise InputError(
            "no model was found: the path does not exist",
            where=model.place,
            got="no such file or folder",
            fix="check the path",
        )
    if tokenizer or is_external(model.url) or model.state is None:
        return model.url + model.typed_options, tokenizer
    # Use the tokenizer of the job that saved the checkpoint, or the checkpoint's copy, or a folder beside it.
    if found_tokenizer := find_tokenizer(model.url):
        return model.url, found_tokenizer
    sibling_folder = storage.join(model.url.rstrip("/").rpartition("/")[0], "tokenizer")
    if not storage.list_files(sibling_folder):
        raise InputError(
            "no tokenizer was found for the checkpoint", where=model.place, fix="pass --tokenizer PATH"
        )
    return model.url, sibling_folder


def _last_tokenizer(run: str) -> str:
    """Return ``RUN:job.tokenizer`` for the last complete job of a run that wrote a tokenizer."""
    results = results_of(folders_of(storage.absolute(run)).values())
    if not (found := [result for result in results if result.endswith(".tokenizer")]):
        raise InputError(
            "the run has no tokenizer",
            where=run,
            expected="a complete job that wrote a tokenizer",
            fix=TOKENIZER_FIX,
        )
    refuse_swept(storage.absolute(run), found[-1].partition(".")[0], "tokenizer")
    return f"{run}:{found[-1]}"
