"""The public function ``tokenmill.evaluate``, the Python form of the command ``tokenmill evaluate``.

The function also accepts Python objects, such as models, tables and judge functions. This module stores them
in the run folder and converts all arguments to the command's options. ``evaluation_run`` then does the work.
"""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias, Unpack

from tokenmill.api.arguments import (
    DRY_RUN,
    Overrides,
    PathLike,
    build_options,
    build_overrides,
    called_from_python,
    check_keywords,
    path_text,
)
from tokenmill.api.evaluation_models import name_models
from tokenmill.api.evaluation_options import BenchmarkOptions, EvaluationRunOptions
from tokenmill.api.evaluation_run import default_run_dir, score_models
from tokenmill.api.evaluation_table import Evaluation
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.objects.arguments import (
    name_tasks,
    store_functions,
    store_model,
    store_tasks,
    store_tokenizer,
)
from tokenmill.api.objects.models import is_model, name_model
from tokenmill.api.objects.store import ObjectStore, open_store
from tokenmill.api.options import output_of_function
from tokenmill.api.running import DriverKeywords, build_placement
from tokenmill.errors import ConfigError

if TYPE_CHECKING:  # they import torch, which a login host need not load
    import torch

    from tokenmill.api.model import Model


_WHERE = "tokenmill.evaluate"
_Model: TypeAlias = "PathLike | Model | torch.nn.Module"


class EvaluateKeywords(DriverKeywords, total=False):
    """The options of ``evaluate``."""

    tasks: Any
    answers: str | Sequence[str] | Mapping[str, str]
    output_items: PathLike
    follow: bool
    clean_scores: bool
    judge: str | Callable[..., Any]
    choose_labels: bool
    prompt_column: str
    completion_column: str
    columns: Mapping[str, str]
    encoding: str
    sheet: str
    endpoint: str
    api_key_file: PathLike
    extra_body: Mapping[str, Any]
    max_refused_share: float | None
    skip: str | Sequence[str]
    limit: int
    shots: int
    chat: bool
    chat_template_kwargs: Mapping[str, Any]
    trained_prompt: bool
    system: str
    max_new_tokens: int
    samples: int
    temperature: float
    allow_code: bool
    isolation: str
    lengths: Sequence[int]
    context: int
    truncate: bool
    include: PathLike | Sequence[PathLike]
    shards: int
    tokenizer: Any
    device: str
    plain: bool
    keep_old_inputs: bool
    use_new_inputs: bool
    details: bool
    run_dir: PathLike
    allow_modules: str | Sequence[str]


def evaluate(
    models: "_Model | Sequence[_Model] | Mapping[str, _Model]" = (),
    suite: str = "",
    *,
    overrides: Overrides | None = None,
    quiet: bool = False,
    **options: Unpack[EvaluateKeywords],
) -> Evaluation:
    """Score models on a suite or on benchmarks, as ``tokenmill evaluate`` does.

    Repeating the same call continues an unfinished evaluation.

    Args:
        models: anything that ``load_model`` takes or returns, a list of models, or a mapping from names to
            models. The jobs load weights from disk, so a transformers model is first saved in the run folder.
        suite: a name that ``tokenmill evaluate tasks`` lists. It may be empty if ``tasks`` is given.
        overrides: values of the evaluation's recipe, by their dotted keys.
        quiet: show neither progress nor scores.
        options: the flags of the command, such as ``tasks=["piqa"], limit=100, executor="local"``. ``tasks``
            also takes tables such as a DataFrame, or a mapping from names to tables, and ``judge`` takes a
            function. ``answers`` names columns that already hold answers, and then no model is needed.

    Raises:
        ConfigError: a suite, a benchmark or an option is invalid.
        InputError: a model does not exist.
        JobError: a job has failed.
    """
    check_keywords(options, EvaluateKeywords, _WHERE)
    arguments: dict[str, Any] = {**options, "suite": suite}
    parsed_overrides = build_overrides(overrides)
    # The flags take these as text.
    for key in ("chat_template_kwargs", "columns", "extra_body"):
        if isinstance(arguments.get(key), Mapping):
            arguments[key] = json.dumps(dict(arguments[key]))
    if isinstance(arguments.get("lengths"), list | tuple):
        arguments["lengths"] = [str(length) for length in arguments["lengths"]]
    answers = arguments.get("answers") or []
    if isinstance(answers, Mapping):
        answers = [f"{name}={column}" for name, column in answers.items()]
    arguments["answers"] = [answers] if isinstance(answers, str) else answers
    named_models = _name_models(models)
    if not named_models and not answers:
        raise ConfigError(
            "no model was passed", where=_WHERE, expected="at least one model, or answers=COLUMN"
        )
    if arguments.get("trained_prompt") is None and _lack_trained_prompt(named_models):
        arguments["trained_prompt"] = False
    with called_from_python(_WHERE, trust_run=options.get("trust_run", False)):
        run_dir = path_text(arguments.get("run_dir") or _choose_run_dir(named_models, arguments), "run_dir")
        is_plan = arguments.get("executor") == DRY_RUN
        with open_store(run_dir, is_plan=is_plan) as store:
            model_arguments = _store_models(named_models, arguments.get("tokenizer"), store)
            arguments |= _store_options(arguments, named_models, store)
            return score_models(
                name_models(model_arguments),
                build_options(BenchmarkOptions, arguments, _WHERE),
                replace(
                    build_options(EvaluationRunOptions, arguments, _WHERE), overrides=list(parsed_overrides)
                ),
                build_placement(arguments, _WHERE),
                build_options(NotifyOptions, arguments, _WHERE),
                output_of_function(quiet=quiet),
            )


