"""Convert the LoRA factors of routers and routed experts to and from PEFT's format, for ``adapters``.

transformers 5 stacks the experts of a block in two parameters, and PEFT adapts them, and the router's
matrix, as ``target_parameters``. With E experts of width F, the hidden size H and the rank r::

    parameter               PEFT's module         lora_A      lora_B
    experts.gate_up_proj    experts.base_layer    [E·r, H]    [2F, E·r]
    experts.down_proj       experts               [E·r, F]    [H, E·r]

The change to expert e is (α / r) · B[:, e::E] · A[e·r : (e+1)·r]. So the rows of A are grouped by expert, but
the columns of B are interleaved. The gate's rows come first in B, except in gpt-oss, where the rows of gate
and up alternate. If only one of the two parameters has an adapter, its module is ``experts``.

Adapters that were made with transformers 4 have one module for each matrix of each expert, named as in the
model's weight files. They are read too.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from tokenmill.models.huggingface.families import tensor_table
from tokenmill.models.huggingface.tensor_names import TensorPart
from tokenmill.models.lora_factors import find_factor_names
from tokenmill.models.transformer_config import TransformerConfig

PREFIX = "base_model.model."
"""The start of every key in an adapter's weights file."""
Factors = dict[str, tuple[Tensor, Tensor]]
"""The LoRA factors B and A for each of our weight matrices, by name. Merging adds B @ A to the matrix."""
Scale = Callable[[str, int], float]
"""A function that returns the LoRA scale, given the name of PEFT's target and its rank."""
_ROUTED = re.compile(r"layers\.\d+\.mlp\.(gate|up|down)")
_ROUTER = re.compile(r"layers\.\d+\.mlp\.router\.weight")


@dataclass(frozen=True, kw_only=True)
class _Stack:
    """A parameter of transformers that holds one or two matrices of all experts of a block."""

    experts: str
    """The name of the module that has the parameter."""
    matrices: tuple[str, ...]
    """Our names of the matrices: gate and up, or down."""
    is_interleaved: bool
    """Whether the outputs of the matrices alternate. Otherwise they are concatenated."""

    @property
    def parameter(self) -> str:
        return f"{self.experts}.gate_up_proj" if len(self.matrices) == 2 else f"{self.experts}.down_proj"

    @property
    def module(self) -> str:
        """PEFT's module if both stacks have adapters. It nests one wrapper in the other."""
        return f"{self.experts}.base_layer" if len(self.matrices) == 2 else self.experts


def is_routed(config: TransformerConfig, part: TensorPart) -> bool:
    """Return whether a tensor is a matrix of routed experts."""
    return config.experts is not None and _ROUTED.fullmatch(part.name) is not None


def is_router(config: TransformerConfig, part: TensorPart) -> bool:
    """Return whether a tensor is the matrix of a router."""
    return config.experts is not None and _ROUTER.fullmatch(part.name) is not None


def name_in_memory(stored_name: str) -> str:
    """Return the name that transformers 5 gives a module of an MoE layer when it loads the weight files.

    >>> name_in_memory("model.layers.0.block_sparse_moe.gate")
    'model.layers.0.mlp.gate'
    """
    return stored_name.replace(".block_sparse_moe.", ".mlp.")


def _list_stacks(config: TransformerConfig) -> list[_Stack]:
    stacks = {}
    for stored_name, (part, *_) in tensor_table(config).items():
        if not is_routed(config, part):
            continue
        layer = part.name.rpartition(".")[0]
        experts = name_in_memory(stored_name).partition(".experts.")[0] + ".experts"
        for matrices in ((f"{layer}.gate", f"{layer}.up"), (f"{layer}.down",)):
            stacks[matrices] = _Stack(experts=experts, matrices=matrices, is_interleaved=part.is_stacked)
    return list(stacks.values())


def stack_factors(
    config: TransformerConfig, ours: Mapping[str, Tensor]
) -> Iterator[tuple[str, str, Tensor, Tensor]]:
    """Yield PEFT's parameter name, module name, B and A for each stack of experts that has adapters."""
    for stack in _list_stacks(config):
        names = [pair for matrix in stack.matrices if (pair := find_factor_names(matrix, ours))]
        if not names:
            continue
        factors_b = [ours[name_b] for name_b, _ in names]
        # Join gate and up to [E, outputs, r], and then make the expert the fastest index of the columns.
        joined_b = torch.stack(factors_b, dim=2 if stack.is_interleaved else 1).flatten(1, 2)
        factor_a = ours[names[0][1]]
        yield stack.parameter, stack.module, joined_b.permute(1, 2, 0).flatten(1), factor_a.flatten(0, 1)


