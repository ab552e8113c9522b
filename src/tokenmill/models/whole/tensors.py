"""Name the tensors of a whole model in tokenmill's scheme, and bind them back into its module.

    embed.weight, head.weight    the token embedding and the output layer
    layers.N.…                   the tensors that only block N has, which form a unit of FSDP
    other.…                      all other tensors, including those that several blocks share

Sharding, checkpoints and LoRA replace parameters and layers. They do so in a tree of plain *holder* modules,
in which each tensor is held once. A *place* is an attribute of the real module that refers to a tensor.
Before each forward pass, ``Bindings`` puts the holders' current objects into all their places.
"""

import functools
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.base.internals import read_internal, require_internal
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import DimSlice
from tokenmill.parallel.tensor_parallel import ColumnLinear
from tokenmill.run_folder.files.checkpoint_index import STORED_DTYPES

EMBED = "embed.weight"
HEAD = "head.weight"

# The modules of this package use these private attributes, for which torch has no public API. Check them now.
for _attribute in (
    "_parameters",
    "_buffers",
    "_modules",
    "_non_persistent_buffers_set",
    "_forward_hooks",
    "_forward_pre_hooks",
):
    read_internal(nn.Module(), f"torch.nn.Module.{_attribute}", "whole models")
for _attribute in ("_base", "_backward_hooks", "_post_accumulate_grad_hooks"):
    require_internal(f"torch.Tensor.{_attribute}", "whole models")


@dataclass(frozen=True, kw_only=True)
class TensorPlace:
    """An attribute of a module that holds a tensor."""

    owner: nn.Module
    attribute: str
    path: str
    """The tensor's dotted name, from the root of the module."""

    @property
    def table(self) -> dict[str, Any]:
        """The dict in which torch keeps the tensor."""
        parameters: dict[str, Any] = self.owner._parameters
        return parameters if self.attribute in parameters else self.owner._buffers

    @property
    def value(self) -> Tensor:
        """The tensor that the attribute currently holds."""
        value: Tensor = self.table[self.attribute]
        return value

    @property
    def is_exact(self) -> bool:
        """Whether the tensor stays in at least float32."""
        return self.attribute in getattr(self.owner, "exact", ())

    @property
    def is_stored(self) -> bool:
        """Whether checkpoints hold the tensor. If not, it is a constant that the constructor computes."""
        is_storable = str(self.value.dtype).removeprefix("torch.") in STORED_DTYPES or self.value.is_meta
        return is_storable and self.attribute not in self.owner._non_persistent_buffers_set


def root_of(module: nn.Module) -> nn.Module:
    """Return the module at which tensor paths start: the wrapped model of transformers, or ``module``."""
    root: nn.Module = module._modules.get("published") or module
    return root


def blocks_of(module: nn.Module) -> list[nn.Module]:
    """Return the blocks in a module's ``layers``. A block that is used several times is listed each time."""
    layers: Any = module.layers
    return list(layers)


def list_places(root: nn.Module) -> Iterator[TensorPlace]:
    """Yield each module attribute that holds a parameter or a buffer, under each of its paths."""
    for prefix, owner in root.named_modules(remove_duplicate=False):
        for attribute, value in (*owner._parameters.items(), *owner._buffers.items()):
            if value is not None:
                yield TensorPlace(owner=owner, attribute=attribute, path=f"{prefix}.{attribute}".lstrip("."))


def name_tensors(module: nn.Module) -> dict[str, list[TensorPlace]]:
    """Return the module attributes that hold each stored tensor, by tokenmill's name for the tensor.

    A tied head has its own name.
    """
    root = root_of(module)
    block_numbers: dict[nn.Module, int] = {}
    for number, block in enumerate(blocks_of(module)):
        block_numbers.setdefault(block, number)
    # tokenmill's prefix for the path of each block.
    prefixes = {
        f"{path}.": f"layers.{block_numbers[submodule]}."
        for path, submodule in root.named_modules(remove_duplicate=False)
        if submodule in block_numbers
    }
    # Group the places by their tensor. The key is ``HEAD``, ``EMBED``, or the ``id`` of any other tensor.
    model: Any = module
    groups: dict[object, list[TensorPlace]] = defaultdict(list)
    for place in list_places(root):
        if place.owner is model.head and place.attribute == "weight":
            groups[HEAD].insert(0, place)
        elif place.value is model.embed.weight:
            groups[EMBED].append(place)
        elif place.is_stored:
            key = HEAD if place.value is model.head.weight else id(place.value)
            groups[key].append(place)
    named = {_name(key, places, prefixes): places for key, places in groups.items()}
    return dict(sorted(named.items(), key=lambda item: _unit_order(item[0])))


