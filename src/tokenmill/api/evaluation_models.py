"""Name the models of an evaluation, and turn them into the inputs of its recipe."""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.config.values import Place
from tokenmill.config.yaml_values import Values
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.references.model_names import hub_name
from tokenmill.executors.references.other_runs import results_of
from tokenmill.executors.references.run_results import ends_in_imported_tokenizer, find_tokenizer
from tokenmill.inference.resolving import ResolvedModel
from tokenmill.recipes.benchmarks_config import COMMAND, job_name
from tokenmill.recipes.external_models import is_external
from tokenmill.run_folder.originals import (
    TOKENIZER_FIX,
    find_inherited_tokenizer,
    find_run_with_tokenizer,
    has_tokenizer,
)
from tokenmill.run_folder.reading import folders_of, refuse_swept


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
            raise same_name_error(text, name)
        places[name] = place
    return places


def same_name_error(place: str, name: str) -> ConfigError:
    """Return the error for a model whose name another model has already."""
    return ConfigError("two models have the same name", where=place, got=name, fix="name them: NAME=MODEL")


def build_values(inputs_by_model: Mapping[str, tuple[str, str]], section: Mapping[str, Any]) -> Values:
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


def name_inputs(model: ResolvedModel, tokenizer: str) -> tuple[str, str]:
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
