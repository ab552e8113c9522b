"""Loading of a model and its tokenizer from any supported format, without a recipe or an import job.

checkpoint, run, RUN:job.port          ─┐
Hugging Face folder, OWNER/NAME         ├──▶ engine, tokenizer
GGUF file                              ─┘
"""

import functools
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from tokenmill import storage
from tokenmill.allowed_code import allow_imports
from tokenmill.checkpoint import INDEX_NAME, Checkpoint, open_folder
from tokenmill.checkpoint_index import TUNING_KEY
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import DTYPES, Engine, resolve_engine
from tokenmill.inference.generation.cpu_coverage import find_refused_option
from tokenmill.inference.memory_check import check_memory
from tokenmill.inference.quick_start import ModelEntries, StartOptions
from tokenmill.inference.stored_weights import (
    build_empty_model,
    checkpoint_tensors,
    fill_keeping_bfloat16,
    fill_packed,
    load_part,
    packed_gguf_model,
    whole_tensors,
)
from tokenmill.inputs.model_names import hub_name, open_hub_model, path_or_hub
from tokenmill.inputs.weights_origin import refuse_adapter
from tokenmill.kernels.cpu.panel_products import has_panel_kernels
from tokenmill.listing.options import InputOptions, split_options
from tokenmill.models.by_name import fetch_model
from tokenmill.models.gguf.file import parts_of
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import CONFIG_NAME, HfModel
from tokenmill.models.layers.named import changed_code_warning
from tokenmill.models.stored import StoredModel, find_model, read_stated_dtype
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.native.activity import report_activity
from tokenmill.object_store.model_files import LAYOUTS
from tokenmill.object_store.names import RUN_JSON
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.paths import is_run, parse_job_path
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer
from tokenmill.run_folder.originals import (
    TOKENIZER_FIX,
    find_inherited_tokenizer,
    find_run_with_tokenizer,
    has_tokenizer,
)
from tokenmill.run_folder.reading import folders_of, refuse_swept
from tokenmill.tokens.files import load_gguf_tokenizer, load_tokenizer
from tokenmill.tokens.gguf_tokenizer import tokenizer_files
from tokenmill.tokens.special import GENERATION_NAME, TOKENIZER_NAME, parse_companion
from tokenmill.tokens.tokenizer import Tokenizer

__all__ = ["LoadedModel", "checkpoint_engine", "folder_of", "load_model", "lone_world", "tokenizer_of"]

_RESULT = re.compile(r"(.+):([\w-]+)\.([\w-]+)")
_RUN = re.compile(r"(.+)/(?:jobs|latest)/[\w-]+/.+")
_PLAIN_START = StartOptions()


@dataclass(frozen=True, kw_only=True)
class LoadedModel:
    """Engine, tokenizer and short name of a model."""

    engine: Engine
    tokenizer: Tokenizer
    name: str
    url: str = ""
    """The folder or file of the weights, if ``load_model`` found them."""
    generation_config: Mapping[str, Any] = field(default_factory=dict)
    """The content of the model's ``generation_config.json``."""
    tuning: Mapping[str, Any] = field(default_factory=dict)
    """A checkpoint's record of its fine-tuning, with keys such as the ``system_prompt``."""
    start: StartOptions = _PLAIN_START
    """The options of its loading, which its draft model inherits."""


