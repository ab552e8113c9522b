"""Map the tensors of a Hugging Face (HF) model to tokenmill's parameters.

``convert`` imports and exports weights by the table that ``tensor_table`` builds. One stored tensor may hold
several parameters, each described by a ``TensorPart``.

tokenmill's RoPE pairs dim i of a head with dim i + D/2 (kernels/rope.py). Families with interleaved or
partial RoPE store the rows of their query and key matrices in another order, which ``row_order`` gives.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tokenmill.models.huggingface.family import ExpertNames, Family
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.parameter_shapes import block_pieces, end_pieces
from tokenmill.models.transformer_config import TransformerConfig

_MAMBA = {
    "norm.weight": ("mamba_norm.weight",),
    "mixer.in_proj.weight": tuple(f"mamba.{name}.weight" for name in ("z", "x", "b", "c", "dt")),
    "mixer.conv1d.weight": tuple(f"mamba.conv_{name}.weight" for name in "xbc"),
    "mixer.conv1d.bias": tuple(f"mamba.conv_{name}.bias" for name in "xbc"),
    "mixer.A_log": ("mamba.a_log",),
    "mixer.D": ("mamba.d",),
    "mixer.dt_bias": ("mamba.dt_bias",),
    "mixer.norm.weight": ("mamba.norm",),
    "mixer.out_proj.weight": ("mamba.output.weight",),
}
"""The parameters that each HF tensor of a Mamba-2 block concatenates."""
_ROTATED = ("attention.query.", "attention.key.", "attention.query_norm.", "attention.key_norm.")
"""Prefixes of the parameters whose row order depends on RoPE."""


@dataclass(frozen=True, kw_only=True)
class TensorPart:
    """A tokenmill parameter, or one expert of it, within a stored tensor."""

    name: str
    expert: int | None = None
    """The expert's index, or None for the whole parameter."""
    order: tuple[int, ...] | None = None
    """For each row of a head, the index of that row in the stored head. None if the order is the same."""
    is_stacked: bool = False
    """Whether the stored tensor holds all experts, transposed, with its parts interleaved in the last dim."""
    is_fused: bool = False
    """Whether the stored tensor holds all experts, with its parts concatenated within each expert."""
    is_transposed: bool = False
    """Whether the stored matrix is [inputs, outputs]."""
    num_groups: int = 1
    """The number of groups that the stored rows form. Each group has an equal share of every part."""


def tensor_table(config: TransformerConfig, family: Family) -> dict[str, tuple[TensorPart, ...]]:
    """Return the parameters that each HF tensor holds, in order, by the tensor's name."""
    is_mamba = config.mamba is not None
    outside_blocks = {
        piece.name
        for piece in end_pieces(config, tp=1, has_embedding=True, has_head=True)
        if not piece.is_tied
    }
    table: dict[str, tuple[TensorPart, ...]] = {
        f"{hf_name}.{kind}": (TensorPart(name=f"{name}.{kind}"),)
        for hf_name, name in family.ends.items()
        for kind in ("weight", "bias")
        if f"{name}.{kind}" in outside_blocks
    }
    mamba_tensors = {
        hf_name: tuple(TensorPart(name=name) for name in names) for hf_name, names in _MAMBA.items()
    }
    for layer in range(config.num_layers):
        block = mamba_tensors.items() if is_mamba else block_table(config, family, layer)
        for hf_name, parts in block:
            table[f"{family.blocks}.{layer}.{hf_name}"] = tuple(
                replace(part, name=f"layers.{layer}.{part.name}") for part in parts
            )
    return table


def block_table(
    config: TransformerConfig, family: Family, layer: int
) -> Iterator[tuple[str, tuple[TensorPart, ...]]]:
    """Yield the HF name and the parts of each tensor of a block, for any family except Mamba-2."""
    shapes = {piece.name: piece.shape for piece in block_pieces(config, layer, tp=1, ep=1)}
    moe_modules = family.experts.modules if family.experts and config.has_experts(layer) else {}
    config = config.of_layer(layer)
    for hf_name, modules in {**family.modules, **moe_modules}.items():
        for kind in ("weight", "bias"):
            names = [f"{name}.{kind}" for name in modules]
            if names[0] not in shapes:
                continue
            # All parameters of one stored tensor share its layout, and differ in name and row order.
            layout = TensorPart(
                name="",
                is_transposed=family.is_transposed and len(shapes[names[0]]) == 2,
                num_groups=config.num_heads if family.interleaves_heads and len(names) > 1 else 1,
            )
            yield (
                f"{hf_name}.{kind}",
                tuple(replace(layout, name=name, order=row_order(name, config, family)) for name in names),
            )
    for hf_name, name in family.vectors.items():
        # ``scale`` is a buffer, so it is not among the parameters in ``shapes``.
        if name in shapes or (name == "scale" and config.block_scale):
            yield hf_name, (TensorPart(name=name),)
    if config.experts is None or family.experts is None or not config.has_experts(layer):
        return
    yield from _expert_parts(config.experts, family.experts)


