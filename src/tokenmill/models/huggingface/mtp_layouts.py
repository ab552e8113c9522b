"""The names of multi-token prediction (MTP) blocks in Hugging Face folders.

Published models use two layouts. L is the number of the decoder's blocks, and K the depth, counted from 0:

    parameter            layout of DeepSeek and GLM            layout of Qwen3.5
    mtp.K.embed_norm     model.layers.L+K.enorm                mtp.pre_fc_norm_embedding
    mtp.K.hidden_norm    model.layers.L+K.hnorm                mtp.pre_fc_norm_hidden
    mtp.K.projection     model.layers.L+K.eh_proj              mtp.fc
    mtp.K.block          model.layers.L+K                      mtp.layers.K
    mtp.K.norm           model.layers.L+K.shared_head.norm     mtp.norm
    (the number)         num_nextn_predict_layers              mtp_num_hidden_layers

The first layout may also hold copies of the embedding and of the output layer. A family without a published
layout uses its names too, but in a separate file (see ``is_unlisted``). This module does not import torch.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.models.huggingface.family import Family
from tokenmill.models.huggingface.tensor_names import TensorPart, block_table
from tokenmill.models.parameter_shapes import mtp_pieces
from tokenmill.models.transformer_config import TransformerConfig

TABLE_COPIES = {"embed_tokens.weight": "embed.weight", "shared_head.head.weight": "head.weight"}
"""The parameter that each copy in an MTP block of DeepSeek's layout repeats, by its name within the block."""
COUNT_KEYS = ("num_nextn_predict_layers", "mtp_num_hidden_layers", "num_mtp_layers")
"""The keys of ``config.json`` that state the number of MTP blocks. transformers writes the last one."""
_BLOCK = re.compile(
    r"((?:model|language_model|transformer|gpt_neox|backbone)\.)*(layers|h)\.(?P<layer>\d+)\."
)
"""Matches the prefix of the tensors of a decoder's block."""
_OWN_MODULE = re.compile(r"((?:model|language_model)\.)*mtp(_\w+)?\.(layers\.(?P<depth>\d+)\.)?")
"""Matches the prefix of MTP tensors that have a module of their own, as in Qwen3.5's layout."""


@dataclass(frozen=True, kw_only=True)
class MtpLayout:
    """The names that one layout gives to the MTP tensors.

    In a name, ``{blocks}`` stands for the family's list of blocks, ``{layer}`` for L + K, and ``{depth}`` for
    K.
    """

    count_key: str
    """The key of ``config.json`` that states the number of MTP blocks."""
    block: str
    """The name of the decoder block."""
    modules: Mapping[str, str]
    """The name of each other module, by tokenmill's name."""

    def table(
        self, config: TransformerConfig, family: Family, depth: int, *, first_layer: int
    ) -> dict[str, tuple[TensorPart, ...]]:
        """Return the parameters that each stored tensor of one depth holds, by the tensor's name.

        ``first_layer`` is the number of the decoder's blocks in the files.
        """
        places = {"blocks": family.blocks, "layer": first_layer + depth, "depth": depth}
        parameters = {piece.name for piece in mtp_pieces(config, tp=1, ep=1)}
        table: dict[str, tuple[TensorPart, ...]] = {
            f"{hf_name.format(**places)}.{kind}": (TensorPart(name=f"mtp.{depth}.{name}.{kind}"),)
            for name, hf_name in self.modules.items()
            for kind in ("weight", "bias")
            if f"mtp.{depth}.{name}.{kind}" in parameters
        }
        for hf_name, parts in block_table(config.with_mtp_blocks, family, config.mtp_layers[depth]):
            table[f"{self.block.format(**places)}.{hf_name}"] = tuple(
                replace(part, name=f"mtp.{depth}.block.{part.name}") for part in parts
            )
        return table


DEEPSEEK_LAYOUT = MtpLayout(
    count_key="num_nextn_predict_layers",
    block="{blocks}.{layer}",
    modules={
        "embed_norm": "{blocks}.{layer}.enorm",
        "hidden_norm": "{blocks}.{layer}.hnorm",
        "projection": "{blocks}.{layer}.eh_proj",
        "norm": "{blocks}.{layer}.shared_head.norm",
    },
)
QWEN_LAYOUT = MtpLayout(
    count_key="mtp_num_hidden_layers",
    block="mtp.layers.{depth}",
    modules={
        "embed_norm": "mtp.pre_fc_norm_embedding",
        "hidden_norm": "mtp.pre_fc_norm_hidden",
        "projection": "mtp.fc",
        "norm": "mtp.norm",
    },
)