def _name_models(models: object) -> list[tuple[str, Any]]:
    """Return a (name, model) pair for each model. An empty name is later derived from the model's path."""
    if isinstance(models, Mapping):
        if invalid_names := [name for name in models if not name or {"/", "="} & set(str(name))]:
            expected = "a name without / and ="
            raise ConfigError(
                "a key of models is not a valid model name",
                where=_WHERE,
                expected=expected,
                got=repr(invalid_names[0]),
            )
        named = [(str(name), model) for name, model in models.items()]
    else:
        listed = models if isinstance(models, list | tuple) else [models]
        named = [(name_model(model) if is_model(model) else "", model) for model in listed]
    return named


def _lack_trained_prompt(models: Sequence[tuple[str, Any]]) -> bool:
    """Return whether the models were all loaded with ``trained_prompt=False``.

    Raises ConfigError if only some of them were.
    """
    choices = {getattr(model, "trained_prompt", True) for _, model in models}
    if len(choices) > 1:
        what = "only some of the models were loaded with trained_prompt=False"
        raise ConfigError(
            what, where=_WHERE, fix="choose for all models: trained_prompt=True or trained_prompt=False"
        )
    return choices == {False}


def _store_models(named: Sequence[tuple[str, Any]], tokenizer: object, store: ObjectStore) -> list[str]:
    """Store the models that are Python objects, and return all models as ``[NAME=]MODEL`` arguments."""
    model_arguments = []
    for name, model in named:
        location = store_model(model, "model", store, tokenizer)
        model_arguments.append(f"{name}={location}" if name else location)
    return model_arguments


def _store_options(
    arguments: Mapping[str, Any], models: Sequence[tuple[str, Any]], store: ObjectStore
) -> dict[str, Any]:
    """Store the options that are Python objects, and return the strings that replace them."""
    stored: dict[str, Any] = {}
    if arguments.get("tasks") is not None:
        stored["tasks"] = store_tasks(arguments["tasks"], store)
    if arguments.get("judge") is not None:
        stored["judge"] = store_functions(arguments["judge"], "judge", store)
    # The tokenizer was stored with the model objects, and models given by path keep their own.
    if any(is_model(model) for _, model in models):
        stored["tokenizer"] = ""
    else:
        stored["tokenizer"] = store_tokenizer(arguments.get("tokenizer"), store)
    if store.is_used:
        stored["run_dir"] = arguments.get("run_dir") or os.path.relpath(store.run_url)
    return stored


def _choose_run_dir(models: Sequence[tuple[str, Any]], arguments: Mapping[str, Any]) -> str:
    """Return the command's default run folder, using the names of Python objects in place of paths."""
    with open_store() as store:
        unstored = [(name, name if is_model(model) else model) for name, model in models]
        locations = name_models(_store_models(unstored, None, store))
    named_tasks = [] if arguments.get("tasks") is None else name_tasks(arguments["tasks"])
    tasks = [name or task for name, task in named_tasks]
    section = BenchmarkOptions(suite=arguments["suite"], tasks=tasks).section()
    return default_run_dir(locations, section, arguments["answers"], follows=bool(arguments.get("follow")))
