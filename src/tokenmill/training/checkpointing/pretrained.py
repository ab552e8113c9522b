"""Import of external models as checkpoints, and export of checkpoints for other programs.

    Hugging Face folder or GGUF file ──► run_import ──► checkpoint, tokenizer
    checkpoint, tokenizer ──► run_export ──► Hugging Face folder or GGUF file

The tokenizer comes with the files that name its special tokens and its chat template, see ``tokens.special``.

An imported model can be the ``checkpoint`` input of any training, evaluation or inference job.
"""

import itertools
import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, Protocol

import torch
from torch import Tensor

from tokenmill import checkpoint, storage
from tokenmill.checkpoint import Box, Checkpoint, State
from tokenmill.checkpoint_index import ORIGIN_KEY, TUNING_KEY
from tokenmill.errors import IdentityError, InputError
from tokenmill.executors.planning.estimate import checker
from tokenmill.inputs.model_names import name_in_transformers
from tokenmill.models.gguf.k_quants import K_QUANTS, find_quantizer
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import (
    CONFIG_NAME,
    MULTIMODAL_KEY,
    HfModel,
    exact_names_of,
    fold_mup_factors,
    hf_files,
    join_parameters,
    shapes_of,
)
from tokenmill.models.huggingface.families import tensor_table
from tokenmill.models.huggingface.quantise import Gptq, Nf4, QuantisedFormat
from tokenmill.models.stored import find_model, load_own_tokenizer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.telemetry import ProgressMeter
from tokenmill.tokens.chat.modelfile import MODELFILE_NAME
from tokenmill.tokens.files import load_gguf_tokenizer, load_tokenizer
from tokenmill.tokens.special import GENERATION_NAME, TOKENIZER_NAME, token_ids
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.compact import share_shards, stores_compactly, write_compact_shard
from tokenmill.training.checkpointing.exportable import (
    check_export,
    check_exportable,
    check_format,
    unrounded_error,
)
from tokenmill.training.checkpointing.gguf_export import GgufExport
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.model_card import (
    CARD_NAME,
    build_card,
    describe_size,
    describe_use,
    read_tuning,
)
from tokenmill.values import added, changed

__all__ = [
    "CHANGE_KEY",
    "GGUF_NAME",
    "Dtype",
    "ExportedModel",
    "ModelExportConfig",
    "ModelImportConfig",
    "export_model",
    "files_of",
    "import_model",
    "run_export",
    "run_import",
    "write_checkpoint",
]

CHANGE_KEY = "change_norm"
"""Key in a checkpoint's ``extra``: ‖W − W₀‖ over all weights, W₀ being those before its last fine-tuning."""
GGUF_NAME = "model.gguf"
_UNKNOWN_SEQ_LEN = 2048
_MAX_ROUNDING_SHARE = 0.2
"""Rounding error, as a share of the change, above which an export warns; its square is the share lost."""

Dtype = Literal["float32", "bfloat16"]


@dataclass(frozen=True, kw_only=True)
class ModelImportConfig:
    """Config of ``run_import``."""

    dtype: Dtype = "float32"
    """Dtype of the checkpoint's weights; those that need more precision stay in float32. Weights that were
    published in 16 bits take only that much on disk."""
    shard_bytes: int = 2_000_000_000
    """Bytes of weights per checkpoint file; this much is held in memory."""
    implementation: Literal["auto", "tokenmill", "transformers"] = added("auto")
    """The code that runs the model. auto: tokenmill's own for its families, else transformers."""


@dataclass(frozen=True, kw_only=True)
class ModelExportConfig:
    """Config of ``run_export``."""

    dtype: Literal[
        "auto",
        "float32",
        "bfloat16",
        "q8_0",
        "q5_0",
        "q4_1",
        "q4_0",
        "q6_k",
        "q5_k_m",
        "q4_k_m",
        "q3_k_m",
        "nf4",
        "gptq",
    ] = changed("auto", was="bfloat16")
    """Dtype of the weights. auto: bfloat16 if that rounds none of them, else float32. q8_0 to q3_k_m (8 to 3
    bits) are for GGUF files; those with a k need llama.cpp's ``llama-quantize``. nf4 (bitsandbytes) and gptq
    are for folders; gptq needs a checkpoint from the entry ``inference.quantization.gptq.run``."""
    file_bytes: int = 5_000_000_000
    """Maximum bytes of weights per file of a folder."""
    format: Literal["folder", "gguf", "ollama"] = added("folder")
    """A Hugging Face folder; one GGUF file for llama.cpp and tools built on it; or such a file with a
    Modelfile for Ollama and a model card."""
    gguf_card: bool = added(False)
    """Write a model card with the format gguf too."""


