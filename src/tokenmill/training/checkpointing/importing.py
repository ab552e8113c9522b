"""Convert a Hugging Face or GGUF model into a tokenmill checkpoint.

The import job (``pretrained.run_import``) calls this module. An import either copies the weights, or works
*in place*: the checkpoint's index then refers to the model's own safetensors files. Jobs that compute new
weights, such as merges, use ``publish_weights`` to write them as a checkpoint.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, replace
from typing import Any, TypeGuard

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.executors.references.model_names import name_in_transformers
from tokenmill.models.carried import PUBLISHED_PREFIX, UNUSED_PREFIX, with_unused
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.sources import SourceFiles
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import (
    CONFIG_NAME,
    MULTIMODAL_KEY,
    HfModel,
    exact_names_of,
    join_views,
)
from tokenmill.models.stored import UNTRAINED_TOKENS_NAME, find_model, load_own_tokenizer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.encoders import split_encoders
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    NEW_TOKENS_KEY,
    ORIGIN_KEY,
    TUNING_KEY,
    State,
)
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.reporting.telemetry import ProgressMeter
from tokenmill.tokens.files import load_gguf_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.compact import (
    share_shards,
    write_compact_shard,
)
from tokenmill.training.checkpointing.pretrained_config import (
    ModelImportConfig,
    files_of,
)
from tokenmill.training.checkpointing.processor import keeps_encoders, pack_small_files

TEMPORARY_SHARD_BYTES = 32 << 20
"""Bytes of weights per file of a temporary checkpoint. The weights of a file are held in memory together."""

_External = HfModel | GgufModel


def import_input(config: ModelImportConfig, task: Task) -> None:
    """Run the import job: convert the input ``model`` into the outputs ``checkpoint`` and ``tokenizer``."""
    model, tokenizer = _open_pieces(task.inputs("model"), None, config.implementation)
    if model.config.transformers is not None:
        task.log.info("%s", model.config.transformers.describe())
    folder = storage.join(task.progress_url, "imported")
    sources = SourceFiles(folder) if config.in_place else None
    importer = _Importer(model, config, sources, is_compact=True)
    written = importer.write(folder, tokenizer, task.progress_meter())
    _adopt(task, written)
    share_shards(task, written)
    if _is_multimodal(model) and tokenizer is not None:
        tokenizer = pack_small_files(tokenizer, model.folder_url)
    for name, data in files_of(tokenizer).items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)
    task.log.info("%.2f million parameters imported", model.config.num_parameters / 1e6)


def import_model(
    pieces: Sequence[Piece],
    folder: str,
    tokenizer: Tokenizer | None = None,
    implementation: str = "auto",
    *,
    is_temporary: bool = False,
) -> tuple[Checkpoint, Tokenizer | None]:
    """Write an external model as a checkpoint outside a job. Raises the errors of ``run_import``.

    A temporary checkpoint reads the model's files in place, and is valid only until one of them is touched.
    """
    model, tokenizer = _open_pieces(pieces, tokenizer, implementation)
    sources = SourceFiles(folder, has_digests=False) if is_temporary else None
    config = ModelImportConfig(shard_bytes=TEMPORARY_SHARD_BYTES) if is_temporary else ModelImportConfig()
    importer = _Importer(model, config, sources, is_compact=is_temporary)
    written = importer.write(folder, tokenizer)
    if _is_multimodal(model) and tokenizer is not None:
        tokenizer = pack_small_files(tokenizer, model.folder_url)
    return written, tokenizer


def describe_import(pieces: Sequence[Piece], config: ModelImportConfig) -> tuple[State, Tokenizer | None]:
    """Return the metadata and the tokenizer that an import would write, without reading any weights."""
    model, tokenizer = _open_pieces(pieces, implementation=config.implementation)
    return _Importer(model, config, None, is_compact=False).describe(tokenizer), tokenizer


def _is_multimodal(model: _External) -> TypeGuard[HfModel]:
    return isinstance(model, HfModel) and (model.is_multimodal or keeps_encoders(model.config))


def _open_pieces(
    pieces: Sequence[Piece],
    given_tokenizer: Tokenizer | None = None,
    implementation: str = "auto",
) -> tuple[_External, Tokenizer | None]:
    """Open the external model in these files, and load its tokenizer unless one is given."""
    stored = find_model({piece.url: piece.url for piece in pieces})
    if stored is None or stored.kind == "checkpoint":
        raise InputError(
            "no model was found in the input",
            where="model",
            expected=f"a folder with {CONFIG_NAME}, or one model *.gguf",
            got=", ".join(sorted({piece.url.rpartition("/")[2] for piece in pieces})) or "no files",
        )
    if stored.kind == "huggingface":
        tokenizer = given_tokenizer or load_own_tokenizer(stored)
        return HfModel(stored.folder_url, implementation, is_carrying=True), tokenizer
    stored.check_single()
    model = GgufModel(stored.url)
    return model, given_tokenizer or load_gguf_tokenizer(model.metadata, stored.files, where=stored.url)


class _Importer:
    """Writes the checkpoint of an external model.

    With ``sources``, the checkpoint refers to the model's own files where it can, instead of copying them.
    """

    def __init__(
        self, model: _External, config: ModelImportConfig, sources: SourceFiles | None, *, is_compact: bool
    ) -> None:
        self._model = model
        self._config = config
        self._sources = sources
        self._is_compact = is_compact
        # If set, matrices in bfloat16 are stored as they are, and widened to float32 when they are read.
        self._keeps_bfloat16 = is_compact and config.dtype == "float32"
        self._float32_names = exact_names_of(model.config)  # tensors that stay in float32 with any dtype
        self._is_carrying = isinstance(model, HfModel) and model.is_carrying
        # The config and the tensors of encoders are split off only for a model that transformers runs.
        self._sizes, self._unused_names = (
            split_encoders(model.config) if self._is_carrying else (model.config, set())
        )
        self._in_place: dict[str, dict[str, Any]] = {}  # index entries of the tensors that are not copied

    def write(
        self, folder: str, tokenizer: Tokenizer | None, meter: ProgressMeter | None = None
    ) -> Checkpoint:
        """Write the checkpoint, holding only one file's tensors in memory at a time."""
        state = self.describe(tokenizer)
        weights = self._iter_copied_weights(_Progress(state, meter))
        model = self._model
        if isinstance(model, HfModel) and self._is_carrying:
            _, names = model.find_carried()
            weights = itertools.chain(weights, self._iter_copied_carried(model, names))
        shards = _write_shards(
            folder,
            weights,
            self._config.shard_bytes,
            is_compact=self._is_compact,
            widens=self._keeps_bfloat16,
        )
        digests = self._sources.record() if self._sources and self._in_place else {}
        tensor_files.write_index(folder, state, shards, in_place=self._in_place, sources=digests)
        return tensor_files.open_folder(folder)

    def describe(self, tokenizer: Tokenizer | None) -> State:
        """Return the checkpoint's metadata: the model's sizes, tokenizer, origin and carried parts."""
        model = self._model
        extra: dict[str, Any] = {"config": {"seq_len": model.seq_len, "dtype": self._config.dtype}}
        if tokenizer is not None:
            extra["tokenizer_sha256"] = tokenizer.sha256
            extra["vocabulary_sha256"] = tokenizer.vocabulary_sha256
            defaults = tokenizer.special.prompt_defaults
            is_exported_fine_tuning = defaults or defaults.expects_tools or defaults.columns
            if is_exported_fine_tuning:
                extra[TUNING_KEY] = {
                    "system_prompt": defaults.system_prompt,
                    "chat_template_kwargs": dict(defaults.options),
                    **({"has_tools": True} if defaults.expects_tools else {}),
                    **({"columns": dict(defaults.columns)} if defaults.columns else {}),
                }
        if isinstance(model, HfModel) and model.is_multimodal:
            extra[MULTIMODAL_KEY] = True
        if isinstance(model, HfModel):
            origin = name_in_transformers(model.folder_url)
            if origin:
                extra[ORIGIN_KEY] = origin
            tokens_url = storage.join(model.folder_url, UNTRAINED_TOKENS_NAME)
            if storage.exists(tokens_url):
                extra[NEW_TOKENS_KEY] = storage.read_json(tokens_url)
        sizes = asdict(self._sizes)
        # Leave out options that are off and that the frozen code of a started run may not know.
        del sizes["init_std"], sizes["num_mtp_layers"]
        if not self._unused_names:
            sizes = with_unused(sizes)
        state = State(step=0, consumed_tokens=0, model=sizes, extra=extra)
        if not (isinstance(model, HfModel) and self._is_carrying):
            return state
        carried, _ = model.find_carried()
        if self._unused_names and self._sizes.transformers is not None:
            carried = replace(carried, encoders=self._sizes.transformers.encoders)
        return carried.add_to(state)

    def _iter_copied_weights(self, progress: "_Progress") -> Iterator[tuple[str, Tensor]]:
        """Yield the weights that go into the checkpoint's own files."""
        model = self._model
        sources = self._sources
        if isinstance(model, HfModel) and sources and sources.can_refer_to(model.folder_url):
            tensors = self._leave_in_place(model, sources, progress)
        else:
            tensors = model.tensors()
        for name, value in tensors:
            stays_bfloat16 = self._keeps_bfloat16 and value.dtype == torch.bfloat16 and value.ndim >= 2
            yield (
                self._choose_name(name),
                value if stays_bfloat16 else value.to(getattr(torch, self._choose_dtype(name, value))),
            )
            progress.add(value.numel())
        progress.finish()

    def _iter_copied_carried(self, model: HfModel, names: Sequence[str]) -> Iterator[tuple[str, Tensor]]:
        """Yield the carried tensors that go into the checkpoint's own files, and locate the others."""
        sources = self._sources
        for name in names:
            value = model.files.read(name)
            place = model.files.locate(value)
            if not (place and sources and sources.can_refer_to(model.folder_url)):
                yield PUBLISHED_PREFIX + name, value
                continue
            sources.use(place["file"])
            self._in_place[PUBLISHED_PREFIX + name] = {
                "dtype": str(value.dtype).removeprefix("torch."),
                "shape": list(value.shape),
                "boxes": [{"offset": [0] * value.ndim, "shape": list(value.shape), **place}],
            }

    def _choose_name(self, name: str) -> str:
        return UNUSED_PREFIX + name if name in self._unused_names else f"model.{name}"

    def _choose_dtype(self, name: str, value: Tensor) -> str:
        if name in self._unused_names:
            return str(value.dtype).removeprefix("torch.")
        if not value.is_floating_point():
            return "int64"
        return "float32" if name in self._float32_names else self._config.dtype

    def _leave_in_place(
        self, model: HfModel, sources: SourceFiles, progress: "_Progress"
    ) -> Iterator[tuple[str, Tensor]]:
        """Record where each weight is in the model's files, and yield the weights that need a conversion."""
        sources.watch(model.files.urls)
        for name, views in model.views():  # one view per tensor, or one per expert
            first = views[0]
            has_file_location = all(view.place for view in views)
            if not has_file_location:
                yield name, join_views(views)
                continue
            # A box tells the index where one slice of the tensor is stored.
            shape = list(first.values.shape)
            boxes = []
            for view in views:
                box = {"offset": [0] * len(shape), "shape": shape, **view.place}
                if view.expert is not None:  # each expert is one slice of a tensor that stacks all experts
                    box["offset"] = [view.expert, *box["offset"]]
                    box["shape"] = [1, *shape]
                    box["strides"] = [0, *box["strides"]]
                boxes.append(box)
                sources.use(box["file"])
                progress.add(view.values.numel())
            self._in_place[self._choose_name(name)] = {
                "dtype": self._choose_dtype(name, first.values),
                "shape": shape if first.expert is None else [len(views), *shape],
                "boxes": boxes,
            }