def load_model(
    place: str,
    config: EngineConfig,
    *,
    tokenizer: str = "",
    known: Tokenizer | None = None,
    world: World | None = None,
    allow_modules: Sequence[str] = (),
    start: StartOptions = _PLAIN_START,
) -> LoadedModel:
    """Load a model, or a rank's part of it.

    Args:
        place: a checkpoint, a run folder, ``RUN:job.port``, a Hugging Face folder, a GGUF file, or
            ``OWNER/NAME`` on the Hub.
        config: engine options.
        tokenizer: its file, its folder or ``RUN:job.port``; empty: the model's own.
        known: a loaded tokenizer, reused if the checkpoint was trained with it.
        world: the ranks that divide the model, which all make this call; None: the whole model.
        allow_modules: modules or packages that a checkpoint may import for its custom layers.
        start: shortcuts for a person who waits.

    Raises:
        ConfigError: the model does not fit into memory, or needs code that is not allowed.
        InputError: there is no model, or no tokenizer.
        FormatError: a file is damaged, or the model is of a family that is not known.
        IdentityError: the model was trained with another tokenizer.
    """
    allow_imports(allow_modules)
    config = resolve_engine(config if world is None else replace(config, device=str(world.device)))
    url = folder_of(place, "checkpoint")
    place, options = split_options(place)
    refuse_adapter(url, place)
    names = set(storage.list_names(url))
    explicit = _tokenizer_at(folder_of(tokenizer, "tokenizer")) if tokenizer else None
    tuning = {}
    if INDEX_NAME in names:
        checkpoint = open_folder(url)
        entries = _find_entries([*checkpoint.files.values()] if config.weights else [], config, start)
        tuning = checkpoint.state.extra.get(TUNING_KEY, {})
        engine = checkpoint_engine(checkpoint, config, world, where=place, entries=entries)
        if known is not None and known.sha256 == checkpoint.state.extra.get("tokenizer_sha256"):
            explicit = explicit or known
        loaded = explicit or _tokenizer_of_training(url, place)
        engine.check_tokenizer(loaded)
    elif (stored := _find_external(url, names, place)).kind == "huggingface":
        folder = HfModel(url, options.implementation or "auto")
        entries = _find_entries(_list_model_files(folder, names) if config.weights else [], config, start)
        engine = _external_engine(folder, config, world, place, entries, start)
        loaded = explicit or _tokenizer_at(url, is_lazy=start.is_quick)
    else:
        entries = _find_entries(parts_of(stored.url), config, start)
        model = GgufModel(stored.url)
        engine = _external_engine(model, config, world, place, entries, start)
        loaded = explicit or _gguf_tokenizer(model, stored.url, entries, is_lazy=start.is_quick)
    return LoadedModel(
        engine=engine,
        tokenizer=loaded,
        name=_name_of(hub_name(place)),
        url=url,
        generation_config=_read_generation_config(url, names, loaded),
        tuning=tuning,
        start=start,
    )


def _list_model_files(model: HfModel, names: set[str]) -> list[str]:
    """Return the files that decide the weights; their folder may also hold logs or further checkpoints."""
    descriptions = names & {CONFIG_NAME, *(index for index, _ in LAYOUTS)}
    return [*model.files.urls, *(storage.join(model.folder_url, name) for name in descriptions)]


def _find_entries(urls: Sequence[str], config: EngineConfig, start: StartOptions) -> ModelEntries:
    return ModelEntries(urls if start.is_quick else (), (config.dtype, config.weights))


def _read_generation_config(url: str, names: set[str], tokenizer: Tokenizer) -> dict[str, Any]:
    """Read the file in a model's folder, or else its tokenizer's copy, which is where a run keeps it."""
    if GENERATION_NAME in names:
        data = storage.read_bytes(f"{url}/{GENERATION_NAME}")
    else:
        data = tokenizer.companions()[GENERATION_NAME]
    return parse_companion(GENERATION_NAME, data, url)


def inspect_model(place: str) -> tuple[TransformerConfig, bool]:
    """Return a model's config and whether it is a quantized GGUF file, without reading its weights."""
    url = folder_of(place, "checkpoint")
    place, options = split_options(place)
    refuse_adapter(url, place)
    names = set(storage.list_names(url))
    if INDEX_NAME in names:
        return TransformerConfig(**open_folder(url).state.model), False
    stored = _find_external(url, names, place)
    if stored.kind == "huggingface":
        return HfModel(url, options.implementation or "auto").config, False
    model = GgufModel(stored.url)
    # Weights that do not stay packed count with four bytes, and packed ones with about one at most.
    return model.config, model.packed_bytes() < 2 * model.config.num_parameters