def take_expert_factors(
    config: TransformerConfig, shapes: Mapping[str, tuple[int, ...]], tensors: dict[str, Tensor], scale: Scale
) -> Factors:
    """Remove the factors of routed experts from an adapter's tensors, and return them stacked by expert.

    ``shapes`` has the shapes of the model's parameters. Tensors that do not fit them stay in ``tensors``.
    """
    factors: Factors = {}
    for stack in _list_stacks(config):
        factors |= _take_stack(stack, shapes[stack.matrices[0]], tensors, scale)
    # A matrix takes only one adapter, so the tensors of a second one are left over and reported.
    by_expert: dict[str, dict[int, tuple[Tensor, Tensor]]] = defaultdict(dict)
    for stored_name, (part, *_) in tensor_table(config).items():
        if part.expert is None or part.name in factors:
            continue
        module = stored_name.removesuffix(".weight")
        if pair := _take_pair(tensors, module, *shapes[part.name][1:]):
            factor_b, factor_a = pair
            by_expert[part.name][part.expert] = factor_b * scale(module, len(factor_a)), factor_a
    return factors | {name: _stack_experts(pairs, shapes[name]) for name, pairs in by_expert.items()}


def _take_stack(stack: _Stack, shape: tuple[int, ...], tensors: dict[str, Tensor], scale: Scale) -> Factors:
    """Remove the factors of one stack from the tensors, and return those of each of its matrices."""
    num_experts, num_rows, num_columns = shape
    num_matrices = len(stack.matrices)
    # The two stacks never have the same shape, so the shapes show which one a single adapter belongs to.
    for module in (stack.module, stack.experts):
        if pair := _take_pair(tensors, module, num_matrices * num_rows, num_columns, num_experts):
            break
    else:
        return {}
    factor_a = pair[1].view(num_experts, -1, num_columns)
    rank = factor_a.shape[1]
    joined_b = pair[0].view(-1, rank, num_experts).permute(2, 0, 1) * scale(stack.parameter, rank)
    if stack.is_interleaved:
        factors_b = [joined_b[:, first::num_matrices] for first in range(num_matrices)]
    else:
        factors_b = list(joined_b.chunk(num_matrices, dim=1))
    return {name: (factor_b, factor_a) for name, factor_b in zip(stack.matrices, factors_b, strict=True)}


def _take_pair(
    tensors: dict[str, Tensor], module: str, num_rows: int, num_columns: int, num_experts: int = 1
) -> tuple[Tensor, Tensor] | None:
    """Remove and return a module's B and A in float64, if they fit matrices of this size and number."""
    key_b, key_a = (f"{PREFIX}{module}.lora_{side}.weight" for side in "BA")
    if key_b not in tensors or key_a not in tensors or tensors[key_a].shape[1:] != (num_columns,):
        return None
    total_rank = len(tensors[key_a])
    if not total_rank or total_rank % num_experts or tensors[key_b].shape != (num_rows, total_rank):
        return None
    return tensors.pop(key_b).double(), tensors.pop(key_a).double()


def _stack_experts(
    pairs: Mapping[int, tuple[Tensor, Tensor]], shape: tuple[int, ...]
) -> tuple[Tensor, Tensor]:
    """Stack the factors B and A of single experts. Zeros stand in for a lower rank or a missing adapter."""
    num_experts, num_rows, num_columns = shape
    max_rank = max(len(factor_a) for _, factor_a in pairs.values())
    stacked_b = torch.zeros(num_experts, num_rows, max_rank, dtype=torch.float64)
    stacked_a = torch.zeros(num_experts, max_rank, num_columns, dtype=torch.float64)
    for expert, (factor_b, factor_a) in pairs.items():
        stacked_b[expert, :, : len(factor_a)] = factor_b
        stacked_a[expert, : len(factor_a)] = factor_a
    return stacked_b, stacked_a
