"""Load a model and its tokenizer from any supported format, without a recipe or an import job.

    checkpoint, run, RUN:job.port          ─┐
    Hugging Face folder, OWNER/NAME         ├──▶ engine, tokenizer
    GGUF file                              ─┘

The Python API, batch inference and evaluation load their models here. *Packed* weights are quantized blocks
in the layout that the kernels read. Packing takes time, so with ``StartOptions.is_quick`` the packed weights
of a model on a CPU are cached on disk for the next start.
"""

import functools
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from tokenmill import storage
from tokenmill.base.jit.activity import report_activity
from tokenmill.config.allowed_code import allow_imports
from tokenmill.errors import InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import DTYPES, Engine, check_buffers, resolve_engine
from tokenmill.inference.generation.cpu_coverage import find_refused_option
from tokenmill.inference.memory_check import check_memory
from tokenmill.inference.quick_start import ModelEntries, StartOptions
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.inference.stored_weights import (
    build_empty_model,
    checkpoint_tensors,
    fill_keeping_bfloat16,
    fill_packed,
    load_part,
    packed_gguf_model,
    whole_tensors,
)
from tokenmill.kernels.cpu.panel_products import has_panel_kernels
from tokenmill.models.checkpoint.tensor_files import Checkpoint, open_folder
from tokenmill.models.gguf.file import parts_of
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import CONFIG_NAME, HfModel
from tokenmill.models.layers.named import check_layer_code
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.models.stored import read_stated_dtype
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import TUNING_KEY, State
from tokenmill.storage.model_files import LAYOUTS
from tokenmill.tokens.files import load_gguf_tokenizer
from tokenmill.tokens.gguf_tokenizer import tokenizer_files
from tokenmill.tokens.special import GENERATION_NAME, TOKENIZER_NAME, parse_companion
from tokenmill.tokens.tokenizer import Tokenizer

_DEFAULT_START = StartOptions()


@dataclass(frozen=True, kw_only=True)
class LoadedModel:
    """A loaded model: its engine, its tokenizer and its short name."""

    engine: Engine
    tokenizer: Tokenizer
    name: str
    url: str = ""
    """The folder or file of the weights, if ``load_model`` found them."""
    generation_config: Mapping[str, Any] = field(default_factory=dict)
    """The content of the model's ``generation_config.json``."""
    tuning: Mapping[str, Any] = field(default_factory=dict)
    """The fine-tuning record in the checkpoint's metadata, as stored.

    tokenmill itself reads ``ResolvedModel.tuning`` instead.
    """
    start: StartOptions = _DEFAULT_START
    """The start options that the model was loaded with. Its draft model inherits them."""


def load_model(
    place: str,
    config: EngineConfig,
    *,
    tokenizer: str = "",
    known: Tokenizer | None = None,
    world: World | None = None,
    allow_modules: Sequence[str] = (),
    start: StartOptions = _DEFAULT_START,
) -> LoadedModel:
    """Load a model and its tokenizer, or only this rank's shard of the model if ``world`` is given.

    Args:
        place: a checkpoint, a run folder, ``RUN:job.port``, a Hugging Face folder, a GGUF file, or
            ``OWNER/NAME`` on the Hub.
        config: engine options.
        tokenizer: a tokenizer's file, folder or ``RUN:job.port``. If empty, the model's tokenizer is used.
        known: a loaded tokenizer, reused if the checkpoint was trained with it.
        world: the ranks that the model is sharded over, which all make this call. None loads the whole
            model.
        allow_modules: modules or packages that a checkpoint may import for its custom layers.
        start: shortcuts that speed up loading in interactive use.

    Raises:
        ConfigError: the model does not fit into memory, or needs code that is not allowed.
        InputError: there is no model, or no tokenizer.
        FormatError: a file is damaged, or the model's family is unknown.
        IdentityError: the model was trained with another tokenizer.
    """
    allow_imports(allow_modules)
    config = resolve_engine(config if world is None else replace(config, device=str(world.device)))
    return load_resolved(resolve_model(place, tokenizer), config, known=known, world=world, start=start)


