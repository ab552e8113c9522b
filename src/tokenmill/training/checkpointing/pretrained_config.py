"""Options and results of imports and exports, which plans read without torch."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill.config.values import added, changed, check_range
from tokenmill.errors import ConfigError
from tokenmill.tokens.special import TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

CHANGE_KEY = "change_norm"
"""Key in a checkpoint's ``extra``: ‖W − W₀‖ over all weights, W₀ being those before its last fine-tuning."""
GGUF_NAME = "model.gguf"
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
    in_place: bool = added(False)
    """Refer to the weights in the model's safetensors files, and copy only those that need a conversion. The
    checkpoint can then be read only while those files are there and unchanged."""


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
    """Write the files for the Hub: a model card with the format gguf too, and with the format ollama the
    files that ``ollama run hf.co/OWNER/NAME`` reads."""
    prompt_defaults: Literal["template", "modelfile", "none"] = added("modelfile")
    """The place of the fine-tuning's system prompt and template options, as defaults. template: in the
    chat template and in Ollama's files; new runs get this value. modelfile: only in Ollama's Modelfile."""
    exact_tokenizer: bool = added(False)
    """Replace the class ``GPT2Tokenizer`` in a folder if transformers 5 would skip steps of
    ``tokenizer.json`` with it, as for SmolLM2. New runs get true."""
    context_len: int = added(0)
    """Context length that the export states; 0: the one that the model was trained on."""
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
                    fix="make this change in the model_changes of a training",
                )


@dataclass(frozen=True, kw_only=True)
class ExportedModel:
    """Result of ``export_model``."""

    names: tuple[str, ...]
    """Names of the exported files."""
    dtype: str
    """The dtype that was requested, or chosen automatically."""
    rounding_share: float | None = None
    """Norm of the rounding error over that of the last fine-tuning's change; None: not measured."""
    note: str = ""
    """Reason for the dtype, or its cost."""
    warnings: tuple[str, ...] = ()
    """Parts of the model that are lost, and cases in which a program builds other prompts than tokenmill."""
    prompt_note: str = ""
    """The defaults that its chat template has got from the fine-tuning."""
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


def files_of(tokenizer: Tokenizer | None) -> dict[str, bytes]:
    """Name -> content of the files that make up a tokenizer."""
    return {} if tokenizer is None else {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}