def _name(key: object, places: Sequence[TensorPlace], prefixes: dict[str, str]) -> str:
    """Return tokenmill's name for a tensor: ``layers.N.…`` if only one block has it, else ``other.…``."""
    if isinstance(key, str):
        return key
    split_paths = [_split_at_block(place.path, prefixes) for place in places]
    block_prefixes = {block_prefix for block_prefix, _ in split_paths}
    is_in_one_block = len(block_prefixes) == 1 and "" not in block_prefixes
    if is_in_one_block:
        return "".join(split_paths[0])
    return f"other.{places[0].path}"


def _split_at_block(path: str, prefixes: dict[str, str]) -> tuple[str, str]:
    """Split a path into tokenmill's prefix of its block and the rest. Outside blocks the prefix is ""."""
    end = path.find(".")
    while end >= 0:
        if path[: end + 1] in prefixes:
            return prefixes[path[: end + 1]], path[end + 1 :]
        end = path.find(".", end + 1)
    return "", path


def _unit_order(name: str) -> tuple[int, int]:
    """Return a sort key for the order: embedding, blocks by their index, other tensors, head."""
    section, second_component, *_ = name.split(".")
    block_index = int(second_component) if section == "layers" else 0
    return ("embed", "layers", "other", "head").index(section), block_index


@functools.lru_cache(maxsize=16)
def list_paths(config: TransformerConfig) -> dict[str, list[str]]:
    """Return the paths in the module of each stored tensor, by tokenmill's name.

    The paths of a tied head are listed under the embedding.
    """
    assert config.whole is not None
    named = name_tensors(config.whole.build_whole(config))
    paths = {name: [place.path for place in places] for name, places in named.items()}
    if config.tied_embeddings:
        paths[EMBED] += paths.pop(HEAD)
    return paths


def stored_shape(value: Tensor) -> tuple[int, ...]:
    """Return a tensor's shape in tokenmill, where a scalar has the shape [1] so that it can be sharded."""
    return tuple(value.shape) or (1,)


def is_learnt(name: str, value: Tensor) -> bool:
    """Return whether a tensor is held as a parameter. Frozen tensors are held as buffers."""
    return name in (EMBED, HEAD) or (isinstance(value, nn.Parameter) and value.requires_grad)