def _find_external(url: str, names: set[str], place: str) -> StoredModel:
    """Return the external model at a URL, which is a GGUF file or a folder with files of these names."""
    is_file = url.endswith(".gguf") and CONFIG_NAME not in names
    stored = find_model({url: url} if is_file else {name: f"{url}/{name}" for name in names})
    if stored is None:
        raise InputError(
            "no model here",
            where=place,
            expected=f"a checkpoint, a run, a folder with {CONFIG_NAME}, or one GGUF file",
            got=", ".join(sorted(names)[:8]) or "nothing",
            fix="check the path; a model of the Hub is named OWNER/NAME, or OWNER/NAME/FILE.gguf",
        )
    stored.check_single()
    return stored


def checkpoint_engine(
    checkpoint: Checkpoint,
    config: EngineConfig,
    world: World | None,
    *,
    where: str,
    is_job: bool = False,
    entries: ModelEntries | None = None,
) -> Engine:
    """Engine of a checkpoint under a resolved config; otherwise as ``load_model`` and ``check_memory``."""
    sizes, world = TransformerConfig(**checkpoint.state.model), world or lone_world(config)
    check_memory(sizes, config, where=where, num_ranks=world.mesh.world_size, is_job=is_job)
    if (warning := changed_code_warning(checkpoint.state, where)) and world.everyone.rank == 0:
        logging.getLogger("tokenmill.inference").warning("warning: %s", warning)
    tensors = checkpoint_tensors(checkpoint)
    load = functools.partial(load_part, sizes, tensors, world, DTYPES[config.dtype], config.weights)
    model = _load_packed(sizes, config, world, entries or ModelEntries(), load) if config.weights else load()
    return Engine(model, config, checkpoint.state)


def _external_engine(
    model: HfModel | GgufModel,
    config: EngineConfig,
    world: World | None,
    place: str,
    entries: ModelEntries,
    start: StartOptions,
) -> Engine:
    if isinstance(model, HfModel) and model.has_score:
        raise InputError(
            "a reward model generates no text",
            where=place,
            expected="a …ForCausalLM",
            got="a …ForSequenceClassification",
            fix="give it to a job of reinforcement learning as the input reward_model",
        )
    world = world or lone_world(config)
    if model.config.transformers is not None and world.everyone.rank == 0:
        logging.getLogger("tokenmill.inference").warning("%s", model.config.transformers.describe())
    if isinstance(model, GgufModel) and _stays_packed(model.config, config, world):
        check_memory(model.config, config, where=place, packed_bytes=model.packed_bytes())
        pack = functools.partial(packed_gguf_model, model, world)
        part = _load_packed(model.config, config, world, entries, pack)
    else:
        keeps_bfloat16 = start.keeps_bfloat16 and _decodes_bfloat16(model.config, config, world)
        counted = replace(config, dtype="bfloat16") if keeps_bfloat16 and _is_bfloat16(model) else config
        check_memory(model.config, counted, where=place, num_ranks=world.mesh.world_size)
        tensors = whole_tensors(model.tensors())
        load = functools.partial(
            load_part, model.config, tensors, world, DTYPES[config.dtype], config.weights
        )
        if config.weights:
            part = _load_packed(model.config, config, world, entries, load, model)
        elif keeps_bfloat16:
            part = fill_keeping_bfloat16(build_empty_model(model.config, world), model.tensors())
        else:
            part = load()
    return Engine(part, replace(config, seq_len=config.seq_len or model.seq_len))


