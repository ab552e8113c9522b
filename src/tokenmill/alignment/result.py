"""Assemble the final weights of a fine-tuning run, at the precision in which they were trained.

A bfloat16 model is a rounded copy of the optimizer's master weights, and the updates of DPO and reinforcement
learning are often too small to show in it. The training loop therefore writes a result that is assembled
from::

    trained parameters       their master weights; each rank writes the rows that it holds
    frozen parameters        the checkpoint that training started from

A LoRA model stores only its trained parameters, and refers to that checkpoint (see ``adapted_models``).

No rank gathers master weights, except those of the LoRA factors. A *box* is the rectangular part of a
tensor that one rank writes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.alignment.lora import FrozenMatrix
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.weights import owned
from tokenmill.models.checkpoint.adapted import BaseWeights
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.lora_factors import find_factor_names
from tokenmill.models.parameters import placements
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import Group, all_reduce, gather_objects
from tokenmill.parallel.layout import Placement
from tokenmill.parallel.sharded_weights import gathered_in_turn
from tokenmill.training.checkpointing.masters import MASTER_PREFIX, exact_name, read_exact
from tokenmill.training.checkpointing.saving import LocalTensor, boxes_of, local_buffers, tensors_to_write


def local_parameters(model: ExampleModel) -> list[LocalTensor]:
    """Return this rank's shards of the trained parameters, taken from the model and not the optimizer."""
    held = []
    for buckets in model.buckets:
        for name, rows in buckets.rows.items():
            values, placement, replicas = buckets.held(name)
            exact = values.to(torch.promote_types(values.dtype, torch.float32))
            stored = f"model.{rows.stored_name}"
            held.append(LocalTensor(name=stored, values=exact, placement=placement, replicas=replicas))
    return held