@dataclass(frozen=True, kw_only=True)
class ExportedModel:
    """Result of ``export_model``."""

    names: tuple[str, ...]
    """Of its files."""
    dtype: str
    """The one that was asked for, or chosen."""
    rounding_share: float | None = None
    """Norm of the rounding error over that of the last fine-tuning's change; None: not measured."""
    note: str = ""
    """Reason for the dtype, or its cost."""
    warnings: tuple[str, ...] = ()
    """Kinds of conversations for which Ollama builds another prompt than the chat template does."""
    kept_answers: str = ""
    """Result of a quantized GGUF file on the held-out questions; only the command measures it."""
    keeps_all_answers: bool = False
    """Whether that file answers them all as the fine-tuned model did."""

    def describe_rounding(self) -> str:
        """Return ``rounding_share`` as a sentence."""
        share = self.rounding_share or 0.0
        size = f"{share:.0%} of" if share < 2 else f"{share:,.0f} times"
        return (
            f"Rounding to {self.dtype} changes the weights by {size} what the last fine-tuning changed them."
        )

    @property
    def loses_training(self) -> bool:
        """Whether rounding may undo a noticeable part of the fine-tuning."""
        return (self.rounding_share or 0.0) > _MAX_ROUNDING_SHARE


class _Model(Protocol):
    config: TransformerConfig
    seq_len: int

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Name -> weight."""


@role("import", model_from="model", tokenizer_from="model")
@ports(lambda _: Ports(needs=("model",), gives=("checkpoint", "tokenizer")))
def run_import(config: ModelImportConfig, task: Task) -> None:
    """Import a model. The input ``model`` has the files of a folder, or one ``*.gguf`` file.

    Outputs ``checkpoint/`` and, where the model has one, ``tokenizer/``.

    Raises:
        InputError: the input is not a model, or a file is missing.
        FormatError: the model is damaged or of an unknown family.
    """
    model, tokenizer = _open_pieces(task.inputs("model"), implementation=config.implementation)
    if model.config.transformers is not None:
        task.log.info("%s", model.config.transformers.describe())
    weights, state = _imported(model, tokenizer, config.dtype)
    written = publish_weights(
        task, weights, state, shard_bytes=config.shard_bytes, is_compact=stores_compactly(task)
    )
    share_shards(task, written)
    for name, data in files_of(tokenizer).items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)
    task.log.info("%.2f million parameters imported", model.config.num_parameters / 1e6)


def import_model(
    pieces: Sequence[Piece], folder: str, tokenizer: Tokenizer | None = None, implementation: str = "auto"
) -> tuple[Checkpoint, Tokenizer | None]:
    """Write an external model as a checkpoint, outside a job; raises what ``run_import`` raises."""
    config, (model, tokenizer) = ModelImportConfig(), _open_pieces(pieces, tokenizer, implementation)
    return write_checkpoint(folder, *_imported(model, tokenizer, config.dtype), config.shard_bytes), tokenizer


def _imported(
    model: _Model, tokenizer: Tokenizer | None, dtype_name: Dtype
) -> tuple[Iterator[tuple[str, Tensor]], State]:
    """Weights and state of a model's checkpoint."""
    extra: dict[str, Any] = {"config": {"seq_len": model.seq_len, "dtype": dtype_name}}
    if tokenizer is not None:
        extra["tokenizer_sha256"] = tokenizer.sha256
        extra["vocabulary_sha256"] = tokenizer.vocabulary_sha256
    if isinstance(model, HfModel) and model.is_multimodal:
        extra[MULTIMODAL_KEY] = True
    if isinstance(model, HfModel) and (origin := name_in_transformers(model.folder_url)):
        extra[ORIGIN_KEY] = origin
    state = State(step=0, consumed_tokens=0, model=asdict(model.config), extra=extra)
    exact, dtype = exact_names_of(model.config), getattr(torch, dtype_name)
    weights = (
        (
            f"model.{name}",
            value.to(torch.float32 if name in exact else dtype)
            if value.is_floating_point()
            else value.long(),
        )
        for name, value in model.tensors()
    )
    return weights, state


def files_of(tokenizer: Tokenizer | None) -> dict[str, bytes]:
    """Name -> content of the files that make up a tokenizer."""
    return {} if tokenizer is None else {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}