class _Progress:
    """Reports how many of a model's parameters have been written."""

    def __init__(self, state: State, meter: ProgressMeter | None) -> None:
        self._state = state
        self._meter = meter
        self._done = 0

    def add(self, count: int) -> None:
        self._done += count
        if self._meter is not None and self._meter.is_due():
            total = TransformerConfig(**self._state.model).num_parameters
            self._meter.update(
                f"{self._done / 1e6:,.0f} of {total / 1e6:,.0f} million parameters", self._done, total
            )

    def finish(self) -> None:
        if self._meter is not None:
            self._meter.finish("writing the last file of the checkpoint")


def publish_weights(
    task: Task,
    weights: Iterable[tuple[str, Tensor]],
    state: State,
    *,
    shard_bytes: int,
    is_compact: bool = False,
    carried_from: Checkpoint | None = None,
) -> Checkpoint:
    """Write unsharded tensors as the job's output ``checkpoint``. See ``write_checkpoint``."""
    progress = _Progress(state, task.progress_meter())

    def counted() -> Iterator[tuple[str, Tensor]]:
        for name, tensor in weights:
            yield name, tensor
            progress.add(tensor.numel())
        progress.finish()

    folder = storage.join(task.progress_url, "imported")
    written = write_checkpoint(
        folder, counted(), state, shard_bytes, is_compact=is_compact, carried_from=carried_from
    )
    _adopt(task, written)
    return written