def load_resolved(
    source: ResolvedModel,
    config: EngineConfig,
    *,
    known: Tokenizer | None = None,
    world: World | None = None,
    start: StartOptions = _DEFAULT_START,
) -> LoadedModel:
    """Load a model whose name is already resolved. See ``load_model`` for arguments and errors."""
    config = resolve_engine(config if world is None else replace(config, device=str(world.device)))
    url = source.url
    stored = source.stored
    file_names = set(stored.files)
    tokenizer = source.load_tokenizer() if source.tokenizer_url else None
    if source.state is not None:  # a tokenmill checkpoint
        checkpoint = open_folder(url)
        entries = _find_cache_entries([*checkpoint.files.values()] if config.weights else [], config, start)
        engine = checkpoint_engine(checkpoint, config, world, where=source.place, entries=entries)
        if known is not None and known.sha256 == checkpoint.state.extra.get("tokenizer_sha256"):
            tokenizer = tokenizer or known
        tokenizer = tokenizer or source.load_tokenizer()
        engine.check_tokenizer(tokenizer)
    elif stored.kind == "huggingface":
        folder = HfModel(url, source.implementation)
        entries = _find_cache_entries(
            _list_model_files(folder, file_names) if config.weights else [], config, start
        )
        engine = _external_engine(folder, config, world, source.place, entries, start)
        tokenizer = tokenizer or source.load_tokenizer(is_lazy=start.is_quick)
    else:  # a GGUF file
        entries = _find_cache_entries(parts_of(stored.url), config, start)
        model = GgufModel(stored.url)
        engine = _external_engine(model, config, world, source.place, entries, start)
        tokenizer = tokenizer or _gguf_tokenizer(model, stored.url, entries, is_lazy=start.is_quick)
    return LoadedModel(
        engine=engine,
        tokenizer=tokenizer,
        name=source.name,
        url=url,
        generation_config=_read_generation_config(url, file_names, tokenizer),
        tuning=source.state.extra.get(TUNING_KEY, {}) if source.state else {},
        start=start,
    )


def load_tensors(
    source: ResolvedModel,
    weights: Iterable[tuple[str, torch.Tensor]],
    state: State,
    tokenizer: Tokenizer,
    config: EngineConfig,
    world: World | None,
) -> LoadedModel:
    """Load a model from unsharded tensors and checkpoint metadata that are already in memory.

    This is how a PEFT adapter is loaded after it has been merged into its base model.
    """
    config = resolve_engine(config if world is None else replace(config, device=str(world.device)))
    world = world or lone_world(config)
    model_config = TransformerConfig(**state.model)
    check_memory(model_config, config, where=source.place, num_ranks=world.mesh.world_size)
    tensors = whole_tensors((name.removeprefix("model."), value) for name, value in weights)
    engine = Engine(
        load_part(model_config, tensors, world, DTYPES[config.dtype], config.weights), config, state
    )
    engine.check_tokenizer(tokenizer)
    return LoadedModel(
        engine=engine,
        tokenizer=tokenizer,
        name=source.name,
        url=source.url,
        generation_config=_read_generation_config(source.url, set(source.files), tokenizer),
        tuning=state.extra.get(TUNING_KEY, {}),
    )


def _list_model_files(model: HfModel, names: set[str]) -> list[str]:
    """Return the weight, index and config files of a Hugging Face model, as a key for the cache.

    Other files in the folder, such as logs or further checkpoints, do not affect the weights.
    """
    metadata_names = names & {CONFIG_NAME, *(index for index, _ in LAYOUTS)}
    return [*model.files.urls, *(storage.join(model.folder_url, name) for name in metadata_names)]


def _find_cache_entries(urls: Sequence[str], config: EngineConfig, start: StartOptions) -> ModelEntries:
    """Return the cache entries for a model's files. Nothing is cached unless ``start.is_quick``."""
    return ModelEntries(urls if start.is_quick else (), (config.dtype, config.weights))


def _read_generation_config(url: str, names: set[str], tokenizer: Tokenizer) -> dict[str, Any]:
    """Read ``generation_config.json`` from the model's folder, or else from the tokenizer's files.

    A run stores this file with its tokenizer.
    """
    if GENERATION_NAME in names:
        data = storage.read_bytes(f"{url}/{GENERATION_NAME}")
    else:
        data = tokenizer.companions()[GENERATION_NAME]
    return parse_companion(GENERATION_NAME, data, url)


def inspect_model(source: ResolvedModel) -> tuple[TransformerConfig, bool]:
    """Return a model's config and whether it is a quantized GGUF file, without reading its weights."""
    if source.state is not None:
        return replace(TransformerConfig(**source.state.model), num_mtp_layers=0), False
    if source.stored.kind == "huggingface":
        return HfModel(source.url, source.implementation).config, False
    model = GgufModel(source.stored.url)
    # Unpacked weights count as four bytes each and packed ones as about one at most, so a threshold of two
    # bytes per parameter separates the two cases.
    return model.config, model.packed_bytes() < 2 * model.config.num_parameters


def checkpoint_engine(
    checkpoint: Checkpoint,
    config: EngineConfig,
    world: World | None,
    *,
    where: str,
    is_job: bool = False,
    entries: ModelEntries | None = None,
) -> Engine:
    """Check that a checkpoint fits into memory, and build its engine.

    ``config`` must be resolved already. See ``load_model`` and ``check_memory`` for the other arguments.
    """
    checkpoint = without_mtp(checkpoint)  # only a draft uses the MTP layers, and loads them itself
    model_config = TransformerConfig(**checkpoint.state.model)
    world = world or lone_world(config)
    check_memory(model_config, config, where=where, num_ranks=world.mesh.world_size, is_job=is_job)
    check_layer_code(checkpoint.state, where)
    check_buffers(checkpoint.state, config)
    tensors = checkpoint_tensors(checkpoint)
    load = functools.partial(load_part, model_config, tensors, world, DTYPES[config.dtype], config.weights)
    model = (
        _load_packed(model_config, config, world, entries or ModelEntries(), load)
        if config.weights
        else load()
    )
    return Engine(model, config, checkpoint.state)


