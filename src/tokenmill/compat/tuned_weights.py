"""Read a fine-tuned model's weights from the model itself, not from the optimizer's master weights.

Deprecated: use ``tokenmill.alignment.result.TunedWeights``, which has the master weights.
"""

from collections.abc import Iterator

import torch
from torch import Tensor

from tokenmill.alignment.lora import FrozenMatrix
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.parameters import placements
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.layout import Placement
from tokenmill.parallel.sharded_weights import gathered_in_turn


def adapter_weights(model: Transformer) -> Iterator[tuple[str, Tensor, Placement]]:
    """Yield the name, values and placement of each trainable parameter, with adapters unmerged.

    All ranks must call this, as for ``merged_weights``.
    """
    places = placements(model)
    for names in gathered_in_turn(model):
        found = ((name, model.get_parameter(name)) for name in names)
        yield from ((name, value.detach(), places[name]) for name, value in found if value.requires_grad)


def squared_change(model: Transformer, source: Checkpoint) -> float:
    """Return this rank's share of ‖W − W₀‖², where W₀ are the weights in ``source``.

    All ranks must call this, as for ``merged_weights``.
    """
    total = 0.0
    for name, values, placement in adapter_weights(model):
        layer_name, _, parameter_name = name.rpartition(".")
        layer = model.get_submodule(layer_name)
        lora_layer = layer if isinstance(layer, FrozenMatrix) and parameter_name == "lora_b" else None
        weight_placement = placement if lora_layer is None else lora_layer.place
        replicas = model.layout.expert_data if placement.is_expert else model.layout.data
        # Count each weight on one rank only. A LoRA layer is counted once, at its lora_b.
        if replicas.rank or not weight_placement.is_owner or parameter_name == "lora_a":
            continue
        if lora_layer is not None:
            change = lora_layer.change()
        else:  # compare with the weights that the training run started from
            stored_name = f"model.{model.tied.get(name, name)}"
            shape = tuple(values.shape)
            before = source.read(stored_name, offset=placement.offset, shape=shape).to(values.dtype)
            source.close()
            change = before.sub_(values.cpu())
        norm = torch.linalg.vector_norm(change, dtype=torch.promote_types(change.dtype, torch.float32))
        total += float(norm) ** 2
    return total
