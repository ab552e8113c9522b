"""Read the router loss weights in a ``config.json``, and convert them for continued pretraining.

With L blocks that have experts, k active experts out of E, f
the share of tokens routed to an expert, and P its mean router probability, the balance losses are:

    tokenmill             balance_loss · Σ over blocks of the mean over sequences of (E / k) Σ f P
    router_aux_loss_coef  coefficient · E Σ f P, with f and P pooled over the batch and all blocks
    aux_loss_alpha        as tokenmill (arXiv:2412.19437, equations 17 to 20)

So ``router_aux_loss_coef`` has no exact counterpart in tokenmill, and training takes the nearest value.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.transformer_config import TransformerConfig

_LOSS_KEY = re.compile(r"(^|_)(aux|balance|balancing|z)_loss|^moe_loss_weight$")
"""Matches the config keys that hold the weight of a router loss, such as ``router_aux_loss_coef``."""
_EXPERTS_KEY = re.compile(r"(num|n|moe_num)(_local|_routed)?_experts")
"""Matches the config keys that hold the number of experts, such as ``num_local_experts``."""
_USUAL_BALANCE_LOSS = 0.01
"""The balance loss weight of a model that publishes none, as in tokenmill's presets."""
_USUAL_BIAS_RATE = 0.001
"""The bias update rate of a model that publishes none, from DeepSeek-V3 (arXiv:2412.19437, section 4.2)."""


def read_router_losses(theirs: Mapping[str, Any]) -> dict[str, float] | None:
    """Return the positive router loss weights in a ``config.json`` by key, or None if it has none."""
    found = {
        key: float(value)
        for key, value in theirs.items()
        if _LOSS_KEY.search(key) and type(value) in (int, float) and 0 < value < math.inf
    }
    return found or None


def convert_router_loss(key: str, weight: float, model: TransformerConfig) -> tuple[str, float]:
    """Return the ``ExpertsConfig`` option and value that best match a published router loss weight.

    The loss of an unknown key is assumed to be a mean over the blocks.
    """
    assert model.experts is not None
    num_blocks = max(1, model.num_layers - model.num_dense_layers)
    if "z_loss" in key:
        return "z_loss", weight / num_blocks
    if key == "aux_loss_alpha":
        return "balance_loss", weight
    if key == "router_aux_loss_coef":
        return "balance_loss", weight * model.experts.num_active / num_blocks
    return "balance_loss", weight / num_blocks


def find_balancing(model: TransformerConfig) -> dict[str, float]:
    """Return the ``ExpertsConfig`` options with which a published model is trained further.

    They apply its published router losses. If it has no balance loss, it gets the usual balancing.
    """
    experts = model.experts
    if experts is None or not (model.model_type or experts.published_losses):
        return {}
    losses = experts.published_losses or {}
    options = dict(convert_router_loss(key, weight, model) for key, weight in losses.items())
    if not _is_unbalanced(model):
        options.pop("balance_loss", None)
    elif "balance_loss" not in options:
        options |= _usual_balancing(experts)
    return {option: value for option, value in options.items() if not getattr(experts, option)}


def describe_unbalanced(model: TransformerConfig, prefix: str = "") -> tuple[str, ...]:
    """Return a tuple with a warning if a config has turned off the load balancing of a model's experts.

    Args:
        model: the model to pretrain.
        prefix: the dotted key of the training job's config, for the suggested fix. Empty if unknown.
    """
    if model.experts is None or not _is_unbalanced(model):
        return ()
    fix = _describe_fix(find_balancing(model) or _usual_balancing(model.experts), prefix)
    return (
        "the config gives the experts neither a balance loss nor a bias, so their load may become uneven. "
        f"To change that: {fix} (docs/reference/models.md)",
    )


def _is_unbalanced(model: TransformerConfig) -> bool:
    experts = model.experts
    if experts is None or model.num_dense_layers >= model.num_layers:
        return False
    return experts.num_active < experts.num_experts and not experts.balance_loss and not experts.bias_rate


def has_unbalanced_routers(model: TransformerConfig) -> bool:
    """Return whether transformers runs a model with experts, for which training has no balance loss."""
    if model.transformers is None:
        return False
    configs = list(_list_nested(json.loads(model.transformers.config)))
    expert_counts = [
        value
        for nested in configs
        for key, value in nested.items()
        if _EXPERTS_KEY.fullmatch(key) and isinstance(value, int)
    ]
    if not expert_counts:  # the model may have experts under a key that ``_EXPERTS_KEY`` misses
        return any(map(read_router_losses, configs))
    return max(expert_counts) > 1


def _list_nested(content: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield a config and all configs within it, such as ``text_config`` or DBRX's ``ffn_config``."""
    yield content
    for value in content.values():
        if isinstance(value, Mapping):
            yield from _list_nested(value)


def _describe_fix(options: Mapping[str, float], prefix: str) -> str:
    """Return the ``--set`` flags, or without ``prefix`` the recipe text, that set the expert options."""
    if prefix:
        start = f"--set {prefix}.model_changes.experts"
        return " ".join(f"{start}.{key}={_as_yaml(value)}" for key, value in options.items())
    values = ", ".join(f"{key}: {_as_yaml(value)}" for key, value in options.items())
    return f"in the training job's config, set model_changes: {{experts: {{{values}}}}}"


def _usual_balancing(experts: ExpertsConfig) -> dict[str, float]:
    if experts.score == "sigmoid":  # only such families can export a bias
        return {"bias_rate": _USUAL_BIAS_RATE}
    return {"balance_loss": _USUAL_BALANCE_LOSS}


def _as_yaml(value: float) -> str:
    """Format a number with three significant digits and no exponent, since YAML reads 1e-05 as text."""
    return f"{Decimal(f'{value:.3g}'):f}"
