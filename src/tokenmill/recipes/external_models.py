"""Add an import job for each external model that is given where a recipe reads a checkpoint.

    inputs.checkpoints=MODEL.gguf ──► job import-checkpoints ──► checkpoint, tokenizer (if none is given)

An *external* model is a Hugging Face folder or a GGUF file. These passes run while a recipe is loaded. They
also import the alignment inputs ``reference``, ``teacher`` and ``reward_model``, the models of a merge, and
the model of a block ``encoder``. A reward model brings its own tokenizer, as the input ``reward_tokenizer``.
The import of a PEFT adapter also reads the base model, which becomes the input ``NAME-base``.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.references.adapter_names import AdapterBase, find_base, is_adapter
from tokenmill.executors.references.finder import HOME
from tokenmill.executors.references.model_names import open_hub_model, path_or_hub
from tokenmill.recipes.draft import JobValues, RecipeDraft, paths_of, read_mapping
from tokenmill.recipes.given_tokenizer import replacing_inputs
from tokenmill.recipes.merges import find_merged_inputs, with_config_from
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS, NAMED_INPUTS
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.options import split_options

_ENTRY = "tokenmill.training.checkpointing.pretrained.run_import"
_ADAPTER_ENTRY = "tokenmill.alignment.adapter_models.run_import"
_ENCODER_ENTRY = "tokenmill.data.trained.encoder_files.run_import"
_CHECKPOINT_INPUTS = tuple(key for key in MODEL_INPUTS if key != "model")
"""The names of the job inputs that hold a checkpoint. ``model``, an import job's input, is left out."""
_IN_PLACE_ROLES = ("evaluation", "export")
"""The roles of jobs that may read an external model where it is, without a converted copy."""
_MIN_MERGE_BYTES = 4_000_000_000
"""The least memory for a job that merges an adapter into its base model."""
_TOKENIZER_SUFFIXES = ("/tokenizer.json", "/tokenizer.model")


def is_external(url: str) -> bool:
    """Whether a path is a GGUF file or a Hugging Face folder with weights."""
    from tokenmill.models.stored import find_model  # deferred: it imports numpy

    stored = find_model({file.url: file.url for file in storage.list_files(url)})
    return stored is not None and stored.is_external


def list_model_sources(draft: RecipeDraft) -> set[str]:
    """Return the recipe inputs and job outputs that any job reads as a model."""
    merged = {source for job in draft.jobs for source in find_merged_inputs(draft, job).values()}
    return merged | {source for key in _CHECKPOINT_INPUTS for source in draft.sources_of(key)}


def resolve_hub_names(draft: RecipeDraft) -> RecipeDraft:
    """Replace the Hub names of models and tokenizers among the recipe's inputs with their URLs.

    Configs and tokenizers are downloaded now, since the plan reads them. Weights follow when the run starts.

    Raises:
        InputError: a name is neither a path nor on the Hub.
    """
    if not draft.need_inputs:
        return draft
    hub_name_inputs = {source for key in NAMED_INPUTS for source in draft.sources_of(key)}
    hub_name_inputs.update(replacing_inputs(draft.jobs, draft.inputs))
    hub_name_inputs.update(list_model_sources(draft))

    def resolve_name(name: str, text: str) -> str:
        if storage.is_local(text) and (HOME / text).exists():  # a file of the installation
            return text
        where = str(draft.place.at("inputs", name))
        url = path_or_hub(text, where=where, missing=f"the input {name!r} does not exist")
        if storage.is_hub_model(url):
            open_hub_model(split_options(url)[0]).download_descriptions()
        return url

    for name, value in draft.inputs.items():
        if name in hub_name_inputs and value:
            urls = tuple(resolve_name(name, text) for text in paths_of(value))
            draft = draft.with_input(name, urls[0] if isinstance(value, str) else urls)
    return draft


def import_external_models(draft: RecipeDraft) -> RecipeDraft:
    """Add an import job for every external model that is given where jobs read a checkpoint.

    Raises:
        ConfigError: several models are given for one input.
    """
    sources = list_model_sources(draft)
    given_inputs = draft.inputs
    for name in sorted(sources & given_inputs.keys()):
        urls = paths_of(given_inputs[name])
        locations = [storage.absolute(split_options(url)[0]) for url in urls if draft.may_read(url)]
        if not any(is_external(url) or is_adapter(url) for url in locations):
            url_with_option = next((url for url in urls if split_options(url)[1].implementation), "")
            # Without `need_inputs`, the URL may be a name on the Hub that was not looked up.
            if url_with_option and draft.need_inputs:
                what = (
                    "#implementation applies only to a Hugging Face folder; "
                    "a tokenmill checkpoint keeps the implementation that it was imported with"
                )
                raise ConfigError(
                    what, where=f"inputs.{name}", fix=f"pass it as {split_options(url_with_option)[0]}"
                )
            continue
        if len(urls) > 1:
            raise ConfigError(
                "an external model is given together with other models in one input",
                where=f"inputs.{name}",
                expected="one external model, or any number of checkpoints",
                got=", ".join(urls),
                fix="evaluate each external model in a separate run; to merge them, give each an input",
            )
        draft = _import_model(draft, name)
    return _add_adapter_bases(_choose_implementations(draft))