def _expert_parts(config: ExpertsConfig, names: ExpertNames) -> Iterator[tuple[str, tuple[TensorPart, ...]]]:
    """Yield the HF name and the parts of each tensor of a block's router and experts."""
    yield f"{names.router}.weight", (TensorPart(name="mlp.router.weight"),)
    if config.has_biases:
        yield f"{names.router}.bias", (TensorPart(name="mlp.router.score_bias"),)
    if names.choice_bias:
        yield names.choice_bias, (TensorPart(name="mlp.router.bias"),)
    for hf_name, parameters in names.stacked.items():
        yield hf_name, tuple(TensorPart(name=name, is_stacked=True) for name in parameters)
    for hf_name, parameters in names.fused.items():
        yield hf_name, tuple(TensorPart(name=name, is_fused=True) for name in parameters)
    for expert in range(config.num_experts):
        for module, name in names.experts.items():
            yield f"{module.format(expert)}.weight", (TensorPart(name=name, expert=expert),)
    if config.shared_intermediate_size and names.shared:
        for kind, name in (("gate", "gate.weight"), ("up", "up.weight"), ("down", "down")):
            yield f"{names.shared}.{kind}_proj.weight", (TensorPart(name=f"mlp.shared.{name}"),)
    if config.has_shared_gate:
        yield f"{names.shared_gate}.weight", (TensorPart(name="mlp.shared.score"),)


def row_order(name: str, config: TransformerConfig, family: Family) -> tuple[int, ...] | None:
    """Return the stored index of each row of a head of the parameter ``name``.

    Returns None if the file has the rows in tokenmill's order.
    """
    if config.latent is None:
        order = head_order(config, family) if name.startswith(_ROTATED) else None
        if order and config.attention_gate and name.startswith("attention.query."):
            # The second half of such a head is its gate, whose rows are not reordered.
            return (*order, *range(config.head_dim, 2 * config.head_dim))
        return order
    # In latent attention, RoPE applies only to the rows that follow these unrotated rows.
    num_unrotated = {
        "attention.query.weight": config.head_dim - config.rope_dim,
        "attention.query_up.weight": config.head_dim - config.rope_dim,
        "attention.latent.weight": config.latent.rank,
    }
    if name not in num_unrotated or not family.rotates_neighbours:
        return None
    first = num_unrotated[name]
    end = first + config.rope_dim
    return (*range(first), *range(first, end, 2), *range(first + 1, end, 2))


def head_order(config: TransformerConfig, family: Family) -> tuple[int, ...] | None:
    """Return the stored index of each dim of an attention head, or None if the order is tokenmill's.

    >>> from tokenmill.models.huggingface.family_table import FAMILIES
    >>> from tokenmill.models.presets import preset
    >>> config = replace(preset("test", 96), rope_dim=4)
    >>> config.head_dim, head_order(config, FAMILIES["phi3"]), head_order(config, FAMILIES["glm4"])
    (8, (0, 1, 4, 5, 2, 3, 6, 7), (0, 2, 4, 5, 1, 3, 6, 7))
    """
    rope_dim = config.rope_dim or config.head_dim
    is_interleaved = family.rotates_neighbours
    if config.rope_scaling == "proportional" or (rope_dim == config.head_dim and not is_interleaved):
        return None
    # Find the stored dims of the two members of each rotated pair.
    pairs = range(rope_dim // 2)
    if is_interleaved:
        first_members = [2 * pair for pair in pairs]
        second_members = [2 * pair + 1 for pair in pairs]
    else:
        first_members = [*pairs]
        second_members = [pair + rope_dim // 2 for pair in pairs]
    # tokenmill has the members at the start of the two halves of the head. The unrotated dims fill up both.
    middle = rope_dim + (config.head_dim - rope_dim) // 2
    return (*first_members, *range(rope_dim, middle), *second_members, *range(middle, config.head_dim))
