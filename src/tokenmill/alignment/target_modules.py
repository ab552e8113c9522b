r"""Select the matrices that get LoRA adapters by PEFT's ``target_modules``.

A pattern selects a module whose name ends with it, or which it matches in full as a regular expression. The
names are those of an exported adapter, and one module may hold several of tokenmill's matrices::

    pattern               module                             matrices
    q_proj                model.layers.0.self_attn.q_proj    layers.0.attention.query.weight
    .*\.h\.3\..*c_attn    transformer.h.3.attn.c_attn        the query, key and value of layers.3.attention

``load_chunk`` adds the adapters, and the plan counts them.
"""

import functools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

import torch

from tokenmill.alignment.adapter_embeddings import EMBED, HEAD
from tokenmill.alignment.adapter_experts import is_routed, is_router, name_in_memory
from tokenmill.alignment.configs import LoraConfig
from tokenmill.alignment.lora import adaptable_layers, replicated_layers
from tokenmill.alignment.lora_experts import list_expert_matrices
from tokenmill.alignment.lora_targets import name_layer
from tokenmill.config.values import nearest
from tokenmill.errors import ConfigError
from tokenmill.models.huggingface.families import family_of, tensor_table
from tokenmill.models.huggingface.variants import multimodal_name
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig

_ALL_LINEAR = "all-linear"
_WITHOUT_LINEAR_ROUTER = ("gpt_oss", "qwen3_5_moe_text")
"""The families whose routers PEFT's ``all-linear`` leaves out."""
_WHERE = "lora.target_modules"

_Kind = Literal["linear", "router", "routed", "embed", "head"]


@dataclass(frozen=True, kw_only=True)
class _Module:
    """A module of the model in transformers."""

    names: tuple[str, ...]
    """Its name in an adapter, and then any other name that it has in the weight files."""
    kind: _Kind
    matrices: tuple[str, ...]
    """tokenmill's names of the matrices that it holds."""
    is_in_all_linear: bool


def find_targets(
    config: TransformerConfig, lora: LoraConfig, *, is_multimodal: bool | None = None
) -> frozenset[str]:
    """Return the names of the matrices that get adapters by ``lora.target_modules`` and ``lora.experts``.

    Args:
        config: the model's architecture.
        lora: the options, which ``check_targets`` checks.
        is_multimodal: whether the model is the decoder of a multimodal model, which has other module names. A
            plan does not know this, and passes None.
    """
    modules = _choose_names(config, lora, is_multimodal)
    matched = _select(modules, lora.target_modules, lora)
    targets = {name for module in matched if module.kind in ("linear", "router") for name in module.matrices}
    if not lora.experts:
        return frozenset(targets)
    # Patterns that name routed experts choose the blocks. The experts of a block are adapted together.
    routed = {name for module in modules if module.kind == "routed" for name in module.matrices}
    named = {name for module in matched if module.kind == "routed" for name in module.matrices}
    named_blocks = {name.rpartition(".")[0] for name in named}
    targets |= {name for name in routed if not named or name.rpartition(".")[0] in named_blocks}
    return frozenset(targets)


def check_targets(
    config: TransformerConfig, lora: LoraConfig, *, is_multimodal: bool | None = None
) -> list[str]:
    """Check ``lora.target_modules``, and return any warnings. The arguments are as in ``find_targets``.

    Raises:
        ConfigError: no pattern selects a module, or a selected module cannot get an adapter.
    """
    modules = _choose_names(config, lora, is_multimodal)
    unmatched = []
    for pattern in lora.target_modules:
        matched = _select(modules, [pattern], lora)
        if matched:
            _check_matched(pattern, matched, lora)
        else:
            unmatched.append(pattern)
    if not unmatched:
        return []
    linear = [module for module in modules if module.kind in ("linear", "router")]
    known = sorted({module.names[0].rpartition(".")[2] for module in linear})
    if len(unmatched) < len(lora.target_modules):  # PEFT accepts this, so that one list fits several families
        return [
            f"{_WHERE}: no module that can take an adapter matches {', '.join(unmatched)}. The model has "
            f"{', '.join(known)}"
        ]
    fix = nearest(unmatched[0], known) or "--lora-target-modules all-linear"
    if {name_layer(name) for module in linear for name in module.matrices}.issuperset(unmatched):
        fix = f"these are tokenmill's names for layers, so use --set lora.layers=[{','.join(unmatched)}]"
    example = f", or a regular expression for a whole name such as {linear[0].names[0]}" if linear else ""
    raise ConfigError(
        "no module that can take an adapter has such a name",
        where=_WHERE,
        expected=(", ".join(known) or "none") + example,
        got=", ".join(unmatched),
        fix=fix,
    )


