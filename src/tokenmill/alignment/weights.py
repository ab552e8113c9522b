"""Load a checkpoint's weights into one rank's layers, and write them as a checkpoint again.

A *chunk* is the part of a model that one pipeline stage holds. A *box* is the rectangular part of a tensor
that one rank reads or writes.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

import torch
from torch import Tensor, nn

from tokenmill import storage
from tokenmill.alignment.configs import LoraConfig, ModelOptions
from tokenmill.alignment.lora import FrozenLinear, FrozenMatrix, adaptable_layers, replicated_layers
from tokenmill.alignment.lora_experts import (
    FrozenExperts,
    QuantizedExperts,
    freeze_experts,
    list_expert_matrices,
    replace_parameter,
)
from tokenmill.alignment.lora_targets import is_adapted
from tokenmill.alignment.target_modules import check_targets, find_targets
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.models.huggingface.convert import is_multimodal_decoder
from tokenmill.models.parameters import fill_buffers, placements, set_dtype
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import Group, barrier, gather_objects
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Shape, divide
from tokenmill.parallel.sharded_weights import ShardGroups, gathered_in_turn, shard_parameters
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State
from tokenmill.training.checkpointing.saving import local_buffers
from tokenmill.training.checkpointing.tokenizer_files import write_tokenizer_files
from tokenmill.training.mtp_options import MTP_WEIGHT

SCORE = "model.score.weight"
"""Name of the output layer of a reward model in its checkpoint."""
MAX_FILE_BYTES = 2_000_000_000


@dataclass(frozen=True, kw_only=True)
class Role:
    """The way a job uses a model: its output layer, and which of its weights are trained."""

    head: Literal["tokens", "reward", "value"] = "tokens"
    """The output at each position: the next token's log-probability, or a reward or value score."""
    learns: bool = False
    """Whether the model is trained."""
    lora: LoraConfig | None = None
    """LoRA options, if adapters are trained instead of the model's weights."""
    temperature: float = 1.0
    """The temperature by which the logits are divided."""
    mtp_depth: int = 0
    """The number of MTP layers that the model has, and that its backward passes train."""
    mtp_weight: float = MTP_WEIGHT
    """The weight of the MTP loss."""


class ScoreHead(nn.Module):
    """An output layer that gives one score per token. Tensor parallel ranks shard its inputs.

    Args:
        whole: the unsharded weight [1, H].
        layout: this rank's process groups.
    """

    def __init__(self, whole: Tensor, layout: Layout) -> None:
        super().__init__()
        self._part = slice(*divide(whole.shape[1], layout.tp.size, layout.tp.rank))
        self.weight = nn.Parameter(whole[:, self._part].clone())
        self.placements = {"weight": Placement(shape=tuple(whole.shape), offset=(0, self._part.start))}

    def forward(self, hidden_th: Tensor) -> Tensor:
        """Return this rank's partial sums [T] of the scores."""
        return hidden_th[:, self._part].to(self.weight.dtype) @ self.weight[0]


def load_chunk(
    model: Transformer,
    source: Checkpoint,
    options: ModelOptions,
    role: Role,
    *,
    groups: ShardGroups | None = None,
) -> Transformer:
    """Materialize a chunk from the meta device: load its weights, and add its adapters and score head.

    With ``groups`` the parameters are sharded, and the rank reads only its own rows.
    """
    device = model.layout.everyone.device
    dtype = getattr(torch, options.dtype)
    if role.head != "tokens":
        model.head = None
    fill_buffers(set_dtype(model, dtype), device)
    # With LoRA or NF4, replace the linear layers by frozen ones, which read their matrices themselves.
    adapted = _list_adapted(model, source, role.lora) if role.lora else frozenset()
    frozen: list[FrozenMatrix] = []
    if role.lora or options.nf4:
        frozen += _freeze_layers(model, source, adapted, nf4=options.nf4, is_deferred=groups is not None)
    has_experts = options.quantizes_experts or bool(role.lora and role.lora.experts)
    names = [name for name in list_expert_matrices(model) if has_experts or name in adapted]
    nf4_experts = options.nf4 and has_experts
    frozen += freeze_experts(model, names, source, nf4=nf4_experts, is_deferred=groups is not None).values()
    # Read the remaining tensors. Sharded parameters are read last, once all layers are in place.
    _read_buffers(model, source)
    if groups is None:
        _read_parameters(model, source)
        model.share_tied()
    # Mark the parameters that are trained, and add the new ones: adapters and the score head.
    saved = role.lora.saved_weights(is_tied=model.config.tied_embeddings) if role.lora else ()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(role.learns and (not role.lora or name in saved))
    for replaced in frozen:
        if role.lora and replaced.matrix_name in adapted:
            replaced.add_adapter(role.lora, options.seed)
    if role.head != "tokens" and model.chunk.has_head:
        weight = _score_weight(source, role, options.seed).to(
            device, torch.promote_types(dtype, torch.float32)
        )
        model.score = ScoreHead(weight, model.layout).requires_grad_(role.learns)
    if groups is not None:
        shard_parameters(model, placements(model), groups, functools.partial(_read_box, model, source))
    source.close()
    return model