def find_adapter_base(paths: Sequence[str]) -> AdapterBase | None:
    """Return the base model of an input that is a PEFT adapter, or None for any other input.

    If the base is on the Hub, its config and tokenizer are downloaded for the plan. Raises the errors of
    ``find_base``.
    """
    location = split_options(paths[0])[0] if len(paths) == 1 else ""
    if not location or not is_adapter(storage.absolute(location)):
        return None
    base = find_base(storage.absolute(location), location)
    if storage.is_hub_model(base.model):
        open_hub_model(base.model).download_descriptions()
    return base


def _add_adapter_bases(draft: RecipeDraft) -> RecipeDraft:
    """Turn each import of an adapter into a job that reads the base model too and merges the two."""
    if not (draft.need_inputs or draft.is_for_estimate):  # the base may be on the Hub
        return draft
    for name, job in draft.jobs.items():
        adapter = draft.inputs_of(name).get("model", "")
        if not draft.is_built_in_for(name, "import"):
            continue
        if (base := find_adapter_base(paths_of(draft.inputs.get(adapter)))) is None:
            continue
        inputs = {"model": f"{adapter}-base", "adapter": adapter}
        draft = draft.with_input(inputs["model"], base.model)
        if base.tokenizer:
            inputs["tokenizer"] = f"{adapter}-tokenizer"
            draft = draft.with_input(inputs["tokenizer"], base.tokenizer)
        config = {**(job.get("config") or {}), "in_place": False}
        draft = draft.with_job(name, {**job, "entry": _ADAPTER_ENTRY, "inputs": inputs, "config": config})
    return draft


def _choose_implementations(draft: RecipeDraft) -> RecipeDraft:
    """Copy the option ``#implementation`` of each import job's input path into the job's config."""
    for name, job in draft.jobs.items():
        if not draft.is_built_in_for(name, "import"):
            continue
        given = draft.inputs.get(draft.inputs_of(name).get("model", ""))
        if not given:
            continue
        for url in paths_of(given):
            if implementation := split_options(url)[1].implementation:
                config = {**(job.get("config") or {}), "implementation": implementation}
                draft = draft.with_job(name, {**job, "config": config})
    return draft


def _import_model(draft: RecipeDraft, model: str) -> RecipeDraft:
    """Add the import of a recipe input as the first job, and let all jobs read its outputs instead."""
    importer = f"import-{model}"
    path = draft.inputs[model]
    # The model's own tokenizer serves where none is given, or where the model's path is given again.
    replaced_tokenizers = {
        source
        for source in draft.sources_of("tokenizer")
        if model in draft.sources_of("checkpoint") and draft.inputs.get(source, "") in (None, path)
    }
    has_reward_tokenizer = model in draft.sources_of("reward_model") and _has_tokenizer(paths_of(path)[0])
    import_values = _import_job(_ENTRY, model)
    if _is_read_in_place(draft, model):
        import_values = {**import_values, "config": {"in_place": True}}
    # Connect each job input that read the model or its tokenizer to the outputs of the import.
    for job in draft.jobs:
        inputs = draft.inputs_of(job)
        sources = {key: f"{importer}.checkpoint" for key in _CHECKPOINT_INPUTS if inputs.get(key) == model}
        for key, source in find_merged_inputs(draft, job).items():
            if source == model and key not in sources:
                sources[key] = f"{importer}.checkpoint"
                draft = with_config_from(draft, job)
        if str(inputs.get("tokenizer")) in replaced_tokenizers:
            sources["tokenizer"] = f"{importer}.tokenizer"
        if has_reward_tokenizer and "reward_model" in sources and "reward_tokenizer" not in inputs:
            sources["reward_tokenizer"] = f"{importer}.tokenizer"
        draft = draft.rewired(job, sources)
    draft = replace(draft, jobs={importer: import_values, **draft.jobs})
    # Remove the tokenizer inputs that no job reads any more.
    for source in replaced_tokenizers:
        if not any(source in draft.inputs_of(job).values() for job in draft.jobs):
            draft = draft.without_input(source)
    return draft


