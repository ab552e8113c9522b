"""Helpers that the trials of custom layers and of whole custom models share.

A trial runs custom code on the CPU before a job is queued, to find its mistakes. These helpers detect random
numbers and unregistered tensors, and shrink a model so that its trial is quick.
"""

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

_NARROW_WIDTHS = (64, 256, 1024)
"""The hidden sizes to try in turn. A layer's options, such as its head size, may rule out the first."""
_NARROW_HEADS = 4


@contextlib.contextmanager
def refusing_random_numbers(refuse: Callable[..., ConfigError]) -> Iterator[None]:
    """Raise ``refuse(what, fix=…)`` if the enclosed code advances a global random number generator.

    Comparing the results of two passes would not be enough, since stochastic depth seldom drops a block.
    """
    before = _read_random_states()
    yield
    if _read_random_states() != before:
        fix = "remove dropout and noise, since recomputation and resumed runs would draw different numbers"
        raise refuse("draws random numbers in its forward pass", fix=fix)


def _read_random_states() -> tuple[object, ...]:
    """Return the states of torch's, Python's and NumPy's global generators, in a comparable form."""
    numpy_state: Any = np.random.get_state()
    return torch.get_rng_state().tolist(), random.getstate(), numpy_state[1].tobytes(), numpy_state[2:]


def list_unregistered(module: nn.Module) -> list[str]:
    """Return the names of tensors that a module or its submodules keep in plain attributes."""
    attributes = (attribute for part in module.modules() for attribute in vars(part).items())
    return list(dict.fromkeys(name for name, value in attributes if isinstance(value, Tensor)))


def list_narrow_models(config: TransformerConfig) -> Iterator[TransformerConfig]:
    """Yield copies of a model's config with smaller hidden sizes, the narrowest first."""
    for width in [width for width in _NARROW_WIDTHS if width < config.hidden_size]:
        sizes: dict[str, Any] = {"hidden_size": width}
        sizes["intermediate_size"] = min(config.intermediate_size, 2 * width)
        num_kv_heads = _NARROW_HEADS if config.num_kv_heads == config.num_heads else _NARROW_HEADS // 2
        heads = {"num_heads": _NARROW_HEADS, "num_kv_heads": num_kv_heads, "head_dim": width // _NARROW_HEADS}
        # Shrink the attention heads too if the config allows that.
        for changes in (sizes | heads, sizes):
            try:
                narrow = replace(config, **changes)
            except ConfigError:  # options such as rope_dim may need the original heads
                continue
            yield narrow
            break