def _list_adapted(model: Transformer, source: Checkpoint, lora: LoraConfig) -> frozenset[str]:
    """Return the names of the matrices that get adapters. They may include those of other chunks."""
    if lora.target_modules:
        is_multimodal = is_multimodal_decoder(source.state)
        check_targets(model.config, lora, is_multimodal=is_multimodal)
        return find_targets(model.config, lora, is_multimodal=is_multimodal)
    names = [f"{name}.weight" for name in adaptable_layers(model)]
    if lora.experts:
        names += list_expert_matrices(model)
    return frozenset(name for name in names if is_adapted(name, model.get_parameter(name).ndim, lora.layers))


def _freeze_layers(
    model: Transformer, source: Checkpoint, adapted: frozenset[str], *, nf4: bool, is_deferred: bool
) -> list[FrozenMatrix]:
    """Replace the linear layers by frozen ones, and return these. ``adapted`` is from ``_list_adapted``."""
    sharded = adaptable_layers(model)
    replicated = {
        name: layer for name, layer in replicated_layers(model).items() if f"{name}.weight" in adapted
    }
    frozen: list[FrozenMatrix] = []
    for name, layer in (sharded | replicated).items():
        is_nf4 = nf4 and name in sharded
        frozen.append(FrozenLinear(layer, name, source, model.layout, nf4=is_nf4, is_deferred=is_deferred))
        model.set_submodule(name, frozen[-1])
    return frozen


def _read_buffers(model: Transformer, source: Checkpoint) -> None:
    for name, buffer in model.named_buffers():
        if f"model.{name}" in source.names:
            buffer.copy_(source.read(f"model.{name}"))


def _read_parameters(model: Transformer, source: Checkpoint) -> None:
    values = model.state_dict()
    device = model.layout.everyone.device
    for name, place in placements(model).items():
        if (placeholder := values[name]).is_meta:
            values[name] = _read_box(model, source, name, place.offset, tuple(placeholder.shape)).to(
                device, placeholder.dtype
            )
    model.load_state_dict(values, assign=True)


def _read_box(model: Transformer, source: Checkpoint, name: str, offset: Shape, shape: Shape) -> Tensor:
    owner, _, parameter_name = name.rpartition(".")
    layer = model.get_submodule(owner)
    if isinstance(layer, FrozenMatrix) and parameter_name == "weight":
        values = layer.read_box(source, offset, shape)
    else:
        values = source.read(f"model.{model.tied.get(name, name)}", offset=offset, shape=shape)
    source.limit_mapped_memory()  # or the mapped pages would double the resident memory
    return values


def _score_weight(source: Checkpoint, role: Role, seed: int) -> Tensor:
    """Return the weight of the score head, from the checkpoint if that is a reward model.

    Otherwise a value head starts at zero, and a reward head as in arXiv:2009.01325, appendix B.1.
    """
    if SCORE in source.names:
        return source.read(SCORE)
    width: int = source.state.model["hidden_size"]
    if role.head == "value":
        return torch.zeros(1, width)
    return torch.empty(1, width).normal_(
        std=(width + 1) ** -0.5, generator=torch.Generator().manual_seed(seed)
    )