class Bindings:
    """The links between a model's tensors and the plain modules that own them under tokenmill's names.

    These plain modules are called holders. Sharding, checkpoints and LoRA replace tensors and layers in the
    holders, and ``bind`` puts the replacements into the model.

    Args:
        holders: the root of the holders. It gets meta tensors, except for the head, which is left to the
            caller.
        module: the custom module, or the adapter of a transformers model.

    Attributes:
        named: the module attributes that hold each tensor, by tokenmill's name.
        linear: the path in the module of each linear layer that the holders own as a whole layer, by
            tokenmill's name.
    """

    def __init__(self, holders: nn.Module, module: nn.Module) -> None:
        self.named = name_tensors(module)
        self.linear: dict[str, str] = {}
        # Each item is a dict and a key in the module, and the dict and key in a holder from which it is set.
        self._pairs: list[tuple[dict[str, Any], str, dict[str, Any], str]] = []
        root = root_of(module)
        constants = {
            (id(place.owner), place.attribute): place for place in list_places(root) if not place.is_stored
        }
        self._constants = [(place, place.value) for place in constants.values()]
        self._made_for: tuple[torch.device, torch.dtype] | None = None
        self._add_linear_layers(holders, root)
        for name, places in self.named.items():
            if name != HEAD and name.rpartition(".")[0] not in self.linear:
                self._add_tensor(holders, name, places)

    def _add_linear_layers(self, holders: nn.Module, root: nn.Module) -> None:
        """Replace the blocks' plain linear layers with tokenmill's, for LoRA, FP8 and fused gradients."""
        num_places = Counter(place.owner for places in self.named.values() for place in places)
        for name, places in self.named.items():
            place = places[0]
            layer = place.owner
            if not name.startswith("layers.") or place.attribute != "weight" or not _is_plain_linear(layer):
                continue
            layer_name = name.removesuffix(".weight")
            has_bias = f"{layer_name}.bias" in self.named
            is_block_itself = layer_name.count(".") < 2
            # The layer may appear at several paths, but it may share no tensor with any other module.
            has_only_own_tensors = num_places[layer] == (2 if has_bias else 1) * len(places)
            shares_weight = any(other.owner is not layer for other in places)
            if is_block_itself or not has_only_own_tensors or shares_weight:
                continue

            num_rows, num_columns = place.value.shape
            all_rows = DimSlice(size=num_rows, start=0, end=num_rows)
            replacement = ColumnLinear(num_columns, all_rows, bias=has_bias)
            vars(replacement).update(
                in_features=num_columns, out_features=num_rows, exact=getattr(layer, "exact", ())
            )
            holder, leaf = _holder_of(holders, layer_name)
            holder.add_module(leaf, replacement)
            self.linear[layer_name] = place.path.removesuffix(".weight")
            for weight_place in places:
                parent_path, _, attribute = weight_place.path.removesuffix(".weight").rpartition(".")
                parent = root.get_submodule(parent_path)
                self._pairs.append((parent._modules, attribute, holder._modules, leaf))

    def _add_tensor(self, holders: nn.Module, name: str, places: Sequence[TensorPlace]) -> None:
        holder, leaf = _holder_of(holders, name)
        value = places[0].value
        empty = torch.empty(stored_shape(value), dtype=value.dtype, device="meta")
        source: dict[str, Any]
        if is_learnt(name, value):
            holder.register_parameter(leaf, nn.Parameter(empty))
            source = holder._parameters
        else:
            holder.register_buffer(leaf, empty)
            source = holder._buffers
        if places[0].is_exact and name != EMBED:
            vars(holder)["exact"] = (*getattr(holder, "exact", ()), leaf)
        self._pairs += [(place.table, place.attribute, source, leaf) for place in places]

    def bind(self, head: Tensor, device: torch.device, dtype: torch.dtype) -> None:
        """Put the current tensors and layers into the module, with ``head`` as the weight of its head.

        The module's constants are moved to ``device``, and converted to ``dtype`` by ``cast_like_model``.
        """
        for table, attribute, source, leaf in self._pairs:
            table[attribute] = source[leaf]
        for place in self.named[HEAD]:
            place.table[place.attribute] = head
        if self._made_for == (device, dtype):
            return
        self._made_for = (device, dtype)
        with torch.inference_mode(mode=False):  # the constants may later be used in training
            for place, value in self._constants:
                place.table[place.attribute] = cast_like_model(value, place, dtype).to(device)


def cast_like_model(value: Tensor, place: TensorPlace, dtype: torch.dtype) -> Tensor:
    """Convert a tensor to the dtype that it has in a model that computes in ``dtype``.

    ``place`` is the module attribute that holds the tensor. It says whether the tensor stays in at least
    float32. Tensors that are not floating-point are returned unchanged.
    """
    if not value.is_floating_point():
        return value
    return value.to(torch.promote_types(dtype, torch.float32) if place.is_exact else dtype)


def _is_plain_linear(layer: nn.Module) -> bool:
    has_hooks = layer._forward_hooks or layer._forward_pre_hooks or "forward" in vars(layer)
    learns = all(value.requires_grad for value in layer.parameters())
    return type(layer) is nn.Linear and learns and not has_hooks


def _holder_of(holders: nn.Module, name: str) -> tuple[nn.Module, str]:
    """Return the holder for a dotted name, creating it if needed, and the last part of the name."""
    *parts, leaf = name.split(".")
    for part in parts:
        if part not in holders._modules:
            holders.add_module(part, nn.Module())
        holders = holders.get_submodule(part)
    return holders, leaf
