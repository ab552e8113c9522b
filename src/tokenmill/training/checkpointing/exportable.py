"""Check that a model can be exported in the requested format and dtype.

``tokenmill plan`` and the export job call the same checks, so an impossible export is refused before the
model is trained, as far as the model is known by then.
"""

from dataclasses import replace
from typing import Protocol

from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, InputOrigin
from tokenmill.models.continued import changed_model
from tokenmill.models.gguf.k_quants import K_QUANTS
from tokenmill.models.gguf.writer import PACKED, choose_architecture
from tokenmill.models.huggingface.convert import shapes_of
from tokenmill.models.huggingface.families import tensor_table, write_config
from tokenmill.models.huggingface.quantise import check_packable, check_words, is_packed
from tokenmill.models.origins import config_at, model_at, naming_job
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig

_UNROUNDED_ROLES = ("pretraining", "sft", "dpo", "reinforcement", "import", "new_tokens")
"""Roles of jobs whose checkpoints are never quantized by GPTQ, and so lack its scales."""


class _ExportOptions(Protocol):
    """The options of an export that the checks in this module read."""

    @property
    def format(self) -> str:
        """``folder``, ``gguf`` or ``ollama``."""

    @property
    def dtype(self) -> str:
        """The dtype or the quantization of the weights."""


def check_export(config: _ExportOptions, request: EstimateRequest) -> Findings:
    """Check an export job at planning time against its input model, as far as that model is known.

    Raises:
        ConfigError: the format does not support the dtype.
        InputError: the dtype is gptq, but the input does not come from a GPTQ job.
        FormatError: the format cannot hold the model.
    """
    origin = request.origins.get("checkpoint")
    with naming_job(request.job):
        check_format(config, f"--set jobs.{request.job}.config.")
        if origin is None:
            return Findings()
        if config.dtype == "gptq" and origin.role.name in _UNROUNDED_ROLES:
            raise unrounded_error(origin.name)
        if (sizes := config_at(origin)) is not None:
            seq_len = _find_seq_len(origin)
            if isinstance(config, ModelExportConfig):
                sizes = change_context(config, sizes)
                seq_len = config.context_len or seq_len
            check_exportable(config, sizes, seq_len=seq_len, gptq_bits=origin.option("bits", 0))
    return Findings()


def change_context(config: ModelExportConfig, sizes: TransformerConfig) -> TransformerConfig:
    """Return the model config with the export's RoPE options. Raises ConfigError if they do not fit."""
    sizes.check_seq_len(config.context_len, where="context_len", fix="--set jobs.JOB.config.context_len=0")
    if sizes.is_whole and (config.context_len or config.model_changes):
        raise ConfigError(
            "an export cannot change the context length of a custom module or a transformers model",
            where="context_len, model_changes",
            fix="remove these options, and edit the exported config.json",
        )
    return changed_model(sizes, {"model_changes": config.model_changes})


def _find_seq_len(origin: InputOrigin) -> int:
    """Return a model's context length, or 1 if it is unknown, so that no sliding window is refused."""
    model = model_at(origin)
    return max(1, model.seq_len if model else 0)


def check_format(config: _ExportOptions, option: str) -> None:
    """Raise ConfigError if the export format does not support the dtype.

    ``option`` is the text that precedes ``format=…`` in the suggested fix, such as ``--``.
    """
    is_gguf = config.format != "folder"
    unsupported_dtypes = ("nf4", "gptq") if is_gguf else PACKED + K_QUANTS
    if config.dtype in unsupported_dtypes:
        raise ConfigError(
            f"this dtype is supported only by {'folders' if is_gguf else 'GGUF files'}",
            where="dtype",
            expected=", ".join(PACKED + K_QUANTS) if is_gguf else "float32, bfloat16, nf4 or gptq",
            got=config.dtype,
            fix=f"{option}format={'folder' if is_gguf else 'gguf'}",
        )


def check_exportable(
    config: _ExportOptions, sizes: TransformerConfig, *, seq_len: int, gptq_bits: int
) -> None:
    """Raise FormatError if the programs that read the export format could not load this model.

    Args:
        config: format and dtype.
        sizes: the model's config.
        seq_len: the model's context length.
        gptq_bits: the bits to which GPTQ has quantized the weights. 0 if it has not, or if that is unknown.
    """
    # ``choose_architecture`` and ``write_config`` are called only for the errors that they raise.
    if config.format != "folder":
        choose_architecture(replace(sizes, num_mtp_layers=0), seq_len)  # a GGUF file leaves these layers out
        return
    write_config(sizes, seq_len=seq_len, dtype="")
    if config.dtype in ("nf4", "gptq"):
        check_packable(sizes)
    if config.dtype == "gptq" and gptq_bits:
        _check_gptq_shapes(sizes, gptq_bits)


def _check_gptq_shapes(sizes: TransformerConfig, bits: int) -> None:
    """Check that both dims of every quantized matrix can be packed into whole words.

    GPTQ packs the weights along one dim, and the zero points along the other.
    """
    shapes = shapes_of(sizes)
    for name, parts in tensor_table(sizes).items():
        first_shape = shapes[parts[0].name]
        if is_packed(name, first_shape):
            # An exported matrix may consist of several of the model's matrices, stacked along the rows.
            num_rows = sum(shapes[part.name][0] for part in parts)
            num_columns = first_shape[1]
            check_words(num_rows, bits, where=name)
            check_words(num_columns, bits, where=name)


def unrounded_error(where: str) -> InputError:
    """Return the error for exporting as ``gptq`` a checkpoint that GPTQ has not quantized."""
    return InputError(
        "the dtype gptq was requested for a checkpoint whose weights were not rounded by GPTQ",
        where=where,
        expected="a checkpoint that the entry tokenmill.inference.quantization.gptq.run has written",
        fix="tokenmill run quantize, or choose dtype nf4, which needs no calibration",
    )
