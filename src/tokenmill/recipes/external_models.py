"""External models in recipes: an import job is added for each one that is given as a checkpoint.

inputs.checkpoints=MODEL.gguf ──► job import-checkpoints ──► checkpoint, and the tokenizer if none is given

The inputs ``reference``, ``teacher`` and ``reward_model`` of alignment are imported alike. A reward model
brings its own tokenizer, as the input ``reward_tokenizer``. So is the model of a block ``encoder``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config import Place
from tokenmill.errors import ConfigError
from tokenmill.executors.inputs.downloads import MODEL_INPUTS, TOKENIZER_INPUTS
from tokenmill.executors.inputs.finder import HOME
from tokenmill.executors.inputs.listing import list_input
from tokenmill.executors.inputs.model_names import path_or_hub
from tokenmill.executors.job import Recipe, Resources
from tokenmill.recipes.given_tokenizer import replacing_inputs

_ENTRY = "tokenmill.training.checkpointing.pretrained.run_import"
_ENCODER_ENTRY = "tokenmill.data.trained.encoder_files.run_import"
_WEIGHTS = (".safetensors", ".bin")
_MODELS = tuple(key for key in MODEL_INPUTS if key != "model")
"""Inputs of a job that hold a checkpoint."""
_NAMED = (*MODEL_INPUTS, *TOKENIZER_INPUTS)
"""Inputs of a job that may be given by their name on the Hub."""
_TOKENIZERS = ("/tokenizer.json", "/tokenizer.model")
Jobs = Mapping[str, Mapping[str, Any]]
"""Name of a job -> its values."""
Inputs = Mapping[str, str | Sequence[str] | None]
"""Name of a recipe input -> its paths."""


def is_external(url: str) -> bool:
    """Whether a path is a GGUF file or a Hugging Face folder with weights."""
    names = [file.url.rpartition("/")[2] for file in storage.list_files(url)]
    has_weights = any(name.endswith(_WEIGHTS) for name in names)
    return ("config.json" in names and has_weights) or any(name.endswith(".gguf") for name in names)


def with_hub_names(jobs: Jobs, inputs: Inputs, place: Place) -> dict[str, Any]:
    """Inputs of a recipe, with the URL of each model or tokenizer that is given by its name on the Hub.

    Raises:
        InputError: a name is neither a path nor on the Hub.
    """
    named = {str(_inputs_of(job).get(key)) for job in jobs.values() for key in _NAMED}
    named.update(replacing_inputs(jobs, inputs))

    def find(name: str, text: str) -> str:
        if storage.is_local(text) and (HOME / text).exists():  # a file of the installation
            return text
        return path_or_hub(text, where=str(place.at(name)), missing=f"the input {name!r} is not there")

    found: dict[str, Any] = dict(inputs)
    for name, value in inputs.items():
        if name in named and value:
            found[name] = find(name, value) if isinstance(value, str) else tuple(find(name, t) for t in value)
    return found


def with_imports(jobs: Jobs, inputs: Inputs) -> tuple[dict[str, Mapping[str, Any]], dict[str, Any]]:
    """Jobs and inputs of a recipe, with an import job first for every external model given as a checkpoint.

    Raises:
        ConfigError: several models are given for one input.
    """
    new_jobs, new_inputs = dict(jobs), dict(inputs)
    given = {key: {_inputs_of(job).get(key, "") for job in jobs.values()} for key in _MODELS}
    for name in sorted(set[str]().union(*given.values()) & inputs.keys()):
        value = inputs[name]
        urls = [value] if isinstance(value, str) else value or ()
        if not any(is_external(storage.absolute(url)) for url in urls):
            continue
        if len(urls) > 1:
            raise ConfigError(
                "an external model beside others",
                where=f"inputs.{name}",
                expected="one external model, or any number of checkpoints",
                got=", ".join(urls),
                fix="evaluate each external model in a run of its own",
            )
        importer = f"import-{name}"
        tokenizers = {
            reference
            for reference in map(_tokenizer_of, new_jobs.values())
            if name in given["checkpoint"] and inputs.get(reference, "") in (None, value)
        }
        if name in given["reward_model"] and _has_tokenizer(urls[0]):
            new_jobs = {key: _with_reward_tokenizer(job, name, importer) for key, job in new_jobs.items()}
        new_jobs = {key: _rewire(job, name, tokenizers, importer) for key, job in new_jobs.items()}
        new_jobs = {importer: _import_job(_ENTRY, name), **new_jobs}
        for reference in tokenizers:
            if not any(reference in _inputs_of(job).values() for job in new_jobs.values()):
                del new_inputs[reference]
    return new_jobs, new_inputs


def with_import_memory(recipe: Recipe) -> Recipe:
    """Recipe whose imports ask for the memory that their models need, unless it names an amount."""
    from tokenmill.models.import_memory import estimate_import_bytes  # deferred: it imports numpy

    jobs = []
    for job in recipe.jobs:
        texts = recipe.inputs.get(job.inputs.get("model", ""), ())
        is_open = job.entry == _ENTRY and job.resources.memory_bytes == Resources.memory_bytes
        paths = [text for text in texts if is_open and text not in recipe.results]
        files = [file for path in paths for file in list_input(path)]
        needed = estimate_import_bytes(files, job.config["shard_bytes"]) if files else 0
        memory = max(job.resources.memory_bytes, min(needed, job.resources.max_memory_bytes or needed))
        jobs.append(replace(job, resources=replace(job.resources, memory_bytes=memory)))
    return replace(recipe, jobs=tuple(jobs))


def with_encoders(jobs: Jobs, inputs: Inputs) -> tuple[dict[str, Mapping[str, Any]], dict[str, Any]]:
    """Jobs and inputs of a recipe, with an import job for the model of each block ``encoder``.

    A model that a job of the recipe writes needs none.
    """
    new_jobs: dict[str, Mapping[str, Any]] = {}
    new_inputs = dict(inputs)
    for name, job in jobs.items():
        config, job_inputs = job.get("config"), dict(_inputs_of(job))
        blocks = config.get("blocks") if isinstance(config, Mapping) else None
        blocks = list(blocks) if isinstance(blocks, list) else []
        for index, block in enumerate(blocks):
            if not (path := _encoder_path(block)):
                continue
            key = source = f"{name}-encoder-{index}"
            if path.startswith("input:"):
                key = path.removeprefix("input:")
                source = job_inputs.get(key, "")
            elif path.startswith("${inputs."):
                source = path.removeprefix("${inputs.").removesuffix("}")
            else:
                new_inputs[source] = path
            if source in new_inputs:
                importer = f"import-{source}"
                new_jobs[importer] = _import_job(_ENCODER_ENTRY, source)
                job_inputs[key], blocks[index] = f"{importer}.model", {**block, "model_path": f"input:{key}"}
        new_jobs[name] = job if job_inputs == _inputs_of(job) else _with_blocks(job, job_inputs, blocks)
    return new_jobs, new_inputs


def _encoder_path(block: object) -> str:
    is_encoder = isinstance(block, Mapping) and block.get("kind") == "encoder"
    path = block.get("model_path") if is_encoder and isinstance(block, Mapping) else None
    return path if isinstance(path, str) else ""


def _with_blocks(job: Mapping[str, Any], inputs: Mapping[str, str], blocks: list[Any]) -> Mapping[str, Any]:
    """Job with more inputs; if it had only one, its shards are still cut over that."""
    changed = {**job, "inputs": inputs, "config": {**job["config"], "blocks": blocks}}
    sharding, before = job.get("sharding") or {}, list(_inputs_of(job))
    if len(before) == 1 and isinstance(sharding, Mapping) and sharding.get("mode", "pieces") == "pieces":
        changed["sharding"] = {"over": before[0], **sharding}
    return changed


def _import_job(entry: str, model: str) -> Mapping[str, Any]:
    return {"entry": entry, "inputs": {"model": model}, "sharding": {"mode": "whole"}}


def _inputs_of(job: Mapping[str, Any]) -> Mapping[str, str]:
    inputs = job.get("inputs")
    return inputs if isinstance(inputs, Mapping) else {}


def _tokenizer_of(job: Mapping[str, Any]) -> str:
    return str(_inputs_of(job).get("tokenizer", ""))


def _has_tokenizer(url: str) -> bool:
    return any(file.url.endswith(_TOKENIZERS) for file in storage.list_files(storage.absolute(url)))


def _with_reward_tokenizer(job: Mapping[str, Any], model: str, importer: str) -> Mapping[str, Any]:
    if _inputs_of(job).get("reward_model") != model:
        return job
    return {**job, "inputs": {"reward_tokenizer": f"{importer}.tokenizer", **_inputs_of(job)}}


def _rewire(job: Mapping[str, Any], model: str, tokenizers: set[str], importer: str) -> Mapping[str, Any]:
    """Job whose inputs ``model`` and ``tokenizers`` are replaced by the importer's outputs."""
    changed = {}
    for key, reference in _inputs_of(job).items():
        if key in _MODELS and reference == model:
            changed[key] = f"{importer}.checkpoint"
        if key == "tokenizer" and reference in tokenizers:
            changed[key] = f"{importer}.tokenizer"
    return {**job, "inputs": {**_inputs_of(job), **changed}} if changed else job