def _load_packed(
    sizes: TransformerConfig,
    config: EngineConfig,
    world: World,
    entries: ModelEntries,
    pack: Callable[[], Transformer],
    source: HfModel | GgufModel | None = None,
) -> Transformer:
    """Return the model that a function packs or quantizes; a whole one on a CPU goes through the cache."""
    is_cached = _uses_panels(sizes, config, world)
    weights = entries.read_weights() if is_cached else None
    if weights:
        if isinstance(source, HfModel):
            source.warn_of_left_out()  # as reading its tensors would
        return fill_packed(build_empty_model(sizes, world), weights)
    report_activity(
        f"quantizing the weights to {config.weights}" if config.weights else "packing the weights"
    )
    model = pack()
    if is_cached:
        entries.write_weights(model)
    return model


def _uses_panels(model: TransformerConfig, config: EngineConfig, world: World) -> bool:
    is_whole = config.device == "cpu" and world.mesh.world_size == 1
    return is_whole and model.is_quantisable and has_panel_kernels()


def _stays_packed(model: TransformerConfig, config: EngineConfig, world: World) -> bool:
    is_plain = (config.dtype, config.weights, config.compile) == ("float32", "", False)
    return config.packed_gguf and is_plain and _uses_panels(model, config, world)


def _decodes_bfloat16(model: TransformerConfig, config: EngineConfig, world: World) -> bool:
    """Return whether the CPU decoder takes a model; torch would have to widen the weights at every step."""
    return _stays_packed(model, config, world) and not find_refused_option(model)


def _is_bfloat16(model: HfModel | GgufModel) -> bool:
    if not isinstance(model, HfModel):
        return False
    return read_stated_dtype(storage.join(model.folder_url, CONFIG_NAME)) == "bfloat16"


def lone_world(config: EngineConfig) -> World:
    """A world of this process alone, on the device of a resolved config."""
    return World(rank=0, mesh=Mesh(), device=torch.device(config.device), store=None, timeout_seconds=0)


def folder_of(place: str, port: str) -> str:
    """Resolve a name to a folder or file; for a run, the last output of its jobs on a port.

    A name on the Hub becomes its copy in the cache, which is filled first.

    Raises:
        InputError: the run has no such result, or a name is neither a path nor on the Hub.
    """
    location, options = split_options(place)
    url = _find_folder(location, port, options.implementation or "auto")
    has_choice = port != "checkpoint" or not options.implementation or CONFIG_NAME in storage.list_names(url)
    if not has_choice or options != InputOptions(implementation=options.implementation):
        raise ConfigError(
            "an option that does not apply to this model",
            where=place,
            expected="#implementation on a Hugging Face folder; a checkpoint keeps that of its import",
            fix=f"give the model as {location}",
        )
    return url


def _find_folder(place: str, port: str, implementation: str) -> str:
    if match := _RESULT.fullmatch(place):
        run, job, port = match.groups()
        if is_run(run):
            return _results(run, port, place, job)[-1]
    found = path_or_hub(place, missing=f"no {'tokenizer' if port == 'tokenizer' else 'model'} here")
    if storage.is_hub_model(found) and port in ("tokenizer", "adapter"):
        return open_hub_model(found).download(has_weights=port == "adapter")
    found = fetch_model(found, place, implementation=implementation)
    url = found if "://" in found else storage.absolute(found)
    if RUN_JSON in storage.list_names(url):
        return _results(url, port, place)[-1]
    return url


