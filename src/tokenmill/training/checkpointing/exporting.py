"""Export a checkpoint's model as a Hugging Face folder or a GGUF file.

The export job (``pretrained.run_export``) and ``api.export_steps`` call this module. Rounding weights to a
smaller dtype can undo a fine-tuning that changed them only slightly. So an export of a fine-tuned model
compares its rounding error with the size of that change, and warns if the error is too large.
"""

import copy
import json
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import EllipsisType
from typing import Any

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.config.values import plain
from tokenmill.errors import IdentityError
from tokenmill.models.carried import Carried, list_optional_parts
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.safetensors_writer import FileParts
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.checkpoint.views import CheckpointView
from tokenmill.models.gguf.k_quants import K_QUANTS, find_quantizer
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.carried_export import CarriedExport
from tokenmill.models.huggingface.convert import (
    CONFIG_NAME,
    HfModel,
    WeightsOutput,
    apply_mup_factor,
    exact_names_of,
    fold_mup_factors,
    join_parameters,
    shapes_of,
    stream_hf_files,
)
from tokenmill.models.huggingface.families import tensor_table, write_config
from tokenmill.models.huggingface.quantise import Gptq, Nf4, QuantisedFormat
from tokenmill.models.mtp_weights import with_mtp, without_mtp
from tokenmill.models.stored import UNTRAINED_TOKENS_NAME
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.checkpoint_index import (
    CARRIED_PREFIX,
    CONTEXT_KEY,
    NEW_TOKENS_KEY,
    TUNING_KEY,
)
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import ProgressMeter
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.modelfile import MODELFILE_NAME
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import GENERATION_NAME, token_ids
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.exportable import (
    change_context,
    check_exportable,
    check_format,
    unrounded_error,
)
from tokenmill.training.checkpointing.exported_prompt import (
    ExportedPrompt,
    build_tokenizer_files,
    choose_prompt,
    describe_defaults,
    refuse_edited_defaults,
)
from tokenmill.training.checkpointing.gguf_export import GgufExport
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.model_card import (
    CARD_NAME,
    build_card,
    describe_prompt,
    describe_size,
    describe_use,
)
from tokenmill.training.checkpointing.pretrained_config import (
    CHANGE_KEY,
    GGUF_NAME,
    ExportedModel,
    ModelExportConfig,
)
from tokenmill.training.checkpointing.processor import (
    build_processor_files,
    is_multimodal,
    keeps_encoders,
    list_losses,
)

_UNKNOWN_SEQ_LEN = 2048
"""Context length that is exported if the checkpoint does not record one."""
_PART_VALUES = 1 << 21
"""A tensor is read in parts of about this many values, which bounds the memory of temporary copies."""
_TABLES = ("embed.weight", "head.weight")
"""The largest tensors of a dense model. An export changes nothing in them but their dtype."""


