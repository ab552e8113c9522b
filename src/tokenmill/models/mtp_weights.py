"""Open a checkpoint with or without the parameters of its multi-token prediction (MTP) layers.

    carried tensors, published or trained ──with_mtp──► the parameters model.mtp.K.…
    the parameters model.mtp.K.…       ──without_mtp──► carried tensors

Training with MTP and drafting need the parameters. Every other job opens a model without them, so that they
take no memory, and passes them on as carried tensors (see ``carried``). Both functions return views, which
read a tensor only when it is asked for.
"""

import functools
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import ConfigError
from tokenmill.models.carried import PUBLISHED_PREFIX, TRAINED_PREFIX, Carried
from tokenmill.models.checkpoint.tensor_files import Checkpoint, Shape
from tokenmill.models.checkpoint.views import CheckpointView, ComputedTensor
from tokenmill.models.huggingface.carried_export import PublishedWeights, dequantise
from tokenmill.models.huggingface.convert import HfModel, check_names, shapes_of, split_tensor
from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.mtp_layouts import (
    DEEPSEEK_LAYOUT,
    QWEN_LAYOUT,
    count_decoder_blocks,
    find_copied_table,
    find_depths,
)
from tokenmill.models.huggingface.tensor_names import TensorPart
from tokenmill.models.huggingface.variants import UnstackedExperts, decoder_config, text_only_name
from tokenmill.models.huggingface.weight_files import RenamedWeights, WeightSource
from tokenmill.models.parameters import check_finite
from tokenmill.models.transformer_config import TransformerConfig

_MTP_STATE = re.compile(r"(model|optimizer\.\w+)\.mtp\.")
"""Matches the names of a checkpoint's MTP parameters and of their optimizer state."""
_Stored = tuple[str, tuple[TensorPart, ...]]
"""The name of a published tensor, and the parameters that it holds."""


def with_mtp(checkpoint: Checkpoint) -> Checkpoint:
    """Return a view of a checkpoint whose model has its MTP layers, as the parameters ``model.mtp.K.…``.

    The layers may have been trained by tokenmill, or published in the layout of DeepSeek or of Qwen3.5.
    Published layers are read as float32, and dequantized if necessary.

    Raises:
        ConfigError: the model has no MTP layers, or transformers runs it.
        FormatError: the published MTP tensors do not fit the model.
    """
    state = checkpoint.state
    if state.model.get("num_mtp_layers"):
        return checkpoint
    carried = Carried.from_state(state)
    _check_usable(carried, checkpoint.url, is_wrapped=bool(state.model.get("transformers")))
    sizes = {**state.model, "num_mtp_layers": carried.num_mtp_layers}
    tensors: dict[str, str | ComputedTensor] = {}
    if carried.is_mtp_trained:
        for name in checkpoint.names:
            tensors[name.replace(TRAINED_PREFIX, "model.", 1)] = name
    else:
        published = PublishedWeights(checkpoint)
        hidden_names = {PUBLISHED_PREFIX + name for name in find_depths(published.names, carried.config)}
        tensors |= {name: name for name in checkpoint.names if name not in hidden_names}
        layers = _PublishedLayers(published, carried.config, TransformerConfig(**sizes), checkpoint.url)
        tensors |= {f"model.{name}": tensor for name, tensor in layers.list_parameters()}
    rest = replace(carried, num_mtp_layers=0, is_mtp_trained=False)
    return CheckpointView(checkpoint, rest.add_to(replace(state, model=sizes)), tensors)


def without_mtp(checkpoint: Checkpoint) -> Checkpoint:
    """Return a view of a checkpoint whose model has no MTP layers, which are carried tensors instead.

    The carried tensors are the master weights, if the checkpoint has them.
    """
    state = checkpoint.state
    num_mtp_layers = state.model.get("num_mtp_layers")
    if not num_mtp_layers:
        return checkpoint
    stored_names = set(checkpoint.names)
    tensors = {name: name for name in checkpoint.names if not _MTP_STATE.match(name)}
    for name in checkpoint.names:
        if name.startswith("model.mtp."):
            parameter = name.removeprefix("model.")
            master = f"optimizer.master.{parameter}"
            tensors[TRAINED_PREFIX + parameter] = master if master in stored_names else name
    carried = replace(Carried.from_state(state), num_mtp_layers=num_mtp_layers, is_mtp_trained=True)
    sizes = {key: value for key, value in state.model.items() if key != "num_mtp_layers"}
    return CheckpointView(checkpoint, carried.add_to(replace(state, model=sizes)), tensors)


