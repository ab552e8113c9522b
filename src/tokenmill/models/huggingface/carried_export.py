"""Write a checkpoint's carried published tensors into a Hugging Face folder, and declare them in its config.

``convert.stream_hf_files`` takes a ``CarriedExport``. The tensors keep their names, dtypes and bits, with
these exceptions:

- Quantized tensors are dequantized, because the rest of the export is not quantized either.
- An MTP block that is numbered after the decoder's blocks gets a new number if blocks were dropped.
- Its copies of the embedding and of the output layer are replaced if the vocabulary has changed.

A model with encoders is exported as the published multimodal class, with that class's tensor names.
"""

import functools
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.carried import (
    MTP_PART,
    PUBLISHED_PREFIX,
    UNUSED_PREFIX,
    Carried,
    omits_unused,
    with_unused,
)
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.huggingface.dequantise import DequantisedWeights
from tokenmill.models.huggingface.families import family_of, read_config, without_training, write_config
from tokenmill.models.huggingface.mtp_layouts import (
    COUNT_KEYS,
    DEEPSEEK_LAYOUT,
    QWEN_LAYOUT,
    count_decoder_blocks,
    find_copied_table,
    find_depths,
    find_table,
    shift_block,
    text_part_of,
    without_mtp_count,
)
from tokenmill.models.huggingface.variants import decoder_config, text_only_name
from tokenmill.models.huggingface.weight_files import WeightSource
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.published_files import ExportedTensors

_DTYPE_KEYS = ("dtype", "torch_dtype")


@dataclass(frozen=True)
class TensorSet:
    """Tensors of an export that must go into the same file."""

    num_values: int
    make: Callable[[], Mapping[str, Tensor]]
    """Computes the tensors, and returns them by name."""
    mtp_name: str = ""
    """The name of the tensor if it belongs to an MTP block, and otherwise empty."""
    template: tuple[str, Tensor] | None = None
    """For a set of one tensor, its name and a meta tensor like it, if these are known before ``make``."""


class PublishedWeights:
    """The published tensors that a checkpoint carries, under their published names."""

    def __init__(self, checkpoint: Checkpoint) -> None:
        self._checkpoint = checkpoint
        self.names = [
            name.removeprefix(PUBLISHED_PREFIX)
            for name in checkpoint.names
            if name.startswith(PUBLISHED_PREFIX)
        ]

    def read(self, name: str) -> Tensor:
        """Return a tensor as it was published."""
        value = self._checkpoint.read(PUBLISHED_PREFIX + name)
        self._checkpoint.limit_mapped_memory()
        return value


def dequantise(weights: WeightSource, content: Mapping[str, Any], *, where: str) -> WeightSource:
    """Return a view in which the weights that a ``config.json`` calls quantized are float32."""
    options = content.get("quantization_config") or text_part_of(content).get("quantization_config")
    return DequantisedWeights(weights, options, where=where) if options else weights