class TunedWeights:
    """This rank's part of the final weights of a fine-tuning run.

    The constructor, ``describe_base`` and iterating over ``complete`` are collectives.

    Args:
        model: the trained model.
        held: this rank's trained parameters and their optimizer state.

    Attributes:
        learned: the box that this rank writes of each trained parameter, by name. Adapters are not merged.
    """

    def __init__(self, model: ExampleModel, held: Sequence[LocalTensor]) -> None:
        self._model = model
        self._exact = _prefer_masters(held)
        self.learned = boxes_of(tensors_to_write(self._exact), copy=False)
        self._factors = {
            name: factor for chunk in model.chunks for name, factor in self._gather_factors(chunk)
        }

    def complete(self) -> Iterator[tuple[str, Box]]:
        """Yield the boxes that this rank writes of a model without adapters."""
        yield from self.learned.items()
        for chunk in self._model.chunks:
            quantized = {layer.matrix_name for layer in _frozen_layers(chunk) if layer.is_nf4}
            for name, box in owned(_frozen_weights(chunk), chunk.layout):
                # The trained weights have learned to correct a quantized matrix, so keep its values.
                is_rounded = box.values.dtype == torch.bfloat16 and name not in quantized
                yield name, replace(box, values=self._read_source(name, box)) if is_rounded else box
        yield from self.buffers()

    def buffers(self) -> Iterator[tuple[str, Box]]:
        """Yield the boxes that this rank writes of the model's buffers."""
        for chunk in self._model.chunks:
            buffers = tensors_to_write(local_buffers([chunk], chunk.layout))
            for name, box in boxes_of(buffers, copy=False).items():
                yield name.removeprefix("model."), box

    def describe_base(self, folder: str, run_url: str) -> BaseWeights:
        """Describe how a LoRA model gets its frozen parameters from the base, which is in ``folder``."""
        model = self._model
        source = model.source
        lora = model.role.lora
        assert lora is not None
        layers = [layer for chunk in model.chunks for layer in _frozen_layers(chunk)]
        local_names = [f"model.{layer.matrix_name}" for layer in layers if layer.is_nf4]
        quantized = {name for names in gather_objects(local_names, model.layout.everyone) for name in names}
        is_policy = model.role.head == "tokens"
        names = {name: name for name in source.names if name.startswith("model.")}
        if not is_policy:
            names = {name: name for name in names if not name.startswith("model.head.")}
        dtypes = dict.fromkeys(quantized, model.dtype)
        if model.dtype == torch.bfloat16:
            # Undo the rounding, except where QLoRA has quantized the rounded values.
            names |= {name: exact_name(source, name) for name in names if name not in quantized}
        else:
            dtypes |= {name: model.dtype for name in names if source.dtype(name).is_floating_point}
        return BaseWeights(
            source=source,
            folder=folder,
            run_url=run_url,
            names=names,
            scale=lora.alpha / lora.rank,
            dropout=lora.dropout,
            dtypes=dtypes,
            nf4_dtypes=dict.fromkeys(quantized, model.dtype),
            has_carried=is_policy,
        )

    def squared_change(self) -> float:
        """Return this rank's share of ‖W − W₀‖², where W₀ are the weights that training started from."""
        total = 0.0
        for name, box in self.learned.items():
            if name not in self._factors:
                before = self._read_source(name, box).to(box.values.dtype)
                total += float(torch.linalg.vector_norm(before.sub_(box.values.cpu()))) ** 2
        for chunk in self._model.chunks:
            for layer in _frozen_layers(chunk):
                if layer.scale and layer.place.is_owner and _replicas_of(layer.place, chunk).rank == 0:
                    total += float(torch.linalg.vector_norm(self._adapter_change(layer))) ** 2
        return total

    def _read_source(self, name: str, box: Box) -> Tensor:
        """Read a rectangular part of the weights that training started from.

        For a bfloat16 model, the unrounded values are read if the checkpoint has them.
        """
        source = self._model.source
        shape = tuple(box.values.shape)
        if self._model.dtype == torch.bfloat16:
            return read_exact(source, f"model.{name}", box.offset, shape)
        values = source.read(f"model.{name}", offset=box.offset, shape=shape)
        source.close()
        return values

    def _adapter_change(self, layer: FrozenMatrix) -> Tensor:
        """Return this rank's shard of (α / r) B A, on the CPU."""
        names = find_factor_names(layer.matrix_name, self._factors)
        assert names is not None
        factor_b, factor_a = (self._factors[name] for name in names)
        return (layer.scale * factor_b) @ factor_a

    def _gather_factors(self, chunk: Transformer) -> Iterator[tuple[str, Tensor]]:
        """Yield a chunk's LoRA factors on the CPU, assembled from the rows of all data parallel ranks."""
        if not any(layer.scale for layer in _frozen_layers(chunk)):
            return
        local_rows = {item.name: item for item in self._exact}
        places = placements(chunk)
        for names in gathered_in_turn(chunk):
            for name in (name for name in names if ".lora_" in name):
                rows = local_rows[name]
                # Each rank fills in its own rows, and the all-reduce sums the rows into the whole factor.
                factor = rows.values.new_zeros(chunk.get_parameter(name).shape)
                if rows.replicas.rank == 0:
                    sides = zip(rows.placement.offset, places[name].offset, rows.values.shape, strict=True)
                    box = tuple(slice(first - origin, first - origin + size) for first, origin, size in sides)
                    factor[box] = rows.values
                yield name, all_reduce(factor, _replicas_of(places[name], chunk)).cpu()


def _prefer_masters(held: Sequence[LocalTensor]) -> list[LocalTensor]:
    """Return each parameter's master weights, or its values if it has none, under its model name."""
    stored = {item.name for item in held}
    exact = []
    for item in held:
        name = item.name.removeprefix(MASTER_PREFIX).removeprefix("model.")
        wanted = MASTER_PREFIX + name if MASTER_PREFIX + name in stored else f"model.{name}"
        if item.name == wanted:
            exact.append(replace(item, name=name))
    return exact


def _frozen_layers(chunk: Transformer) -> list[FrozenMatrix]:
    return [layer for layer in chunk.modules() if isinstance(layer, FrozenMatrix)]


def _replicas_of(place: Placement, chunk: Transformer) -> Group:
    """Return the data parallel ranks that hold the same shard of a parameter."""
    return chunk.layout.expert_data if place.is_expert else chunk.layout.data


def _frozen_weights(chunk: Transformer) -> Iterator[tuple[str, Tensor, Placement]]:
    """Yield the name, values and placement of each frozen parameter.

    This is a collective, so all ranks must iterate to the end.
    """
    places = placements(chunk)
    for names in gathered_in_turn(chunk):
        for name in names:
            owner, _, parameter_name = name.rpartition(".")
            layer = chunk.get_submodule(owner)
            if isinstance(layer, FrozenMatrix) and parameter_name == "weight":
                yield layer.matrix_name, layer.matrix(), layer.place
                continue
            parameter = chunk.get_parameter(name)
            if not parameter.requires_grad:
                yield name, parameter.detach(), places[name]