def _open_pieces(
    pieces: Sequence[Piece], given: Tokenizer | None = None, implementation: str = "auto"
) -> tuple[_Model, Tokenizer | None]:
    stored = find_model({piece.url: piece.url for piece in pieces})
    if stored is None or stored.kind == "checkpoint":
        raise InputError(
            "no model in the input",
            where="model",
            expected=f"a folder with {CONFIG_NAME}, or one model *.gguf",
            got=", ".join(sorted({piece.url.rpartition("/")[2] for piece in pieces})) or "no files",
        )
    if stored.kind == "huggingface":
        tokenizer = given or load_own_tokenizer(stored)
        return HfModel(stored.folder_url, implementation), tokenizer
    stored.check_single()
    model = GgufModel(stored.url)
    return model, given or load_gguf_tokenizer(model.metadata, stored.files, where=stored.url)


def publish_weights(
    task: Task,
    weights: Iterable[tuple[str, Tensor]],
    state: State,
    *,
    shard_bytes: int,
    is_compact: bool = False,
) -> Checkpoint:
    """Write whole tensors as the output ``checkpoint``, holding those of one file at a time."""
    meter = task.progress_meter()

    def counted() -> Iterator[tuple[str, Tensor]]:
        done = 0
        for name, tensor in weights:
            yield name, tensor
            done += tensor.numel()
            if meter.is_due():
                total = TransformerConfig(**state.model).num_parameters
                meter.update(f"{done / 1e6:,.0f} of {total / 1e6:,.0f} million parameters", done, total)
        meter.finish("writing the last file of the checkpoint")

    folder = storage.join(task.progress_url, "imported")
    written = write_checkpoint(folder, counted(), state, shard_bytes, is_compact=is_compact)
    for name, url in written.files.items():
        task.adopt(url, f"checkpoint/{name}", sha256=written.sha256_of(name))
    return written


def write_checkpoint(
    folder: str,
    weights: Iterable[tuple[str, Tensor]],
    state: State,
    shard_bytes: int,
    *,
    is_compact: bool = False,
) -> Checkpoint:
    """Write whole tensors as a checkpoint, holding those of one file at a time."""
    storage.remove(storage.join(folder, checkpoint.INDEX_NAME))
    groups = enumerate(_split_into_shards(weights, shard_bytes))
    write = write_compact_shard if is_compact else checkpoint.write_shard
    shards = [write(folder, number, boxes) for number, boxes in groups]
    checkpoint.write_index(folder, state, shards)
    return checkpoint.open_folder(folder)


def _split_into_shards(weights: Iterable[tuple[str, Tensor]], limit: int) -> Iterator[dict[str, Box]]:
    """The weights as boxes, in groups of at most ``limit`` bytes."""
    boxes: dict[str, Box] = {}
    num_bytes = 0
    for name, weight in weights:
        if boxes and num_bytes + weight.nbytes > limit:
            yield boxes
            boxes, num_bytes = {}, 0
        boxes[name] = Box.whole(weight)
        num_bytes += weight.nbytes
    yield boxes


@role("export")
@checker(check_export)
@ports(lambda _: Ports(needs=("checkpoint",), takes=("tokenizer",), gives=("model",)))
def run_export(config: ModelExportConfig, task: Task) -> None:
    """Export a Hugging Face folder or a GGUF file. The inputs are ``checkpoint`` and usually ``tokenizer``.

    Output ``model/``: weights, configs, tokenizer with its chat template and a model card, or ``model.gguf``,
    for Ollama with a ``Modelfile`` and a card.

    Raises:
        InputError: there is no checkpoint.
        FormatError: it is damaged, or no model family supports its options.
    """
    opened = checkpoint.open_pieces(task.inputs("checkpoint"))
    tokenizer = load_tokenizer(task.inputs("tokenizer")) if task.inputs("tokenizer") else None
    folder = storage.join(task.progress_url, "model")  # other programs expect exact file names
    option = f"--set jobs.{task.job.name}.config."
    done = export_model(config, opened, tokenizer, folder, option=option, meter=task.progress_meter())
    for name in done.names:
        task.adopt(storage.join(folder, name), f"model/{name}")
    task.log.info("model in %s, %s. %s", folder, done.dtype, done.note)
    if done.note:
        title = f"{'Warnings' if done.loses_training else 'Notes'} of {task.job.name}"
        task.report.note(title, done.note)
    if done.warnings:
        task.report.note(f"Warnings of {task.job.name} for Ollama", *done.warnings, kind="warning")