class CarriedExport:
    """The carried published tensors of a checkpoint that is exported as a Hugging Face folder.

    Attributes:
        encoders: the names of the encoders that the export holds, for messages.
        warnings: sentences on the carried tensors that the export leaves out or changes.
    """

    def __init__(self, checkpoint: Checkpoint) -> None:
        self._checkpoint = checkpoint
        self._carried = Carried.from_state(checkpoint.state)
        self._config = TransformerConfig(**checkpoint.state.model)
        published = PublishedWeights(checkpoint)
        self._weights = dequantise(published, self._carried.config, where=checkpoint.url)
        self._depths = find_depths(self._weights.names, self._carried.config)
        self._names = self._weights.names
        self.encoders = self._carried.encoders
        self.warnings: tuple[str, ...] = ()
        if self._names and not self._fits_published_class():
            parts = (*self.encoders, MTP_PART) if self._depths else self.encoders
            self.warnings = (
                f"The export leaves out {' and '.join(parts)}, because the model's options have changed "
                f"beyond those of the published {self._carried.config.get('model_type')}.",
            )
            self._names = []
            self._depths = {}
            self.encoders = ()
        elif set(self._names) != set(published.names):
            self.warnings = (
                f"Quantized matrices of {' and '.join(self._carried.parts)} are dequantized, as are "
                "those of the decoder.",
            )

    @property
    def _is_renamed(self) -> bool:
        """Whether the export is a multimodal model whose decoder tokenmill runs as a text model."""
        return bool(self.encoders) and self._config.transformers is None

    def _fits_published_class(self) -> bool:
        """Return whether the published model's class can still describe the model."""
        if self._config.transformers is not None:  # no job can change the options of such a model
            return True
        where = self._checkpoint.url
        if family_of(self._config) != decoder_config(self._carried.config, where=where)["model_type"]:
            return False
        seq_len = self._checkpoint.state.context_len or 1
        content = self.describe(write_config(self._config, seq_len=seq_len, dtype="float32"))
        try:
            restored, _ = read_config(decoder_config(content, where=where), where=where)
        except (ConfigError, FormatError):
            return False
        return without_training(restored) == without_training(self._config)

    def describe(self, content: Mapping[str, Any]) -> dict[str, Any]:
        """Return the export's ``config.json``, given its content for the model without carried tensors."""
        published = self._carried.config
        if self._config.transformers is not None:
            return _with_mtp_count(content, published) if self._depths else dict(content)
        counts = {key: content[key] for key in COUNT_KEYS if content.get(key)}  # of MTP layers trained here
        if self._depths:
            is_own_module = any("mtp." in name for name in self._depths)
            layout = QWEN_LAYOUT if is_own_module else DEEPSEEK_LAYOUT
            counts = {layout.count_key: self._carried.num_mtp_layers}
        if not self.encoders:
            return {**content, **counts}
        return _describe_multimodal(published, content, counts, self._checkpoint.url)

    def rename(self, name: str) -> str:
        """Return the exported name of a decoder's tensor, given its name in a text model."""
        if not self._is_renamed:
            return name
        prefix = self._carried.decoder_prefix
        if name.startswith("lm_head.") and prefix.startswith("language_model."):
            return f"language_model.{name}"
        return prefix + name.removeprefix("model.") if name.startswith("model.") else name

    def list_tensor_sets(self, read: Callable[[str], Tensor], dtype: torch.dtype) -> Iterator[TensorSet]:
        """Yield the sets of carried tensors, without computing the tensors yet.

        Args:
            read: returns a parameter of the model by name.
            dtype: the dtype of a tensor that cannot be exported as it is stored.
        """
        if omits_unused(self._checkpoint.state.model):
            yield from self._list_unused()
        stored_names = set(self._checkpoint.names)
        for name in self._names:
            stored_name = PUBLISHED_PREFIX + name
            # Some quantized formats store no tensor under the weight's own name.
            is_stored = stored_name in stored_names
            shape = self._checkpoint.shape(stored_name) if is_stored else self._weights.read(name).shape
            convert = functools.partial(self._convert, name, read, dtype)
            yield TensorSet(math.prod(shape), convert, mtp_name=name if name in self._depths else "")

    def _list_unused(self) -> Iterator[TensorSet]:
        """Yield the sets of tensors of the encoders in a model that transformers runs."""
        checkpoint = self._checkpoint
        stored_names = set(checkpoint.names)
        config = TransformerConfig(**with_unused(checkpoint.state.model))
        exported = ExportedTensors(config, lambda name: checkpoint.read(UNUSED_PREFIX + name))
        for group in exported.groups:
            names = [name for name in group if UNUSED_PREFIX + name in stored_names]
            if names:
                convert = functools.partial(
                    exported.convert, names, lambda name: checkpoint.dtype(UNUSED_PREFIX + name)
                )
                yield TensorSet(exported.count_values(names), convert)

    def _convert(self, name: str, read: Callable[[str], Tensor], dtype: torch.dtype) -> dict[str, Tensor]:
        """Return the published tensor ``name`` as it is exported, under its exported name."""
        value = self._weights.read(name)
        stored_name = PUBLISHED_PREFIX + name
        if stored_name not in self._checkpoint.names or self._checkpoint.dtype(stored_name) != value.dtype:
            value = value.to(dtype)  # it has been dequantized
        if name not in self._depths:
            return {name: value.contiguous()}
        table = find_copied_table(name)
        if table and (self._carried.has_new_tokens or len(value) != self._config.vocab_size):
            value = read(find_table(self._config, table)).to(dtype)
        if self._config.transformers is None:
            name = shift_block(name, self._config.num_layers - count_decoder_blocks(self._carried.config))
            name = name if self.encoders else text_only_name(name)
        return {name: value.contiguous()}


def _with_mtp_count(content: Mapping[str, Any], published: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ``config.json`` with the published number of MTP blocks, wherever that was stated."""
    restored = {key: value for key, value in content.items() if key not in COUNT_KEYS}
    for key, value in published.items():
        if key in COUNT_KEYS:
            restored[key] = value
        elif isinstance(value, Mapping) and isinstance(content.get(key), Mapping):
            restored[key] = _with_mtp_count(content[key], value)
    return restored


def _describe_multimodal(
    published: Mapping[str, Any], text_model: Mapping[str, Any], counts: Mapping[str, int], where: str
) -> dict[str, Any]:
    """Return the published ``config.json`` of a multimodal model, with the changes to its decoder.

    Args:
        published: the content of the published file.
        text_model: the content for the decoder as a text model, with the current options.
        counts: the keys that state the number of MTP blocks in the export.
        where: the model's location, for error messages.
    """
    # Writing the imported options in the same way as the current ones shows which keys jobs have changed.
    imported, seq_len = read_config(decoder_config(published, where=where), where=where)
    before = write_config(imported, seq_len=seq_len, dtype=text_model["dtype"])
    changed_keys = {key for key in {*before, *text_model} if before.get(key) != text_model.get(key)}
    rope_keys = {key for key in text_model if key.startswith("rope_") or key == "partial_rotary_factor"}
    # A RoPE scaling that states no original length takes it from the context length, which may have changed.
    affects_scaling = imported.rope_scaling != "none" and "max_position_embeddings" in changed_keys
    if affects_scaling or changed_keys & rope_keys:  # these keys repeat each other, so they change together
        changed_keys |= rope_keys
    changes = {key: text_model.get(key) for key in sorted(changed_keys)}
    changes["tie_word_embeddings"] = text_model["tie_word_embeddings"]
    # Images need the RoPE sections for time, height and width, which a text model does not have.
    sections = {
        key: value
        for rope_key in ("rope_scaling", "rope_parameters")
        for key, value in (text_part_of(published).get(rope_key) or {}).items()
        if key.startswith("mrope_")
    }
    if sections and "rope_parameters" in changes:
        changes["rope_parameters"] = {**text_model["rope_parameters"], **sections}
        changes["rope_scaling"] = changes["rope_parameters"]
    changes |= counts

    content = without_mtp_count(published)
    has_text_config = isinstance(content.get("text_config"), Mapping)
    text_config = content["text_config"] if has_text_config else content
    text_config.update(changes)
    # Some files repeat the decoder's keys at the top level, and the multimodal class ties the embeddings.
    content.update({key: changes[key] for key in changes if key in content or key == "tie_word_embeddings"})
    content["dtype"] = text_model["dtype"]
    for part in (content, text_config):
        part.update({key: text_model["dtype"] for key in _DTYPE_KEYS if key in part})
        part.pop("quantization_config", None)
    return content
