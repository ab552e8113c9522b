"""Open the checkpoint from which a training run with multi-token prediction (MTP) starts.

The checkpoint may have no MTP layers, or fewer than the run trains. The missing layers are presented as if
they were stored, with their initial values, so that pretraining and fine-tuning load them like all others.
"""

import functools
from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.models.carried import count_mtp_layers
from tokenmill.models.checkpoint.tensor_files import Checkpoint, Shape
from tokenmill.models.checkpoint.views import CheckpointView, ComputedTensor
from tokenmill.models.continued import check_mtp_depth
from tokenmill.models.mtp_weights import with_mtp, without_mtp
from tokenmill.models.parameters import draw_box, fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import Chunk


def with_mtp_depth(checkpoint: Checkpoint, depth: int, *, seed: int) -> Checkpoint:
    """Return a view of a checkpoint whose model has ``depth`` MTP layers as parameters.

    With a depth of 0, the checkpoint's MTP layers become carried tensors. New layers have the values that
    ``initialise`` gives them with ``seed``.

    Raises:
        ConfigError: the checkpoint has more MTP layers, or its model cannot have any.
    """
    if not depth:
        return without_mtp(checkpoint)
    config = replace(TransformerConfig(**checkpoint.state.model), num_mtp_layers=depth)
    num_stored = count_mtp_layers(checkpoint.state)
    check_mtp_depth(num_stored, depth, where=checkpoint.url)
    source = with_mtp(checkpoint) if num_stored else checkpoint
    if num_stored == depth:
        return source
    tensors: dict[str, str | ComputedTensor] = {name: name for name in source.names}
    tensors |= _list_new_tensors(config, num_stored, seed)
    state = replace(source.state, model={**source.state.model, "num_mtp_layers": depth})
    return CheckpointView(source, state, tensors)


def _list_new_tensors(
    config: TransformerConfig, first_depth: int, seed: int
) -> Iterator[tuple[str, ComputedTensor]]:
    """Yield the name and the initial values of each tensor of the MTP layers from ``first_depth`` on."""
    end = config.num_layers
    with torch.device("meta"):
        model = Transformer(
            config, chunk=Chunk(first_layer=end, end_layer=end, has_embedding=False, has_head=True)
        )
    fill_buffers(model, torch.device("cpu"))
    for depth in range(first_depth, config.num_mtp_layers):
        for name, value in model.mtp[depth].state_dict(prefix=f"mtp.{depth}.").items():
            read = functools.partial(_read_initial, model, name, value, seed)
            yield f"model.{name}", ComputedTensor(shape=tuple(value.shape), dtype=torch.float32, read=read)


def _read_initial(
    model: Transformer, name: str, value: Tensor, seed: int, offset: Shape, shape: Shape
) -> Tensor:
    """Return a piece of a tensor's initial values. Only buffers have theirs in ``value`` already."""
    if not value.is_meta:
        return value[tuple(slice(first, first + size) for first, size in zip(offset, shape, strict=True))]
    piece = torch.empty(shape, dtype=torch.float32)
    draw_box(model, name, piece, offset, seed=seed)
    return piece
