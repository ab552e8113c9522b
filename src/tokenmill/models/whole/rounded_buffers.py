"""Refuse custom code whose buffers, such as a table of RoPE angles, bfloat16 would round."""

import torch
from torch import nn

from tokenmill.errors import ConfigError
from tokenmill.models.layers.custom import build_on_cpu
from tokenmill.models.layers.measure import build_on_meta, list_blocks
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.kinds import OwnModule
from tokenmill.models.whole.stand_ins import on_cpu
from tokenmill.models.whole.tensors import list_places
from tokenmill.parallel.layout import Layout
from tokenmill.run_folder.files.checkpoint_index import State

TRAINING_REMEDY = "to accept the rounding: --set jobs.JOB.config.dtype=bfloat16"


def check_stored_buffers(state: State, remedy: str) -> None:
    """Run ``check_rounded_buffers`` on a checkpoint, unless it was trained with the rounded buffers."""
    if state.extra.get("config", {}).get("dtype") != "bfloat16":
        check_rounded_buffers(TransformerConfig(**state.model), remedy)


def check_rounded_buffers(config: TransformerConfig, remedy: str) -> None:
    """Raise ConfigError if bfloat16 changes a buffer of a model's custom module or custom layers.

    ``remedy`` says how to choose a dtype, for the suggested fix.
    """
    if isinstance(config.whole, OwnModule):
        with on_cpu():
            _check_module(config.whole.build_whole(config), remedy)
        return
    for kind in config.custom_layers:
        block = list_blocks(kind, config)[0]
        if next(build_on_meta(kind, config, block).buffers(), None) is not None:
            _check_module(build_on_cpu(kind, config, block, Layout.alone(), seed=block), remedy)


def _check_module(module: nn.Module, remedy: str) -> None:
    for place in list_places(module):
        value = place.value
        if isinstance(value, nn.Parameter) or place.is_exact or not value.is_floating_point():
            continue
        if not torch.allclose(value.bfloat16().to(value.dtype), value, rtol=0, atol=0, equal_nan=True):
            owner = type(place.owner).__name__
            raise ConfigError(
                "bfloat16, the default on GPUs, would round a buffer",
                where=f"{owner}.{place.attribute}",
                fix=f"to keep it in float32, add {place.attribute!r} to the tuple `exact` of the class "
                f"{owner}; {remedy}",
            )