def _results(run: str, port: str, place: str, job: str = "") -> list[str]:
    """Folders that the complete jobs of a run have written to a port, in order of the jobs."""
    from tokenmill.inference.newest_checkpoint import find_newest_adapter, find_newest_checkpoint
    from tokenmill.inference.unfinished_runs import refuse_unfinished_training

    if port == "tokenizer" and not job:
        run = find_run_with_tokenizer(run)
    folders = []
    last = ""
    for name, folder in folders_of(run, job).items():
        outputs: Sequence[Mapping[str, str]] = (folder.manifest() or {}).get("outputs", ())
        paths = {item["path"].rpartition("/")[0] for item in outputs if item["name"].startswith(f"{port}/")}
        folders += [folder.at(path) for path in sorted(paths)]
        last = name if paths else last
    if not job:
        refuse_swept(run, last, port)
    newest = ""
    if port == "checkpoint":
        newest = find_newest_checkpoint(run, place, job, last)
    elif port == "adapter":
        newest = find_newest_adapter(run, job, last)
    if newest:
        path = parse_job_path(newest)
        if path and not job:
            refuse_swept(run, path.job, port)
        return [newest]
    if not folders and port == "checkpoint":
        refuse_unfinished_training(run, place, job)
    if not folders and port == "adapter" and not job:
        raise InputError(
            "the run has no adapter: it was trained without --lora, or the training is not complete",
            where=place,
            fix=f"for the whole model: tokenmill export {place} FOLDER; for an adapter, train with --lora",
        )
    if not folders:
        raise InputError(
            f"the run has no {port} yet",
            where=place,
            expected=f"the job {job} to be complete, and to write one"
            if job
            else "a complete job that writes one",
            fix=f"tokenmill status {run}",
        )
    return folders


def tokenizer_of(url: str, place: str, tokenizer: str = "") -> Tokenizer:
    """Tokenizer of the output ``url`` of a training, which a user named ``place``; else as ``load_model``."""
    return (
        _tokenizer_at(folder_of(tokenizer, "tokenizer")) if tokenizer else _tokenizer_of_training(url, place)
    )


def _tokenizer_at(url: str, *, is_lazy: bool = False) -> Tokenizer:
    """Tokenizer of a folder or a file."""
    folder = url.rpartition("/")[0] if url.endswith((".json", ".model")) else url
    names = storage.list_names(folder)
    pieces = [
        Piece(url=f"{folder}/{name}", name=name, file_index=0, start=0, end=0, num_bytes=0) for name in names
    ]
    return load_tokenizer(pieces, where=url, is_lazy=is_lazy)


def _tokenizer_of_training(url: str, place: str) -> Tokenizer:
    """Tokenizer beside a checkpoint, that of its run, or that of the jobs that lead to it."""
    beside = f"{url.rstrip('/').rpartition('/')[0]}/tokenizer"
    if TOKENIZER_NAME in storage.list_names(beside):
        return _tokenizer_at(beside)
    if (match := _RUN.fullmatch(url)) and is_run(match[1]):
        writer = None if has_tokenizer(match[1]) else find_writer(url)
        if writer and (inherited := find_inherited_tokenizer(JobFolder(writer.job_url))):
            return _tokenizer_at(folder_of(inherited, "tokenizer"))
        if has_tokenizer(find_run_with_tokenizer(match[1])):
            return _tokenizer_at(_results(match[1], "tokenizer", place)[-1])
    raise InputError(
        "a checkpoint without its tokenizer",
        where=place,
        expected="a folder tokenizer beside it, or a tokenizer in its run or in those that it has read",
        fix=TOKENIZER_FIX,
    )


def _gguf_tokenizer(model: GgufModel, url: str, entries: ModelEntries, *, is_lazy: bool) -> Tokenizer:
    """Tokenizer of a GGUF file, given the files in its folder."""
    folder = url.rpartition("/")[0]
    beside = {name: f"{folder}/{name}" for name in storage.list_names(folder)}
    if TOKENIZER_NAME in beside:
        return load_gguf_tokenizer(model.metadata, beside, where=url)
    files = entries.load_tokenizer_files(functools.partial(tokenizer_files, model.metadata, where=url))
    return Tokenizer(files[TOKENIZER_NAME], where=url, files=files, is_lazy=is_lazy)


def _name_of(place: str) -> str:
    """Last part of a path, without the ending of a file.

    >>> _name_of("models/SmolLM2-135M.Q8_0.gguf"), _name_of("runs/mine/"), _name_of("hf://a/b")
    ('SmolLM2-135M.Q8_0', 'mine', 'b')
    """
    return place.rstrip("/").rpartition("/")[2].removesuffix(".gguf")