def export_model(
    config: ModelExportConfig,
    opened: Checkpoint,
    tokenizer: Tokenizer | None,
    folder: str,
    *,
    option: str = "--",
    gguf_name: str = GGUF_NAME,
    meter: ProgressMeter | None = None,
) -> ExportedModel:
    """Write a checkpoint's model into a folder, and measure what rounding costs its fine-tuning.

    Args:
        config: format and dtype.
        opened: the checkpoint.
        tokenizer: its tokenizer; a GGUF file needs it.
        folder: gets the files.
        option: text that precedes ``dtype=…`` where a message gives an option to type.
        gguf_name: of a GGUF file.
        meter: gets the progress.

    Raises:
        ConfigError: the format does not support the dtype, or its quantizer is missing.
        IdentityError: the model was trained with another tokenizer.
        FormatError: the checkpoint is damaged, or no model family supports its options.
    """
    sizes = TransformerConfig(**opened.state.model)
    seq_len = opened.state.context_len or _UNKNOWN_SEQ_LEN
    read = _weight_reader(opened, sizes.num_parameters, meter)
    check_format(config, option)
    if config.dtype in K_QUANTS:
        find_quantizer(config.dtype, option)
    _check_tokenizer(opened, tokenizer)
    check_exportable(
        config, sizes, seq_len=seq_len, gptq_bits=opened.state.extra.get("gptq", {}).get("bits", 0)
    )
    dtype = _exact_dtype(opened, sizes) if config.dtype == "auto" else config.dtype
    if config.format != "folder":
        gguf = GgufExport(opened, tokenizer, storage.join(folder, gguf_name), seq_len)
        done = _export_gguf(config, gguf, read, dtype, is_tuned=_is_tuned(opened))
    else:
        packing = _packing(dtype, opened, sizes)
        kind = torch.bfloat16 if packing else getattr(torch, dtype)
        files = hf_files(
            sizes, read, seq_len=seq_len, dtype=kind, file_bytes=config.file_bytes, packing=packing
        )
        names, beside = [], files_of(tokenizer) | {CARD_NAME: _card(opened, tokenizer)}
        for name, data in itertools.chain(beside.items(), files):
            content = _with_ids(data, tokenizer) if name == CONFIG_NAME else data
            storage.write_atomic(storage.join(folder, name), content)
            names.append(name)
        done = ExportedModel(names=tuple(names), dtype=dtype)
    if config.dtype == "auto":
        done = replace(done, note=_FLOAT32_NOTE.format(option=option) if dtype == "float32" else "")
    else:
        done = _with_rounding(done, opened, folder, option)
    return _with_processor_note(done, sizes)


_FLOAT32_NOTE = (
    "The weights are in float32, since bfloat16 would round them, which can undo a fine-tuning at a low "
    "learning rate; so can loading them in 16 bits. For half the size: {option}dtype=bfloat16"
)


def _with_processor_note(done: ExportedModel, sizes: TransformerConfig) -> ExportedModel:
    """Return the result with a note on the files that an encoder needs, if the model has one."""
    if sizes.transformers is None or not re.search(r'"(vision|audio)_config": \{', sizes.transformers.config):
        return done
    note = (
        "For images, video or audio, copy preprocessor_config.json, processor_config.json and "
        "video_preprocessor_config.json from the published model, as far as it has them."
    )
    return replace(done, note=f"{done.note}\n{note}".strip())


def _weight_reader(opened: Checkpoint, total: int, meter: ProgressMeter | None) -> Callable[[str], Tensor]:
    """Return a function that reads a weight or its master, and reports how many parameters are done."""
    counts: dict[str, int] = {}

    def read(name: str) -> Tensor:
        if meter is not None and counts:
            done = sum(counts.values())
            meter.update(f"{done:,} of {total:,} parameters exported", done, total)
        weight = opened.read(exact_name(opened, f"model.{name}"))
        counts[name] = weight.numel()
        return weight

    return read


def _exact_dtype(opened: Checkpoint, sizes: TransformerConfig) -> str:
    """Return bfloat16 if it holds every weight or its master, except the few that stay in float32 anyway."""
    for name in sorted(shapes_of(sizes).keys() - exact_names_of(sizes)):
        stored = exact_name(opened, f"model.{name}")
        if stored in opened.names and opened.dtype(stored) not in (torch.bfloat16, torch.int64):
            weight = opened.read(stored)
            if not torch.equal(weight, weight.bfloat16().to(weight.dtype)):
                return "float32"
    return "bfloat16"