def export_input(config: ModelExportConfig, task: Task) -> None:
    """Run the export job: export the input ``checkpoint``, publish the files and report any notes."""
    opened = tensor_files.open_pieces(task.inputs("checkpoint"))
    tokenizer = load_tokenizer(task.inputs("tokenizer"), is_lazy=True) if task.inputs("tokenizer") else None
    folder = storage.join(task.progress_url, "model")  # other programs expect exact file names
    option_prefix = f"--set jobs.{task.job.name}.config."
    exported = export_model(
        config, opened, tokenizer, folder, option=option_prefix, meter=task.progress_meter()
    )
    for name in exported.names:
        task.adopt(storage.join(folder, name), f"model/{name}")
    task.log.info("model in %s, %s. %s", folder, exported.dtype, exported.note)
    if exported.note and exported.loses_training:
        task.warn(exported.note)
    elif exported.note:
        task.report.note(f"Notes of {task.job.name}", exported.note)
    if exported.prompt_note:
        task.report.note(f"Chat template of {task.job.name}", *exported.prompt_note.splitlines())
    task.report.warn(f"Warnings of {task.job.name} for other programs", *exported.warnings)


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
    """Write a checkpoint's model into a folder, and measure the rounding error if it was fine-tuned.

    Args:
        config: format and dtype.
        opened: the checkpoint.
        tokenizer: the model's tokenizer, which a GGUF file requires.
        folder: the folder to write the files into.
        option: text that precedes ``dtype=…`` where a message gives an option to type.
        gguf_name: the file name for a GGUF export.
        meter: receives progress updates.

    Raises:
        ConfigError: the format does not support the dtype, or its quantizer is missing.
        IdentityError: the model was trained with another tokenizer.
        FormatError: the checkpoint is damaged, or no model family supports its options.
    """
    stored_encoders = Carried.from_state(opened.state).encoders
    left_out = _describe_left_out(config, opened, option)
    opened = _with_context(config, _select_parts(config, opened))
    sizes = TransformerConfig(**opened.state.model)
    seq_len = opened.state.context_len or _UNKNOWN_SEQ_LEN

    # Run the checks first, so that a refused export writes no files.
    check_format(config, option)
    if config.dtype in K_QUANTS:
        find_quantizer(config.dtype, option)  # raises if llama.cpp's quantizer is missing
    _check_tokenizer(opened, tokenizer)
    gptq_bits = opened.state.extra.get("gptq", {}).get("bits", 0)
    check_exportable(config, sizes, seq_len=seq_len, gptq_bits=gptq_bits)

    # Write the files.
    dtype = _choose_lossless_dtype(opened, sizes) if config.dtype == "auto" else config.dtype
    prompt = _choose_prompt(config, opened, tokenizer)
    carried = CarriedExport(opened)
    is_16_bit_folder = config.format == "folder" and dtype in ("bfloat16", "float16")
    read = _weight_reader(opened, meter, table_dtype=getattr(torch, dtype) if is_16_bit_folder else None)
    if config.format != "folder":
        gguf = GgufExport(opened, tokenizer, storage.join(folder, gguf_name), seq_len)
        exported = _export_gguf(config, gguf, read, dtype, prompt.defaults, _prompt_for_card(config, opened))
    else:
        names = []
        packing = _choose_packing(dtype, opened, sizes)
        model_files = stream_hf_files(
            sizes,
            read,
            seq_len=seq_len,
            dtype=torch.bfloat16 if packing else getattr(torch, dtype),
            files=WeightsOutput(max_bytes=config.file_bytes, folder_url=folder),
            packing=packing,
            carried=carried,
        )
        for name, parts in _build_folder(config, opened, tokenizer, model_files, prompt.defaults, carried):
            with storage.OutputFile(storage.join(folder, name), replaces=True) as file:
                file.writelines(parts)
            names.append(name)
        exported = ExportedModel(names=tuple(names), dtype=dtype)
    if meter is not None:
        meter.finish(f"all {sizes.num_parameters:,} parameters exported")

    # Add the notes and warnings for the user.
    if config.dtype == "auto":
        exported = replace(exported, note=_FLOAT32_NOTE.format(option=option) if dtype == "float32" else "")
    else:
        exported = _with_rounding(exported, opened, folder, option)
    if config.prompt_defaults == "template":
        exported = replace(exported, prompt_note=describe_defaults(tokenizer, prompt.defaults))
    left_out += carried.warnings
    has_encoders = keeps_encoders(sizes) or bool(carried.encoders)
    if has_encoders or not stored_encoders:  # otherwise ``left_out`` names the encoders
        left_out += list_losses(tokenizer, has_encoders=has_encoders)
    return replace(exported, warnings=(*exported.warnings, *prompt.warnings, *left_out))


_FLOAT32_NOTE = (
    "The weights are in float32, since rounding to bfloat16 can undo fine-tuning at a low learning rate. "
    "Loading them in 16 bits has the same risk. For half the size: {option}dtype=bfloat16"
)


def _holds_all_parts(config: ModelExportConfig) -> bool:
    """Return whether an export's format can hold encoders and MTP blocks."""
    return config.format == "folder" and config.dtype not in ("nf4", "gptq")


def _select_parts(config: ModelExportConfig, opened: Checkpoint) -> Checkpoint:
    """Return a view of a checkpoint with the parts that the export's format can hold."""
    if _holds_all_parts(config):
        # MTP layers that were trained here are exported as parameters, and published ones as they are stored.
        return with_mtp(opened) if Carried.from_state(opened.state).is_mtp_trained else opened
    decoder = without_mtp(opened)
    names = {name: name for name in decoder.names if not name.startswith(CARRIED_PREFIX)}
    return CheckpointView(decoder, Carried().add_to(decoder.state), names)


