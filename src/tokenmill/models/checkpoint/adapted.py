"""Write the index of an *adapted* checkpoint, which stores what LoRA has trained and refers to a base.

Its index lists every tensor of the merged model, so readers need not know how it is stored::

    adapter.layers.0.mlp.up.lora_a   boxes                  a factor, which ``Checkpoint.names`` hides
    model.layers.0.mlp.up.weight     from_base, factors     the base's tensor plus scale · B A
    model.norm.weight                from_base              the base's tensor
    model.embed.weight               boxes                  a tensor that was trained in full

An entry with ``nf4_dtype`` is first rounded to NF4 and back to that dtype, as QLoRA does.
``Checkpoint.read`` merges, and ``run_folder.files.bases`` finds the base.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from tokenmill import storage
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.lora_factors import find_factor_names
from tokenmill.models.tuning import Tuning
from tokenmill.parallel.devices import dtype_name
from tokenmill.run_folder.files.bases import digest_weights, record_base
from tokenmill.run_folder.files.checkpoint_index import (
    ADAPTER_PREFIX,
    CARRIED_KEY,
    CARRIED_PREFIX,
    INDEX_NAME,
    State,
    read_index,
)


@dataclass(frozen=True, kw_only=True)
class BaseWeights:
    """The weights that an adapted checkpoint takes from its base."""

    source: Checkpoint
    """The base, or a view of it that renames tensors."""
    folder: str
    """The folder in which readers will find the base. It may hold a copy of ``source``."""
    run_url: str
    """The run to which the adapted checkpoint belongs."""
    names: Mapping[str, str]
    """For each tensor of the model, its name in ``source``. A tensor that is stored takes precedence."""
    scale: float
    """The factor α / r of B A."""
    dropout: float = 0.0
    """The dropout with which the factors were trained, for the config of an exported adapter."""
    dtypes: Mapping[str, torch.dtype] = field(default_factory=dict)
    """The dtypes of the tensors that do not keep the one in ``source``."""
    nf4_dtypes: Mapping[str, torch.dtype] = field(default_factory=dict)
    """The matrices that are rounded to NF4, with the dtype to which they are dequantized."""
    has_carried: bool = True
    """Whether the model also has the carried tensors of ``source``."""


def name_stored(parameter: str) -> str:
    """Return the name under which an adapted checkpoint stores a trained parameter.

    >>> name_stored("layers.0.mlp.up.lora_a"), name_stored("embed.weight")
    ('adapter.layers.0.mlp.up.lora_a', 'model.embed.weight')
    """
    is_factor = parameter.endswith((".lora_a", ".lora_b"))
    return ADAPTER_PREFIX + parameter if is_factor else f"model.{parameter}"


def write_adapted_index(
    folder: str, state: State, shards: Sequence[Mapping[str, Any]], base: BaseWeights
) -> None:
    """Complete an adapted checkpoint. ``shards`` are its files, whose tensors ``name_stored`` has named."""
    source = base.source
    stored_names = {name for shard in shards for name in shard["tensors"]}
    names = dict(base.names)
    if base.has_carried and CARRIED_KEY in source.state.extra:
        names |= {name: name for name in source.names if name.startswith(CARRIED_PREFIX)}
        state = replace(state, extra={**state.extra, CARRIED_KEY: source.state.extra[CARRIED_KEY]})
    entries = {
        name: _describe_tensor(name, source_name, base, stored_names)
        for name, source_name in names.items()
        if name not in stored_names
    }
    record = {
        "sha256": digest_weights(read_index(storage.join(base.folder, INDEX_NAME))),
        "name": Tuning.from_extra(source.state.extra).describe(),
        "scale": base.scale,
        "dropout": base.dropout,
    }
    record_base(folder, base.folder, base.run_url)
    tensor_files.write_index(folder, state, shards, in_place=entries, base=record)


def _describe_tensor(
    name: str, source_name: str, base: BaseWeights, stored_names: set[str]
) -> dict[str, Any]:
    """Return the index entry of a tensor that is computed from the base."""
    entry: dict[str, Any] = {
        "shape": list(base.source.shape(source_name)),
        "boxes": [],
        "from_base": base.source.find_stored_name(source_name),
    }
    dtype = base.dtypes.get(name) or base.source.dtype(source_name)
    if name in base.nf4_dtypes:
        entry["nf4_dtype"] = dtype_name(base.nf4_dtypes[name])
    if factors := find_factor_names(ADAPTER_PREFIX + name.removeprefix("model."), stored_names):
        entry["factors"] = list(factors)
        dtype = torch.promote_types(dtype, torch.float32)  # bfloat16 would round a small change away
    return entry | {"dtype": dtype_name(dtype)}