def _with_rounding(done: ExportedModel, opened: Checkpoint, folder: str, option: str) -> ExportedModel:
    """The result with the error of the written weights, if the checkpoint records a fine-tuning's change."""
    change = opened.state.extra.get(CHANGE_KEY)
    if not change or done.dtype in ("float32", "gptq"):  # GPTQ's own job has rounded, and reports its error
        return done
    is_gguf = CONFIG_NAME not in done.names
    implementation = "transformers" if opened.state.model.get("transformers") else "auto"
    written: _Model = (
        GgufModel(storage.join(folder, done.names[0])) if is_gguf else HfModel(folder, implementation)
    )
    read = fold_mup_factors(
        TransformerConfig(**opened.state.model), lambda name: opened.read(f"model.{name}")
    )
    errors = (
        float(torch.dist(value.float(), read(name).float()))
        for name, value in written.tensors()
        if f"model.{name}" in opened.names
    )
    done = replace(done, rounding_share=math.hypot(*errors) / change)
    note = done.describe_rounding()
    if done.loses_training:
        note += (
            f" Part or all of what it taught may be lost: evaluate the export, or use {option}dtype=float32"
        )
    return replace(done, note=note)


def _check_tokenizer(opened: Checkpoint, tokenizer: Tokenizer | None) -> None:
    """Reject a tokenizer that the model was not trained with."""
    trained = opened.state.extra.get("tokenizer_sha256")
    if tokenizer is not None and trained and trained != tokenizer.sha256:
        raise IdentityError(
            "the model was trained with another tokenizer",
            where=opened.url,
            expected=f"sha256 {trained}",
            got=f"sha256 {tokenizer.sha256}",
            fix="give the tokenizer of the run that trained it, as RUN:job.tokenizer",
        )


def _packing(dtype: str, opened: Checkpoint, sizes: TransformerConfig) -> QuantisedFormat | None:
    """Packing of a folder's quantized matrices; None if they are not quantized.

    Raises:
        InputError: the weights were not quantized by GPTQ.
    """
    if dtype != "gptq":
        return Nf4("bfloat16") if dtype == "nf4" else None
    if "gptq" not in opened.state.extra:
        raise unrounded_error(opened.url)
    table = tensor_table(sizes)
    read = fold_mup_factors(sizes, lambda name: opened.read(f"gptq.{name}"))
    return Gptq(**opened.state.extra["gptq"], scales=lambda name: join_parameters(table[name], read))


def _is_tuned(opened: Checkpoint) -> bool:
    """Return whether a fine-tuning wrote a checkpoint; earlier releases left only its change or counters."""
    extra = opened.state.extra
    return TUNING_KEY in extra or CHANGE_KEY in extra or "updaters" in extra.get("counters", {})


def _export_gguf(
    config: ModelExportConfig, gguf: GgufExport, read: Callable[[str], Tensor], dtype: str, *, is_tuned: bool
) -> ExportedModel:
    is_ollama = config.format == "ollama"
    beside: dict[str, bytes] = {}
    warnings: tuple[str, ...] = ()
    if is_ollama:  # first, since it may be refused
        modelfile = gguf.build_modelfile(is_tuned=is_tuned)
        beside[MODELFILE_NAME] = modelfile.text.encode()
        warnings = modelfile.differences
    if is_ollama or config.gguf_card:
        beside[CARD_NAME] = gguf.build_card(dtype, is_ollama=is_ollama)
    gguf.write(read, dtype)
    for name, data in beside.items():
        storage.write_atomic(storage.join(gguf.folder, name), data)
    return ExportedModel(names=(gguf.name, *beside), dtype=dtype, warnings=warnings)


def _with_ids(config: bytes, tokenizer: Tokenizer | None) -> bytes:
    """``config.json`` with explicit ids of special tokens, because each model family has its own defaults."""
    ids: dict[str, Any] = {"bos_token_id": None, "eos_token_id": None}
    if tokenizer is not None:
        ids = token_ids(tokenizer.special)
        # Classifiers of transformers need the padding id for batches, so a published model keeps its own.
        padding_id = json.loads(tokenizer.companions()[GENERATION_NAME]).get("pad_token_id")
        if padding_id in range(tokenizer.vocab_size):
            ids["pad_token_id"] = padding_id
    return (json.dumps({**json.loads(config), **ids}, indent=2) + "\n").encode()


def _card(opened: Checkpoint, tokenizer: Tokenizer | None) -> bytes:
    """Model card of a folder."""
    summary = describe_size(opened.state, opened.state.context_len or _UNKNOWN_SEQ_LEN)
    usage = describe_use(is_chat=tokenizer is not None and bool(tokenizer.special.chat_template))
    metadata = {"library_name": "transformers", "pipeline_tag": "text-generation"}
    return build_card(summary, usage, metadata, read_tuning(opened.state.extra))