def _describe_left_out(config: ModelExportConfig, opened: Checkpoint, option: str) -> tuple[str, ...]:
    """Return a warning that names the parts of a model that the export's format cannot hold, if any."""
    parts = list_optional_parts(opened.state)
    if _holds_all_parts(config) or not parts:
        return ()
    if config.format == "folder":
        subject = f"An export in {config.dtype}"
        fix = f"{option}dtype=auto"
    else:
        subject = "A GGUF file"
        fix = f"{option}format=folder"
    return (f"{subject} leaves out {' and '.join(parts)}. To export the whole model, use {fix}.",)


def _with_context(config: ModelExportConfig, opened: Checkpoint) -> Checkpoint:
    """Return a view of a checkpoint whose model has the export's RoPE options and context length."""
    if not (config.context_len or config.model_changes):
        return opened
    state = opened.state
    sizes = change_context(config, TransformerConfig(**state.model))
    extra = {**state.extra, CONTEXT_KEY: config.context_len or state.context_len}
    view = copy.copy(opened)
    view.state = replace(state, model=plain(sizes), extra=extra)
    return view


def _choose_prompt(
    config: ModelExportConfig, opened: Checkpoint, tokenizer: Tokenizer | None
) -> ExportedPrompt:
    """Return the system prompt and template options that the export stores as its defaults.

    They are empty unless ``config.prompt_defaults`` puts them into the chat template or into Ollama's
    Modelfile.
    """
    if config.prompt_defaults == "none" and tokenizer is not None:
        refuse_edited_defaults(tokenizer)
    is_in_modelfile = config.prompt_defaults == "modelfile" and config.format == "ollama"
    if config.prompt_defaults != "template" and not is_in_modelfile:
        return ExportedPrompt()
    return choose_prompt(tokenizer, Tuning.from_extra(opened.state.extra), is_tuned=_is_tuned(opened))


def _prompt_for_card(config: ModelExportConfig, opened: Checkpoint) -> str:
    """Return the model card's paragraph on the prompt that the model was fine-tuned with."""
    if config.prompt_defaults == "modelfile":  # the card describes only the defaults of a chat template
        return ""
    tuning = Tuning.from_extra(opened.state.extra)
    return describe_prompt(tuning, has_defaults=config.prompt_defaults == "template")


def _build_folder(
    config: ModelExportConfig,
    opened: Checkpoint,
    tokenizer: Tokenizer | None,
    model_files: Iterator[tuple[str, FileParts]],
    defaults: PromptDefaults,
    carried: CarriedExport,
) -> Iterator[tuple[str, FileParts]]:
    """Yield the name and the content of each file of a Hugging Face folder."""
    sizes = TransformerConfig(**opened.state.model)
    seq_len = opened.state.context_len or _UNKNOWN_SEQ_LEN
    # llama.cpp's converter recognizes Phi-4 by its tokenizer's class, which transformers ignores for phi3.
    is_exact = (
        config.exact_tokenizer
        and write_config(sizes, seq_len=seq_len, dtype="float32")["model_type"] != "phi3"
    )
    extra_files = build_tokenizer_files(tokenizer, defaults, is_exact=is_exact)
    has_encoders = keeps_encoders(sizes) or bool(carried.encoders)
    extra_files[CARD_NAME] = _build_folder_card(config, opened, tokenizer, has_encoders=has_encoders)
    if tokenizer is not None and has_encoders:
        extra_files |= build_processor_files(tokenizer, defaults)
    if NEW_TOKENS_KEY in opened.state.extra:
        extra_files[UNTRAINED_TOKENS_NAME] = storage.dump_json(opened.state.extra[NEW_TOKENS_KEY], indent=2)
    for name, data in extra_files.items():
        yield name, iter([data])
    for name, parts in model_files:
        yield name, iter([_with_token_ids(b"".join(parts), tokenizer)]) if name == CONFIG_NAME else parts


