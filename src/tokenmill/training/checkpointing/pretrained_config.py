"""The options of the model import and export jobs, and the result of an export.

They are separate from the code that does the work, so that ``tokenmill plan`` can read them without torch.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.tokens.special import TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

CHANGE_KEY = "change_norm"
"""Key in a checkpoint's ``extra`` for the norm of the change that its last fine-tuning made.

The value is ‖W − W₀‖ over all weights, where W₀ are the weights before that fine-tuning.
"""
GGUF_NAME = "model.gguf"
_MAX_ROUNDING_SHARE = 0.2
"""An export warns if its rounding error exceeds this share of the fine-tuning's change.

The square of the share is the fraction of the change that is lost.
"""
Dtype = Literal["float32", "bfloat16"]


@dataclass(frozen=True, kw_only=True)
class ModelImportConfig:
    """Options for importing a Hugging Face or GGUF model as a checkpoint."""

    dtype: Dtype = "float32"
    """Dtype of the checkpoint's weights. Weights that need more precision stay in float32.

    Weights that were published in 16 bits take only 16 bits on disk.
    """
    shard_bytes: int = 2_000_000_000
    """Bytes of weights per checkpoint file. This much is held in memory at a time."""
    implementation: Literal["auto", "tokenmill", "transformers"] = added("auto")
    """The code that runs the model.

    ``auto`` uses tokenmill's own code for the model families that it supports, and otherwise transformers.
    """
    in_place: bool = added(False)
    """Refer to the weights in the model's safetensors files, and copy only those that need a conversion. The
    checkpoint can then be read only while those files are there and unchanged."""


@dataclass(frozen=True, kw_only=True)
class ModelExportConfig:
    """Options for exporting a checkpoint as a Hugging Face folder or a GGUF file."""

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
    ] = "auto"
    """Dtype or quantization of the exported weights.

    ``auto`` is bfloat16 if that rounds no weight, and otherwise float32. ``q8_0`` to ``q3_k_m`` (8 to 3 bits)
    are for GGUF files, and the ones with a k need llama.cpp's ``llama-quantize``. ``nf4`` (bitsandbytes) and
    ``gptq`` are for folders. ``gptq`` needs a checkpoint from the entry ``inference.quantization.gptq.run``.
    """
    file_bytes: int = 5_000_000_000
    """Maximum bytes of weights per file of a folder."""
    format: Literal["folder", "gguf", "ollama"] = added("folder")
    """Format of the export.

    ``folder`` is a Hugging Face folder. ``gguf`` is one GGUF file for llama.cpp and tools built on it.
    ``ollama`` is a GGUF file with a Modelfile for Ollama and a model card.
    """
    gguf_card: bool = added(False)
    """Also write the files that a GGUF export needs on the Hugging Face Hub.

    With the format ``gguf`` this is a model card. With ``ollama`` these are the files that
    ``ollama run hf.co/OWNER/NAME`` reads.
    """
    prompt_defaults: Literal["template", "modelfile", "none"] = added("modelfile")
    """Place where the export stores the fine-tuning's system prompt and template options as defaults.

    ``template`` puts them into the chat template and into Ollama's files.
    ``modelfile`` puts them only into Ollama's Modelfile. ``none`` leaves them out.
    """
    exact_tokenizer: bool = added(False)
    """Replace the tokenizer's class in an exported folder if it might change the tokenization.

    With a model's own class, transformers 5 skips steps of some ``tokenizer.json`` files, such as SmolLM2's.
    """
    context_len: int = added(0)
    """Context length that the export declares. 0 uses the length that the model was trained on."""
    model_changes: Mapping[str, Any] | None = added(None)
    """RoPE options that replace the model's, for a context beyond the trained one:
    ``{rope_scaling: yarn, rope_factor: 2, rope_original_seq_len: 65536, rope_max_turns: 32}``."""

    def __post_init__(self) -> None:
        check_range(self, "context_len", at_least=0)
        for name, value in (self.model_changes or {}).items():
            if not name.startswith("rope_") or name == "rope_dim" or value == "auto":
                raise ConfigError(
                    "an export can change only the base and the scaling of RoPE",
                    where=f"model_changes.{name}",
                    expected="an explicit value of an option such as rope_theta, rope_scaling or rope_factor",
                    got=f"{name}: {value}",
                    fix="make this change in the model_changes of a training job",
                )


@dataclass(frozen=True, kw_only=True)
class ExportedModel:
    """The files that an export has written, with notes and warnings for the user."""

    names: tuple[str, ...]
    """Names of the exported files."""
    dtype: str
    """The dtype that was requested, or chosen automatically."""
    rounding_share: float | None = None
    """Norm of the rounding error divided by the norm of the last fine-tuning's change.

    None if it was not measured.
    """
    note: str = ""
    """A sentence on why the dtype was chosen, or on how much its rounding changes the weights."""
    warnings: tuple[str, ...] = ()
    """Warnings about parts of the model that are lost, or about programs that would prompt it differently."""
    prompt_note: str = ""
    """A description of the defaults that the exported chat template has from the fine-tuning."""
    kept_answers: str = ""
    """A description of how a quantized GGUF file did on the held-out questions.

    Only the ``export`` command measures this, not the job.
    """
    keeps_all_answers: bool = False
    """Whether the quantized GGUF file answers all held-out questions as the fine-tuned model did."""

    def describe_rounding(self) -> str:
        """Return ``rounding_share`` as a sentence."""
        share = self.rounding_share or 0.0
        size = f"{share:.0%} of" if share < 2 else f"{share:,.0f} times"
        return (
            f"Rounding to {self.dtype} changes the weights by {size} the amount by which the last "
            "fine-tuning changed them."
        )

    @property
    def loses_training(self) -> bool:
        """Whether rounding may undo a noticeable part of the fine-tuning."""
        return (self.rounding_share or 0.0) > _MAX_ROUNDING_SHARE


def files_of(tokenizer: Tokenizer | None) -> dict[str, bytes]:
    """Return the contents of a tokenizer's files by file name, or {} for no tokenizer."""
    return {} if tokenizer is None else {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}