def _adopt(task: Task, written: Checkpoint) -> None:
    """Publish the files of a written checkpoint as the job's output ``checkpoint``."""
    for name, url in written.files.items():
        task.adopt(url, f"checkpoint/{name}", sha256=written.sha256_of(name))


def write_checkpoint(
    folder: str,
    weights: Iterable[tuple[str, Tensor]],
    state: State,
    shard_bytes: int,
    *,
    is_compact: bool = False,
    carried_from: Checkpoint | None = None,
) -> Checkpoint:
    """Write unsharded tensors as a checkpoint, holding one file's worth in memory at a time.

    The checkpoint also gets the carried tensors of ``carried_from``.
    """
    shards = _write_shards(folder, weights, shard_bytes, is_compact=is_compact)
    tensor_files.write_index(folder, state, shards, carried_from=carried_from)
    return tensor_files.open_folder(folder)


def _write_shards(
    folder: str,
    weights: Iterable[tuple[str, Tensor]],
    shard_bytes: int,
    *,
    is_compact: bool,
    widens: bool = False,
) -> list[dict[str, Any]]:
    """Write a checkpoint's weight files, and return each file's entry for the checkpoint's index.

    An existing index in ``folder`` is removed first. The caller writes the new one.

    With ``widens``, bfloat16 tensors are stored as they are, but the index lists them as float32, so they are
    converted when they are read. Their float32 size then counts towards ``shard_bytes``, the limit of a file.
    """
    storage.remove(storage.join(folder, INDEX_NAME))
    groups = enumerate(_split_into_shards(weights, shard_bytes, widens=widens))
    write = write_compact_shard if is_compact else tensor_files.write_shard
    shards = [write(folder, number, boxes) for number, boxes in groups]
    if widens:
        for name, entry in (item for shard in shards for item in shard["tensors"].items()):
            if entry["dtype"] == "bfloat16" and name.startswith("model."):
                entry["dtype"] = "float32"
    return shards


def _split_into_shards(
    weights: Iterable[tuple[str, Tensor]], limit: int, *, widens: bool
) -> Iterator[dict[str, Box]]:
    """Yield the weights in groups of at most ``limit`` bytes. A larger tensor gets a group of its own."""
    boxes: dict[str, Box] = {}
    num_bytes = 0
    for name, weight in weights:
        size = 2 * weight.nbytes if widens and weight.dtype == torch.bfloat16 else weight.nbytes
        if boxes and num_bytes + size > limit:
            yield boxes
            boxes = {}
            num_bytes = 0
        boxes[name] = Box.whole(weight)
        num_bytes += size
    yield boxes