def _weight_reader(
    opened: Checkpoint, meter: ProgressMeter | None, *, table_dtype: torch.dtype | None
) -> Callable[[str], Tensor]:
    """Return a function that reads a parameter, preferring its master weights, and reports progress.

    With ``table_dtype``, the embedding and the output layer are converted to that dtype while they are read.
    """
    sizes = TransformerConfig(**opened.state.model)
    total = sizes.num_parameters
    table_names = set(_TABLES) - exact_names_of(sizes)
    sizes_read: dict[str, int] = {}

    def read(name: str) -> Tensor:
        if meter is not None and sizes_read:
            num_read = sum(sizes_read.values())
            meter.update(f"{num_read:,} of {total:,} parameters exported", num_read, total)
        stored_name = exact_name(opened, f"model.{name}")
        if name in table_names:
            weight = torch.empty(opened.shape(stored_name), dtype=table_dtype or opened.dtype(stored_name))
            for rows, part in _read_in_parts(opened, stored_name):
                weight[rows] = part
        else:
            weight = opened.read(stored_name)
            opened.limit_mapped_memory()
        sizes_read[name] = weight.numel()
        return weight

    return read


def _read_in_parts(opened: Checkpoint, name: str) -> Iterator[tuple[slice | EllipsisType, Tensor]]:
    """Yield consecutive rows of a checkpoint's tensor, each part with its index in the tensor."""
    shape = opened.shape(name)
    if math.prod(shape) <= _PART_VALUES:
        opened.limit_mapped_memory()
        yield ..., opened.read(name)
        return
    num_rows, *row_shape = shape
    rows_per_part = max(1, _PART_VALUES // math.prod(row_shape))
    for first in range(0, num_rows, rows_per_part):
        end = min(first + rows_per_part, num_rows)
        offset = (first, *[0] * len(row_shape))
        opened.limit_mapped_memory()
        yield slice(first, end), opened.read(name, offset=offset, shape=(end - first, *row_shape))


def _choose_lossless_dtype(opened: Checkpoint, sizes: TransformerConfig) -> str:
    """Return "bfloat16" if that dtype represents all weights exactly, and otherwise "float32".

    Master weights are checked where they exist. The few tensors that stay in float32 anyway are ignored.
    """
    for name in sorted(shapes_of(sizes).keys() - exact_names_of(sizes)):
        stored_name = exact_name(opened, f"model.{name}")
        if stored_name not in opened.names or opened.dtype(stored_name) in (torch.bfloat16, torch.int64):
            continue
        for _, part in _read_in_parts(opened, stored_name):
            if not torch.equal(part, part.bfloat16().to(part.dtype)):
                return "float32"
    return "bfloat16"


def _with_rounding(exported: ExportedModel, opened: Checkpoint, folder: str, option: str) -> ExportedModel:
    """Add the rounding error of the written weights to the result of an export.

    The error is given relative to the change that fine-tuning made to the weights. The result is unchanged if
    the checkpoint does not record such a change, or if the dtype is float32 or gptq.
    """
    tuning_change = opened.state.extra.get(CHANGE_KEY)
    if not tuning_change or exported.dtype in ("float32", "gptq"):  # the GPTQ job reports its own error
        return exported

    # Read the export back, and take the L2 distance between its weights and those of the checkpoint.
    is_gguf = CONFIG_NAME not in exported.names
    implementation = "transformers" if opened.state.model.get("transformers") else "auto"
    written = (
        GgufModel(storage.join(folder, exported.names[0]))
        if is_gguf
        else HfModel(folder, implementation, is_carrying=True)
    )
    sizes = TransformerConfig(**opened.state.model)
    distances = (
        float(torch.dist(value[rows].float(), apply_mup_factor(sizes, name, part).float()))
        for name, value in written.tensors()
        if f"model.{name}" in opened.names
        for rows, part in _read_in_parts(opened, f"model.{name}")
    )
    exported = replace(exported, rounding_share=math.hypot(*distances) / tuning_change)

    note = exported.describe_rounding()
    if exported.loses_training:
        note += (
            f" Some or all of the fine-tuning may be lost: evaluate the export, or use {option}dtype=float32"
        )
    return replace(exported, note=note)


def _check_tokenizer(opened: Checkpoint, tokenizer: Tokenizer | None) -> None:
    """Reject a tokenizer that the model was not trained with."""
    trained_sha256 = opened.state.extra.get("tokenizer_sha256")
    if tokenizer is not None and trained_sha256 and trained_sha256 != tokenizer.sha256:
        raise IdentityError(
            "the model was trained with another tokenizer",
            where=opened.url,
            expected=f"sha256 {trained_sha256}",
            got=f"sha256 {tokenizer.sha256}",
            fix="pass the tokenizer of the run that trained the model, as RUN:job.tokenizer",
        )


def _choose_packing(dtype: str, opened: Checkpoint, sizes: TransformerConfig) -> QuantisedFormat | None:
    """Return the quantized format of a folder's matrices, or None if they are not quantized.

    Raises:
        InputError: the dtype is gptq, but the weights were not quantized by GPTQ.
    """
    if dtype == "nf4":
        return Nf4("bfloat16")
    if dtype != "gptq":
        return None
    if "gptq" not in opened.state.extra:
        raise unrounded_error(opened.url)
    table = tensor_table(sizes)
    read_scales = fold_mup_factors(sizes, lambda name: opened.read(f"gptq.{name}"))
    return Gptq(**opened.state.extra["gptq"], scales=lambda name: join_parameters(table[name], read_scales))


def _is_tuned(opened: Checkpoint) -> bool:
    """Return whether a fine-tuning job wrote a checkpoint.

    Checkpoints without a tuning record are recognised by the recorded weight change or
    by their counters.
    """
    extra = opened.state.extra
    return TUNING_KEY in extra or CHANGE_KEY in extra or "updaters" in extra.get("counters", {})


def _export_gguf(
    config: ModelExportConfig,
    gguf: GgufExport,
    read: Callable[[str], Tensor],
    dtype: str,
    defaults: PromptDefaults,
    prompt_paragraph: str,
) -> ExportedModel:
    """Write a GGUF file, with its model card and Ollama's Modelfile if they are requested."""
    is_ollama = config.format == "ollama"
    extra_files: dict[str, bytes] = {}
    are_in_template = config.prompt_defaults != "modelfile"  # whether the chat template holds the defaults
    if is_ollama:  # build the Modelfile before anything is written, since that may fail
        modelfile = gguf.build_modelfile(defaults, are_in_template=are_in_template)
        extra_files[MODELFILE_NAME] = modelfile.text.encode()
        if config.gguf_card and are_in_template:
            extra_files |= {name: text.encode() for name, text in modelfile.hub_files.items()}
        warnings = modelfile.differences
    else:
        warnings = gguf.compare_begin(defaults)
    warnings += gguf.compare_reasoning(defaults)
    if is_ollama or config.gguf_card:
        extra_files[CARD_NAME] = gguf.build_card(dtype, prompt_paragraph, is_ollama=is_ollama)
    gguf.write(read, dtype, defaults if are_in_template else None)
    for name, data in extra_files.items():
        storage.write_atomic(storage.join(gguf.folder, name), data)
    return ExportedModel(names=(gguf.name, *extra_files), dtype=dtype, warnings=warnings)


def _with_token_ids(config: bytes, tokenizer: Tokenizer | None) -> bytes:
    """Return ``config.json`` with explicit special token ids, since model families differ in defaults."""
    ids: dict[str, Any] = {"bos_token_id": None, "eos_token_id": None}
    if tokenizer is not None:
        ids = token_ids(tokenizer.special)
        # Classifiers of transformers need the padding id for batches, so a published model keeps its own.
        padding_id = json.loads(tokenizer.companions()[GENERATION_NAME]).get("pad_token_id")
        if padding_id in range(tokenizer.vocab_size):
            ids["pad_token_id"] = padding_id
    return (json.dumps({**json.loads(config), **ids}, indent=2) + "\n").encode()


def _build_folder_card(
    config: ModelExportConfig, opened: Checkpoint, tokenizer: Tokenizer | None, *, has_encoders: bool
) -> bytes:
    """Return the model card of a Hugging Face folder."""
    summary = describe_size(opened.state, opened.state.context_len or _UNKNOWN_SEQ_LEN)
    if is_multimodal(tokenizer) and not has_encoders:
        summary += " It reads only text: the image or audio encoders of its base model are left out."
    usage = describe_use(is_chat=tokenizer is not None and bool(tokenizer.special.chat_template))
    usage += _prompt_for_card(config, opened)
    metadata = {"library_name": "transformers", "pipeline_tag": "text-generation"}
    return build_card(summary, usage, metadata, Tuning.from_extra(opened.state.extra))