def read_folder_mtp(model: HfModel) -> tuple[TransformerConfig, Iterator[tuple[str, Tensor]]]:
    """Return the config of a Hugging Face model with its MTP layers, and their parameters ``mtp.K.…``.

    The parameters are float32, and are read one at a time. Raises the errors of ``with_mtp``.
    """
    carried, _ = model.find_carried()
    _check_usable(carried, model.folder_url, is_wrapped=model.config.transformers is not None)
    config = replace(model.config, num_mtp_layers=carried.num_mtp_layers)
    tensors = list(_PublishedLayers(model.files, carried.config, config, model.folder_url).list_parameters())
    return config, ((name, tensor.read_copy()) for name, tensor in tensors)


def _check_usable(carried: Carried, where: str, *, is_wrapped: bool) -> None:
    """Raise ``ConfigError`` unless a model carries MTP blocks that tokenmill can run."""
    if not carried.num_mtp_layers:
        raise ConfigError(
            "the model has no layers for multi-token prediction (MTP)",
            where=where,
            fix="use a model that was published or trained with MTP; "
            "if such a model was imported without its MTP layers, import it again",
        )
    if is_wrapped:
        raise ConfigError(
            "the layers for multi-token prediction (MTP) cannot be used in a model that transformers runs",
            where=where,
            fix="if tokenmill has the model's family, omit #implementation=transformers",
        )


class _PublishedLayers:
    """Computes MTP parameters from published tensors.

    Args:
        weights: the published tensors, which may include others than those of the MTP blocks.
        content: the published ``config.json``.
        config: the model, with its MTP layers.
        where: the model's location, for error messages.
    """

    def __init__(
        self, weights: WeightSource, content: Mapping[str, Any], config: TransformerConfig, where: str
    ) -> None:
        self._where = where
        self._first_layer = count_decoder_blocks(content)
        self._config = config
        self._shapes = shapes_of(config)
        self._family = FAMILIES[decoder_config(content, where=where)["model_type"]]
        # Present the tensors as those of an unquantized text model with a matrix for each expert.
        published = dequantise(weights, content, where=where)
        stored_names = {
            re.sub(r"^model\.(?=mtp\.)", "", text_only_name(name)): name
            for name in find_depths(published.names, content)
            if not find_copied_table(name) and not name.endswith("inv_freq")
        }
        self._weights: WeightSource = RenamedWeights(published, stored_names)
        if config.experts and self._family.experts and self._family.experts.experts:
            num_experts = config.experts.num_experts
            self._weights = UnstackedExperts(self._weights, num_experts=num_experts, where=self._where)

    def list_parameters(self) -> Iterator[tuple[str, ComputedTensor]]:
        """Yield each MTP parameter with its name.

        Raises:
            FormatError: published tensors are missing or unexpected.
        """
        is_qwen_layout = any(name.startswith("mtp.") for name in self._weights.names)
        layout = QWEN_LAYOUT if is_qwen_layout else DEEPSEEK_LAYOUT
        tables = [
            layout.table(self._config, self._family, depth, first_layer=self._first_layer)
            for depth in range(self._config.num_mtp_layers)
        ]
        expected_names = {name for table in tables for name in table}
        check_names(self._weights.names, expected_names, where=f"{self._where}, the MTP blocks")
        # A parameter is in one stored tensor, or in one for each expert.
        stored_by_parameter: dict[str, list[_Stored]] = defaultdict(list)
        for table in tables:
            for stored_name, parts in table.items():
                for part in parts:
                    stored_by_parameter[part.name].append((stored_name, parts))
        for name, stored in stored_by_parameter.items():
            read = functools.partial(self._read, name, stored)
            yield name, ComputedTensor(shape=self._shapes[name], dtype=torch.float32, read=read)

    def _read(self, name: str, stored: Sequence[_Stored], offset: Shape, shape: Shape) -> Tensor:
        """Read a piece of the parameter ``name``. Only the experts within the piece are read."""
        box = tuple(slice(first, first + size) for first, size in zip(offset, shape, strict=True))
        _, first_parts = stored[0]
        if first_parts[0].expert is None:
            return self._read_part(name, *stored[0])[box]
        return torch.stack([self._read_part(name, *expert)[box[1:]] for expert in stored[box[0]]])

    def _read_part(self, name: str, stored_name: str, parts: tuple[TensorPart, ...]) -> Tensor:
        """Return the part of a stored tensor that belongs to the parameter ``name``."""
        where = f"{self._where}, {stored_name}"
        value = check_finite(self._weights.read(stored_name), where=where)
        pieces = split_tensor(value, parts, self._shapes, where=where)
        return pieces[[part.name for part in parts].index(name)]