def choose_layout(config: TransformerConfig, family: Family) -> MtpLayout:
    """Return the layout in which an export writes a model's MTP parameters.

    Qwen3.5's layout has one projection for all depths, so it cannot hold several depths that were trained.
    """
    return QWEN_LAYOUT if family.has_delta_net and config.num_mtp_layers == 1 else DEEPSEEK_LAYOUT


def is_unlisted(name: str, family: Family | None) -> bool:
    """Return whether an export writes an MTP tensor to a file that its index does not list.

    vLLM refuses a further block after the decoder's last one, unless the family is published with such
    blocks. ``family`` is None for a model that only transformers knows, whose tensors stay as published.
    """
    return family is not None and not family.has_mtp_copies and _BLOCK.match(name) is not None


def export_table(config: TransformerConfig, family: Family) -> dict[str, tuple[TensorPart, ...]]:
    """Return the parameters that each exported MTP tensor holds, by the tensor's name."""
    layout = choose_layout(config, family)
    table: dict[str, tuple[TensorPart, ...]] = {}
    for depth, layer in enumerate(config.mtp_layers):
        table |= layout.table(config, family, depth, first_layer=config.num_layers)
        if family.has_mtp_copies:
            table |= {
                f"{family.blocks}.{layer}.{hf_name}": (TensorPart(name=find_table(config, name)),)
                for hf_name, name in TABLE_COPIES.items()
            }
    return table


def find_table(config: TransformerConfig, name: str) -> str:
    """Return the name under which ``embed.weight`` or ``head.weight`` is stored."""
    return "embed.weight" if config.tied_embeddings else name


def text_part_of(content: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the keys of a ``config.json`` that describe the decoder."""
    text_config = content.get("text_config")
    return {**content, **text_config} if isinstance(text_config, Mapping) else content


def count_decoder_blocks(content: Mapping[str, Any]) -> int:
    """Return the number of the decoder's blocks that a ``config.json`` states, or 0 if it states none."""
    values = text_part_of(content)
    count = values.get("num_hidden_layers") or values.get("n_layer")
    return count if isinstance(count, int) else 0


def count_declared_blocks(content: Mapping[str, Any]) -> int:
    """Return the number of MTP blocks that a ``config.json`` declares."""
    counts = [text_part_of(content).get(key) for key in COUNT_KEYS]
    return max((count for count in counts if isinstance(count, int)), default=0)


def find_depths(names: Iterable[str], content: Mapping[str, Any]) -> dict[str, int]:
    """Return the depth of each MTP tensor among the tensors of a folder, by the tensor's name.

    A block after the decoder's last one is an MTP block only if ``content``, the ``config.json``, declares
    it. A tensor that all depths share has the depth 0.
    """
    num_declared = count_declared_blocks(content)
    first_layer = count_decoder_blocks(content)
    depths = {}
    for name in names:
        own_module = _OWN_MODULE.match(name)
        block = _BLOCK.match(name)
        if own_module:
            depths[name] = int(own_module["depth"] or 0)
        elif block and 0 < first_layer <= int(block["layer"]) < first_layer + num_declared:
            depths[name] = int(block["layer"]) - first_layer
    return depths


def shift_block(name: str, shift: int) -> str:
    """Return the name of an MTP tensor in a model that has ``shift`` more blocks in its decoder.

    >>> shift_block("model.layers.46.enorm.weight", -6), shift_block("mtp.layers.0.mlp.gate.weight", -6)
    ('model.layers.40.enorm.weight', 'mtp.layers.0.mlp.gate.weight')
    """
    block = _BLOCK.match(name)
    if block is None:
        return name
    return f"{name[: block.start('layer')]}{int(block['layer']) + shift}{name[block.end('layer') :]}"


def find_copied_table(name: str) -> str:
    """Return the parameter of which an MTP tensor is a copy, or "" if the tensor is not a copy."""
    block = _BLOCK.match(name)
    return TABLE_COPIES.get(name[block.end() :], "") if block else ""


def without_mtp_count(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a ``config.json`` that declares no MTP blocks, also in its nested configs."""
    changed: dict[str, Any] = {}
    for key, value in content.items():
        if key in COUNT_KEYS and value:
            changed[key] = 0
        elif isinstance(value, Mapping):
            changed[key] = without_mtp_count(value)
    return {**content, **changed}
