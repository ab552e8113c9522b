"""Checks and narrow configs that the trials of custom layers and of whole custom models share."""

import contextlib
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from tokenmill.errors import ConfigError
from tokenmill.models.transformer_config import TransformerConfig

__all__: list[str] = []

_NARROW_WIDTHS = (64, 256, 1024)
"""Widths to try in turn; a layer's own options, such as the size of its heads, may rule out the first."""
_NARROW_HEADS = 4


@contextlib.contextmanager
def refusing_random_numbers(refuse: Callable[..., ConfigError]) -> Iterator[None]:
    """Raise ``refuse(what, fix=…)`` if the code within advances a global random number generator.

    Equal results of two passes prove nothing: stochastic depth seldom drops a block.
    """
    before = _read_random_states()
    yield
    if _read_random_states() != before:
        fix = "leave out dropout and noise: recomputation and resumed runs would draw other numbers"
        raise refuse("draws random numbers in its forward pass", fix=fix)


def _read_random_states() -> tuple[object, ...]:
    of_numpy: Any = np.random.get_state()
    return torch.get_rng_state().tolist(), random.getstate(), of_numpy[1].tobytes(), of_numpy[2:]


def list_unregistered(module: nn.Module) -> list[str]:
    """Return the names of the tensors that a module or its parts keep in plain attributes."""
    attributes = (each for part in module.modules() for each in vars(part).items())
    return list(dict.fromkeys(name for name, value in attributes if isinstance(value, Tensor)))


def list_narrow_models(config: TransformerConfig) -> Iterator[TransformerConfig]:
    """Yield models with the same blocks and smaller widths, the narrowest first."""
    for width in [width for width in _NARROW_WIDTHS if width < config.hidden_size]:
        sizes: dict[str, Any] = {"hidden_size": width}
        sizes["intermediate_size"] = min(config.intermediate_size, 2 * width)
        num_kv_heads = _NARROW_HEADS if config.num_kv_heads == config.num_heads else _NARROW_HEADS // 2
        heads = {"num_heads": _NARROW_HEADS, "num_kv_heads": num_kv_heads, "head_dim": width // _NARROW_HEADS}
        for changes in (sizes | heads, sizes):
            try:
                narrow = replace(config, **changes)
            except ConfigError:  # options such as rope_dim need the heads as they are
                continue
            yield narrow
            break
