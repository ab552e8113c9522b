"""Sizes of activations of models of growing width, after a few steps; for tools.compare.coordinate_check."""

import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.models.attention import Attention
from tokenmill.models.experts import Experts, Router
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.mamba import Mamba
from tokenmill.models.parameters import initialise
from tokenmill.models.transformer import MLP, Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.optimization.mup import mup_rules
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

BASE, HEAD_DIM = 64, 16
KINDS: tuple[type[nn.Module], ...] = (Attention, Mamba, MLP, Experts)
SCORES, ROUTER = "scores", "router scores"
Widths = Sequence[int]


def dense(width: int) -> TransformerConfig:
    """A decoder whose heads grow in number."""
    return TransformerConfig(
        vocab_size=8,  # few, so that tokens recur: overlaps of many by chance depend on the width
        hidden_size=width,
        num_layers=2,
        num_heads=width // HEAD_DIM,
        num_kv_heads=width // HEAD_DIM,
        head_dim=HEAD_DIM,
        intermediate_size=2 * width,
        tied_embeddings=False,
    )


def wide_heads(width: int) -> TransformerConfig:
    """A decoder whose heads grow in width."""
    num_heads = BASE // HEAD_DIM
    return replace(
        dense(width), num_heads=num_heads, num_kv_heads=num_heads // 2, head_dim=width // num_heads
    )


def experts(width: int) -> TransformerConfig:
    """A mixture of four experts."""
    return replace(dense(width), experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=width))


def mamba(width: int) -> TransformerConfig:
    """A model of Mamba-2 alone, whose heads grow in number."""
    sizes = MambaConfig(num_heads=2 * width // HEAD_DIM, head_dim=HEAD_DIM, state_size=16)
    return replace(dense(width), mamba=sizes, intermediate_size=0)


MODELS: Mapping[str, Callable[[int], TransformerConfig]] = {
    "dense": dense,
    "wide heads": wide_heads,
    "experts": experts,
    "mamba": mamba,
}


def with_mup(config: TransformerConfig) -> TransformerConfig:
    """The same sizes with muP."""
    is_wide = config.head_dim != HEAD_DIM
    return replace(config, mup_base_hidden_size=BASE, mup_base_head_dim=HEAD_DIM if is_wide else 0)


class Recorder:
    """Records a model's activations by type of layer; create it before training.

    For output-like layers it records the learned part before the softmax, (W - W at the start) x: the initial
    part shrinks like 1 / √k under muP and would hide the rest (arXiv:2203.03466, appendix D.2).
    """

    def __init__(self, model: Transformer) -> None:
        self._model, self._outputs = model, defaultdict[str, list[Tensor]](list)
        self._first: dict[nn.Module, Tensor] = {model: model.head_weight.detach().clone()}
        for module in model.modules():
            if isinstance(module, KINDS):
                module.register_forward_hook(self._of_layer)
            if isinstance(module, Router):
                self._first[module] = module.weight.detach().clone()
                module.register_forward_pre_hook(self._of_router)

    def _of_layer(self, module: nn.Module, _: Any, output: Tensor) -> None:
        self._outputs[type(module).__name__.lower()].append(output)

    def _of_router(self, module: nn.Module, inputs: tuple[Tensor]) -> None:
        assert isinstance(module, Router)
        learned = (module.weight - self._first[module]) / self._model.config.width_factor
        self._outputs[ROUTER].append(functional.linear(inputs[0], learned))

    @torch.no_grad()
    def means(self, ids: Tensor) -> dict[str, float]:
        """Kind -> mean absolute activation of all layers of that kind, in a pass over some ids."""
        self._outputs.clear()
        learned = self._model.head_weight - self._first[self._model]
        self._outputs["embedding"].append(self._model.embed(ids))
        self._outputs[SCORES].append(functional.linear(self._model(ids), learned))
        return {kind: torch.stack(values).abs().mean().item() for kind, values in self._outputs.items()}


def sizes(config: TransformerConfig, *, learning_rate: float, num_steps: int, seed: int) -> dict[str, float]:
    """Kind of layer -> mean absolute activation after some steps of AdamW on one batch."""
    model = Transformer(config)
    initialise(model, seed=seed)
    generator = torch.Generator().manual_seed(seed)
    ids = torch.randint(config.vocab_size, (4, 33), generator=generator)
    values = dict(model.named_parameters())
    optimizer = AdamW(values, OptimizerConfig(rules=mup_rules(config), weight_decay=0.0))
    recorder = Recorder(model)
    for _ in range(num_steps):
        model.zero_grad()
        loss = model.loss(model(ids[:, :-1]), ids[:, 1:]) / ids[:, 1:].numel()
        torch.autograd.backward(loss)
        gradients = {name: value.grad for name, value in values.items() if value.grad is not None}
        optimizer.step(gradients, learning_rate=learning_rate)
    return recorder.means(ids[:, :-1])


def measure(
    make: Callable[[int], TransformerConfig],
    widths: Widths,
    *,
    learning_rate: float,
    num_steps: int,
    seeds: Sequence[int],
) -> dict[str, list[float]]:
    """Kind of layer -> its size at every width: geometric mean over seeds."""
    result: dict[str, list[float]] = defaultdict(list)
    for width in widths:
        samples = [
            sizes(make(width), learning_rate=learning_rate, num_steps=num_steps, seed=seed) for seed in seeds
        ]
        for kind in samples[0]:
            result[kind].append(statistics.geometric_mean(each[kind] for each in samples))
    return dict(result)


def slope(widths: Widths, values: Sequence[float]) -> float:
    """Exponent b of the fit value = a · width^b, by least squares of logarithms."""
    x, y = [math.log(width) for width in widths], [math.log(value) for value in values]
    return statistics.linear_regression(x, y).slope