def merged_weights(model: Transformer, *, is_exact: bool = False) -> Iterator[tuple[str, Tensor, Placement]]:
    """Yield the name, values and placement of each weight, with the adapters merged.

    Only matrices with adapters or in NF4 are copied. Sharded parameters are gathered unit by unit, so all
    ranks must iterate to the end. With ``is_exact``, adapters are added on the CPU, in at least float32.
    """
    for name, weight, place in _gather_weights(model):
        if not isinstance(weight, FrozenMatrix):
            yield name, weight, place
        elif is_exact and weight.scale:
            yield name, weight.change().add_(weight.matrix().cpu()), place
        else:
            yield name, weight.merged(), place


def share_weights(model: Transformer, view: Transformer) -> None:
    """Give ``view``, a copy of the model on the meta device, the model's current weights for inference.

    Adapters are merged, except those of experts in NF4. All ranks must call this.
    """
    values = {}
    for name, weight, _ in _gather_weights(model):
        # Sampling does not use the MTP layers that SFT may train, or their copy of the embedding.
        if name.startswith("mtp"):
            continue
        if isinstance(weight, FrozenExperts) and weight.is_nf4:
            replace_parameter(view, name, QuantizedExperts(weight))
        else:
            values[name] = weight.merged() if isinstance(weight, FrozenMatrix) else weight
    view.load_state_dict(values, assign=True)


def _gather_weights(model: Transformer) -> Iterator[tuple[str, Tensor | FrozenMatrix, Placement]]:
    """Yield the checkpoint name, the values or the frozen module, and the placement of each weight.

    A module's parameters are whole only until the next item is requested.
    """
    places = placements(model)
    for names in gathered_in_turn(model):
        for name in names:
            owner, _, parameter_name = name.rpartition(".")
            layer = model.get_submodule(owner)
            if isinstance(layer, FrozenMatrix) and parameter_name == "weight":
                yield layer.matrix_name, layer, layer.place
            elif ".lora_" not in name:
                yield name, model.get_parameter(name).detach(), places[name]
    for held in local_buffers([model], model.layout):
        yield held.name.removeprefix("model."), held.values, held.placement


def owned(weights: Iterable[tuple[str, Tensor, Placement]], layout: Layout) -> Iterator[tuple[str, Box]]:
    """Yield the weights that this rank writes. The replicas of a weight take turns, to share the work."""
    for number, (name, values, place) in enumerate(weights):
        replicas = layout.expert_data if place.is_expert else layout.data
        if place.is_owner and number % replicas.size == replicas.rank:
            yield name, Box(values=values, offset=place.offset, global_shape=place.shape)


def write_weights(
    boxes: Iterable[tuple[str, Box]],
    folder: str,
    state: State,
    everyone: Group,
    tokenizer_files: Mapping[str, bytes] | None = None,
    carried_from: Checkpoint | None = None,
    read: Callable[[str], Tensor] | None = None,
) -> None:
    """Write a checkpoint without optimizer state. All ranks must call this, and it waits for them.

    The checkpoint also gets the carried tensors of ``carried_from``. ``read`` returns the values of boxes
    that are on the meta device, by their checkpoint names.
    """
    # The index is removed first and written last, so an interrupted write leaves no valid checkpoint.
    if everyone.rank == 0:
        storage.remove(storage.join(folder, INDEX_NAME))
    barrier(everyone)
    local_shards = [
        tensor_files.write_shard(folder, number * everyone.size + everyone.rank, part, read)
        for number, part in enumerate(_files(boxes))
    ]
    shards = [shard for rank_shards in gather_objects(local_shards, everyone) for shard in rank_shards]
    if everyone.rank == 0:
        shards += write_tokenizer_files(folder, tokenizer_files or {})
        tensor_files.write_index(folder, state, shards, carried_from=carried_from)
    barrier(everyone)


def _files(boxes: Iterable[tuple[str, Box]]) -> Iterator[dict[str, Box]]:
    """Group the boxes into files of about ``MAX_FILE_BYTES`` each, copying them to the CPU."""
    file_boxes = {}
    num_bytes = 0
    for name, box in boxes:
        file_boxes[f"model.{name}"] = box if box.values.is_meta else replace(box, values=box.values.cpu())
        num_bytes += box.values.nbytes
        if num_bytes >= MAX_FILE_BYTES:
            yield file_boxes
            file_boxes = {}
            num_bytes = 0
    if file_boxes:
        yield file_boxes