def _external_engine(
    model: HfModel | GgufModel,
    config: EngineConfig,
    world: World | None,
    place: str,
    entries: ModelEntries,
    start: StartOptions,
) -> Engine:
    """Check that a Hugging Face or GGUF model fits into memory, and build its engine."""
    if isinstance(model, HfModel) and model.has_score:
        raise InputError(
            "this is a reward model, which generates no text",
            where=place,
            expected="a …ForCausalLM",
            got="a …ForSequenceClassification",
            fix="pass it to a reinforcement learning job as the input reward_model",
        )
    world = world or lone_world(config)
    if model.config.transformers is not None and world.everyone.rank == 0:
        logging.getLogger("tokenmill.inference").warning("%s", model.config.transformers.describe())
    if isinstance(model, GgufModel) and _stays_packed(model.config, config, world):
        check_memory(model.config, config, where=place, packed_bytes=model.packed_bytes())
        pack = functools.partial(packed_gguf_model, model, world)
        transformer = _load_packed(model.config, config, world, entries, pack)
    else:
        keeps_bfloat16 = start.keeps_bfloat16 and _decodes_bfloat16(model.config, config, world)
        stays_bfloat16 = keeps_bfloat16 and _is_bfloat16(model)
        memory_config = replace(config, dtype="bfloat16") if stays_bfloat16 else config
        check_memory(model.config, memory_config, where=place, num_ranks=world.mesh.world_size)
        tensors = whole_tensors(model.tensors())
        load = functools.partial(
            load_part, model.config, tensors, world, DTYPES[config.dtype], config.weights
        )
        if config.weights:
            transformer = _load_packed(model.config, config, world, entries, load, model)
        elif keeps_bfloat16:
            transformer = fill_keeping_bfloat16(build_empty_model(model.config, world), model.tensors())
        else:
            transformer = load()
    return Engine(transformer, replace(config, seq_len=config.seq_len or model.seq_len))


def _load_packed(
    model_config: TransformerConfig,
    config: EngineConfig,
    world: World,
    entries: ModelEntries,
    pack: Callable[[], Transformer],
    source: HfModel | GgufModel | None = None,
) -> Transformer:
    """Return the packed or quantized model that ``pack`` builds, or restore it from the cache.

    The cache is used only for an unsharded model on a CPU.
    """
    uses_cache = _uses_panels(model_config, config, world)
    cached_weights = entries.read_weights() if uses_cache else None
    if cached_weights:
        if isinstance(source, HfModel):
            source.warn_of_left_out()  # reading the tensors would have given this warning
        return fill_packed(build_empty_model(model_config, world), cached_weights)
    report_activity(
        f"quantizing the weights to {config.weights}" if config.weights else "packing the weights"
    )
    model = pack()
    if uses_cache:
        entries.write_weights(model)
    return model


def _uses_panels(model: TransformerConfig, config: EngineConfig, world: World) -> bool:
    """Return whether the CPU's kernels for packed weights (panels) can run the model."""
    is_unsharded_cpu = config.device == "cpu" and world.mesh.world_size == 1
    return is_unsharded_cpu and model.is_quantisable and has_panel_kernels()


def _stays_packed(model: TransformerConfig, config: EngineConfig, world: World) -> bool:
    """Return whether the weights can stay in their stored format instead of being expanded."""
    is_plain_float32 = (config.dtype, config.weights, config.compile) == ("float32", "", False)
    return config.packed_gguf and is_plain_float32 and _uses_panels(model, config, world)


def _decodes_bfloat16(model: TransformerConfig, config: EngineConfig, world: World) -> bool:
    """Return whether the CPU decoder can run the model directly on bfloat16 weights.

    Without that decoder, torch would have to convert the weights to float32 at every step.
    """
    return _stays_packed(model, config, world) and not find_refused_option(model)


def _is_bfloat16(model: HfModel | GgufModel) -> bool:
    if not isinstance(model, HfModel):
        return False
    return read_stated_dtype(storage.join(model.folder_url, CONFIG_NAME)) == "bfloat16"


def lone_world(config: EngineConfig) -> World:
    """Return a single-process world on the device of a resolved config."""
    return World(rank=0, mesh=Mesh(), device=torch.device(config.device), store=None, timeout_seconds=0)


def _gguf_tokenizer(model: GgufModel, url: str, entries: ModelEntries, *, is_lazy: bool) -> Tokenizer:
    """Load the tokenizer of a GGUF model, taking into account tokenizer files in the same folder."""
    folder = url.rpartition("/")[0]
    sibling_files = {name: f"{folder}/{name}" for name in storage.list_names(folder)}
    if TOKENIZER_NAME in sibling_files:
        return load_gguf_tokenizer(model.metadata, sibling_files, where=url)
    files = entries.load_tokenizer_files(functools.partial(tokenizer_files, model.metadata, where=url))
    return Tokenizer(files[TOKENIZER_NAME], where=url, files=files, is_lazy=is_lazy)