def _is_read_in_place(draft: RecipeDraft, model: str) -> bool:
    """Return whether a model need not be copied.

    The results of an evaluation or an export are usable without the model. A LoRA model needs its base, so it
    refers only to a commit on the Hub, which can be downloaded again.
    """
    readers = [job for job in draft.jobs if model in map(draft.inputs_of(job).get, _CHECKPOINT_INPUTS)]
    has_lora = any(read_mapping(draft.jobs[job], "config").get("lora") is not None for job in readers)
    if has_lora and all(map(storage.is_hub_model, paths_of(draft.inputs[model]))):
        return True
    return all(any(draft.is_built_in_for(job, role) for role in _IN_PLACE_ROLES) for job in readers)


def with_import_memory(recipe: Recipe, keep: Collection[str] = ()) -> Recipe:
    """Give each import job the memory that its model needs, unless the job's memory is already set.

    Args:
        recipe: a loaded recipe.
        keep: names of the jobs whose memory the user wrote, which may equal the default.
    """
    jobs = []
    for job in recipe.jobs:
        has_default_memory = job.name not in keep and job.resources.memory_bytes == Resources.memory_bytes
        needs_estimate = job.kind.is_built_in_for("import") and has_default_memory
        jobs.append(_with_memory(job, recipe) if needs_estimate else job)
    return replace(recipe, jobs=tuple(jobs))


def _with_memory(job: Job, recipe: Recipe) -> Job:
    """Return an import job with the estimated memory for its model, within ``max_memory_bytes``.

    The job's memory is never lowered.
    """
    from tokenmill.models.import_memory import estimate_import_bytes  # deferred: it imports numpy

    paths = [
        text for text in recipe.inputs.get(job.inputs.get("model", ""), ()) if text not in recipe.results
    ]
    files = [file for path in paths for file in list_input(path)]
    needed = estimate_import_bytes(files, job.config["shard_bytes"]) if files else 0
    if "adapter" in job.inputs:
        needed = max(2 * needed, _MIN_MERGE_BYTES)  # it also holds the adapter, with its embedding and head
    memory = max(job.resources.memory_bytes, min(needed, job.resources.max_memory_bytes or needed))
    return replace(job, resources=replace(job.resources, memory_bytes=memory))


def import_encoders(draft: RecipeDraft) -> RecipeDraft:
    """Add an import job for the model of each block ``encoder``, unless a job of the recipe writes it."""
    jobs: dict[str, JobValues] = {}
    inputs = dict(draft.inputs)
    for name, job in draft.jobs.items():
        config = job.get("config")
        blocks = config.get("blocks") if isinstance(config, Mapping) else None
        blocks = list(blocks) if isinstance(blocks, list) else []
        sources: dict[str, str] = {}
        for index, block in enumerate(blocks):
            if not (path := _encoder_path(block)):
                continue
            # The path names an input of the job, names a recipe input, or becomes a new recipe input.
            job_input = f"{name}-encoder-{index}"
            source = job_input
            if path.startswith("input:"):
                job_input = path.removeprefix("input:")
                source = draft.inputs_of(name).get(job_input, "")
            elif path.startswith("${inputs."):
                source = path.removeprefix("${inputs.").removesuffix("}")
            else:
                inputs[source] = path
            if source in inputs:
                jobs[f"import-{source}"] = _import_job(_ENCODER_ENTRY, source)
                sources[job_input] = f"import-{source}.model"
                blocks[index] = {**block, "model_path": f"input:{job_input}"}
        jobs[name] = _with_encoders(draft, name, sources, blocks) if sources else job
    return replace(draft, jobs=jobs, inputs=inputs)


def _encoder_path(block: object) -> str:
    """Return the ``model_path`` of a block ``encoder``, or an empty string for any other block."""
    is_encoder = isinstance(block, Mapping) and block.get("kind") == "encoder"
    path = block.get("model_path") if is_encoder and isinstance(block, Mapping) else None
    return path if isinstance(path, str) else ""


def _with_encoders(draft: RecipeDraft, name: str, sources: Mapping[str, str], blocks: list[Any]) -> JobValues:
    """Return the values of a job that is changed to read imported encoders.

    If the job had a single input, it stays sharded over that input.
    """
    job = draft.rewired(name, sources).jobs[name]
    changed = {**job, "config": {**job["config"], "blocks": blocks}}
    sharding = job.get("sharding") or {}
    old_inputs = list(draft.inputs_of(name))
    if len(old_inputs) == 1 and isinstance(sharding, Mapping) and sharding.get("mode", "pieces") == "pieces":
        changed["sharding"] = {"over": old_inputs[0], **sharding}
    return changed


def _import_job(entry: str, model: str) -> JobValues:
    return {"entry": entry, "inputs": {"model": model}, "sharding": {"mode": "whole"}}


def _has_tokenizer(url: str) -> bool:
    return any(
        file.url.endswith(_TOKENIZER_SUFFIXES)
        for file in storage.list_files(storage.absolute(split_options(url)[0]))
    )