def _check_matched(pattern: str, matched: Sequence[_Module], lora: LoraConfig) -> None:
    """Raise ConfigError unless the modules that a pattern selects can get adapters."""
    for module in matched:
        if module.kind in ("embed", "head"):
            raise ConfigError(
                f"{pattern} selects {module.names[0]}, which can be trained in full but takes no adapter",
                where=_WHERE,
                fix=f"leave that module out; to train it, add --set lora.modules_to_save=[{module.kind}]",
            )
        if module.kind == "router" and lora.dropout:
            raise ConfigError(
                f"{pattern} selects a router, whose adapter PEFT could not load with dropout",
                where=_WHERE,
                fix="--lora-dropout 0",
            )
    if not lora.experts and all(module.kind == "routed" for module in matched):
        what = f"in this model, {pattern} selects only routed experts"
        raise ConfigError(what, where=_WHERE, fix="add --lora-experts")


def _select(modules: Sequence[_Module], patterns: Sequence[str], lora: LoraConfig) -> list[_Module]:
    """Return the modules that any of the patterns selects."""

    def is_selected(module: _Module, pattern: str) -> bool:
        if pattern.lower() == _ALL_LINEAR:
            # PEFT adapts a router as a parameter, which cannot have dropout.
            return module.is_in_all_linear and not (module.kind == "router" and lora.dropout)
        return any(name.endswith(f".{pattern}") or re.fullmatch(pattern, name) for name in module.names)

    return [module for module in modules if any(is_selected(module, pattern) for pattern in patterns)]


def _choose_names(
    config: TransformerConfig, lora: LoraConfig, is_multimodal: bool | None
) -> Sequence[_Module]:
    """Return the model's modules. If ``is_multimodal`` is None, use the names that more patterns match."""
    if is_multimodal is not None:
        return _list_modules(config, config.model_type, is_multimodal)
    text_only = _list_modules(config, config.model_type, False)
    if config.is_whole:  # such a model has its published names in any case
        return text_only
    return max(
        (text_only, _list_modules(config, config.model_type, True)),
        key=lambda modules: sum(bool(_select(modules, [pattern], lora)) for pattern in lora.target_modules),
    )


@functools.lru_cache(maxsize=8)
def _list_modules(config: TransformerConfig, model_type: str, is_multimodal: bool) -> tuple[_Module, ...]:
    """Return the modules that can take an adapter, the embedding and the output layer.

    ``model_type`` is part of the cache's key, since configs that differ only in it compare equal.
    """
    with torch.device("meta"):
        model = Transformer(config)
    layers = adaptable_layers(model) | replicated_layers(model)
    adaptable = {*(f"{name}.weight" for name in layers), *list_expert_matrices(model)}
    mixer = config.recurrent or config.attention_mixer
    refused = tuple(f"{mixer.module_name}.{name}.weight" for name in mixer.refused_by_peft)
    has_linear_router = config.is_whole or family_of(config) not in _WITHOUT_LINEAR_ROUTER
    rename = multimodal_name if is_multimodal else str

    # A tied output layer is in no weight file, and GPT-NeoX's files have another name for it.
    modules = [_Module(names=("lm_head",), kind="head", matrices=(HEAD,), is_in_all_linear=False)]
    for stored, kind, matrices in _list_stored_modules(config):
        if kind not in ("embed", "head") and matrices[0] not in adaptable:
            continue
        names = [name_in_memory(stored), stored] if kind in ("router", "routed") else [stored]
        if kind == "routed":  # transformers 5 stacks the experts in two parameters
            stack = "down_proj" if matrices[0].endswith(".down") else "gate_up_proj"
            names.insert(0, f"{names[0].partition('.experts.')[0]}.experts.{stack}")
        is_linear = kind == "linear" or (kind == "router" and has_linear_router)
        module = _Module(
            names=tuple(map(rename, dict.fromkeys(names))),
            kind=kind,
            matrices=matrices,
            is_in_all_linear=is_linear and not matrices[0].endswith(refused),
        )
        modules.append(module)
    return tuple(modules)


def _list_stored_modules(config: TransformerConfig) -> Iterator[tuple[str, _Kind, tuple[str, ...]]]:
    """Yield the module name and the kind of each exported tensor, and the parameters that it holds."""
    for stored, parts in tensor_table(config).items():
        if parts[0].expert:  # the first routed expert represents all, since they are adapted together
            continue
        kind: _Kind = "linear"
        if is_routed(config, parts[0]):
            kind = "routed"
        elif is_router(config, parts[0]):
            kind = "router"
        elif parts[0].name == EMBED:
            kind = "embed"
        elif parts[0].name == HEAD:
            kind = "head"
        yield stored.removesuffix(".weight"), kind, tuple(part.name for part in parts)
