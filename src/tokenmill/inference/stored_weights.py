"""Build a rank's shard of a stored model, one tensor at a time.

    checkpoint: only this rank's box ─┐
    external model: a whole tensor   ─┴──▶ the rank's device ──▶ cast, or quantized

``inference.loading`` and ``inference.stage`` call this module. A *box* is a rectangular slice of a tensor,
given by an offset and a shape. The model is built on the meta device and then filled, so ``load_part`` keeps
only one tensor at a time on the host, and a GPU never holds the whole unquantized model.
"""

import functools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.errors import FormatError
from tokenmill.inference.quantization.bfloat16_layers import Bfloat16Embedding, Bfloat16Linear
from tokenmill.inference.quantization.quantised import (
    QuantisedEmbedding,
    QuantisedLinear,
    head_kind,
)
from tokenmill.kernels.cpu.panels import PanelWeight
from tokenmill.kernels.sizes import BLOCK
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.config_checks import check_quantisable
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.mtp import MTPLayer
from tokenmill.models.parameters import check_finite, exact_names, fill_buffers, placements, set_dtype
from tokenmill.models.transformer import Transformer, with_shared_parts
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Chunk, Shape
from tokenmill.parallel.pipeline_parallel import chunks_of_rank
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear

BoxReader = Callable[[Shape, Shape], Tensor]
"""A function that reads the slice of a tensor with the given offset and shape."""
StoredTensors = Iterable[tuple[str, BoxReader]]
"""The name and the reader of each tensor of an unsharded model.

A reader is valid only until the next item is taken.
"""


def checkpoint_tensors(checkpoint: Checkpoint) -> StoredTensors:
    """Return readers for the model tensors of a checkpoint of any layout.

    Only the slices that are requested are read.
    """

    def read(key: str, offset: Shape, shape: Shape) -> Tensor:
        return check_finite(
            checkpoint.read(key, offset=offset, shape=shape), where=f"{checkpoint.url}, {key}"
        )

    keys = [key for key in checkpoint.names if key.startswith("model.")]
    return [(key.removeprefix("model."), functools.partial(read, key)) for key in keys]


def whole_tensors(tensors: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, BoxReader]]:
    """Wrap tensors that are already in memory as ``StoredTensors``."""
    for name, value in tensors:
        yield name, functools.partial(_box, value)


def _box(value: Tensor, offset: Shape, shape: Shape) -> Tensor:
    if tuple(value.shape) == shape:
        return value
    box = value[tuple(slice(start, start + size) for start, size in zip(offset, shape, strict=True))]
    return box.clone(memory_format=torch.contiguous_format)  # a view would keep the whole tensor alive


def load_part(
    config: TransformerConfig,
    tensors: StoredTensors,
    world: World,
    dtype: torch.dtype,
    weights: str = "",
    *,
    chunk: Chunk | None = None,
) -> Transformer:
    """Load this rank's shard of a model onto the world's device, with frozen weights.

    This is a collective call.

    Args:
        config: model config.
        tensors: the model's stored tensors.
        world: tensor and pipeline parallel ranks, or a world of one process.
        dtype: dtype of the weights that are not quantized.
        weights: quantization format of linear layers, as in ``EngineConfig``. The quantized values do not
            depend on the number of ranks.
        chunk: the layers to load. None loads the layers of the rank's pipeline stage.

    Raises:
        ConfigError: the model cannot be sharded over these ranks, or cannot be quantized.
        FormatError: a tensor is missing or damaged.
    """
    if config.whole is not None:
        config.whole.check_layout(tp=world.mesh.tp, pp=world.mesh.pp)
    layout = with_shared_parts(replace(Layout.of(world), uneven_heads=True), world, config)
    [chunk] = [chunk] if chunk else chunks_of_rank(config.num_layers, layout.pp)
    with torch.device("meta"):
        model = Transformer(config, layout, chunk)
    _fill(model, tensors, world.device, dtype, weights)
    return set_dtype(model, dtype).eval().requires_grad_(False)


def load_mtp_layers(
    target: Transformer, num_layers: int, tensors: StoredTensors, weights: str = ""
) -> list[MTPLayer]:
    """Load the first MTP layers of a model that was loaded without them, sharded as that model is.

    Only the tensors of these layers are read. ``weights`` and the errors are as in ``load_part``.
    """
    config = replace(target.config, num_mtp_layers=num_layers)
    chunk = Chunk(
        first_layer=config.num_layers, end_layer=config.num_layers, has_embedding=False, has_head=True
    )
    with torch.device("meta"):
        model = Transformer(config, target.layout, chunk)
    # The target already holds the other parameters of this chunk.
    del model.norm
    model.head = None
    model.mtp_embed = None
    model.tied.clear()
    like = next(target.parameters())
    _fill(model, tensors, like.device, like.dtype, weights)
    set_dtype(model, like.dtype).eval().requires_grad_(False)
    return [layer for layer in model.mtp if isinstance(layer, MTPLayer)]


def packed_gguf_model(stored: GgufModel, world: World) -> Transformer:
    """Load a GGUF model onto the CPU, keeping its block-quantized matrices packed.

    All other weights become float32, and all weights are frozen.
    """
    model = build_empty_model(stored.config, world)
    packed = stored.packed_names(_list_matrices(model))
    for name, weight in stored.panels(packed):
        _set_matrix(model, name, weight)
        release_freed_memory()
    return _fill_rest(model, stored.tensors(skipped=packed))


def build_empty_model(config: TransformerConfig, world: World) -> Transformer:
    """Build an unsharded model on the meta device."""
    with torch.device("meta"):
        return Transformer(config, with_shared_parts(Layout.of(world), world, config))


def fill_packed(model: Transformer, weights: Iterable[tuple[str, Tensor | PanelWeight]]) -> Transformer:
    """Fill an empty model with weights that were packed earlier, without copying them."""
    plain = []
    for name, weight in weights:
        if isinstance(weight, PanelWeight):
            _set_matrix(model, name, weight)
        else:
            plain.append((name, weight))
    return _fill_rest(model, plain, dtype=None)


def fill_keeping_bfloat16(model: Transformer, tensors: Iterable[tuple[str, Tensor]]) -> Transformer:
    """Fill an empty model with float32 weights, but keep matrices that are stored in bfloat16."""
    matrices = _list_matrices(model)
    plain = []
    for name, weight in tensors:
        if name in matrices and weight.dtype == torch.bfloat16:
            _set_matrix(model, name, weight)
        else:
            plain.append((name, weight.float() if weight.is_floating_point() else weight))
    return _fill_rest(model, plain)


def _list_matrices(model: Transformer) -> set[str]:
    """Return the weight names of the embedding and of the linear layers."""
    layers = [path for path, layer in model.named_modules() if isinstance(layer, ColumnLinear | RowLinear)]
    return {f"{path}.weight" for path in ("embed", *layers)}


def _set_matrix(model: Transformer, name: str, weight: Tensor | PanelWeight) -> None:
    """Replace the layers that use the weight ``name`` by layers that keep it packed or in bfloat16."""
    tied_names = [copy for copy, source in model.tied.items() if source == name]
    for weight_name in (name, *tied_names):
        path = weight_name.removesuffix(".weight")
        layer: Any = model.get_submodule(path)
        if layer is model.embed:
            del layer.weight
            layer.placements = {}
            layer.quantised = (
                QuantisedEmbedding(weight) if isinstance(weight, PanelWeight) else Bfloat16Embedding(weight)
            )
        elif isinstance(weight, PanelWeight):
            model.set_submodule(path, QuantisedLinear(weight, layer.bias, ""))
        else:
            model.set_submodule(path, Bfloat16Linear(weight, layer.bias))
        model.tied.pop(weight_name, None)


def _fill_rest(
    model: Transformer, tensors: Iterable[tuple[str, Tensor]], dtype: torch.dtype | None = torch.float32
) -> Transformer:
    """Load the remaining plain tensors of a model onto the CPU, and freeze the model."""
    _fill(model, whole_tensors(tensors), torch.device("cpu"), dtype, "")
    return model.eval().requires_grad_(False)


def _fill(
    model: Transformer,
    tensors: StoredTensors,
    device: torch.device | None,
    dtype: torch.dtype | None,
    kind: str,
) -> None:
    """Load the weights of a model that is on the meta device, and quantize them if ``kind`` is set.

    If ``device`` or ``dtype`` is None, each tensor keeps the device or dtype that it is read with.
    """
    if kind:
        check_quantisable(model.config, kind)
    fill_buffers(model, device or torch.device("cpu"))
    state_dict = model.state_dict()
    loaded: dict[str, Tensor] = {name: value for name, value in model.named_buffers() if name in state_dict}
    placement_of = placements(model) | {name: Placement.whole(*value.shape) for name, value in loaded.items()}
    uncast_names = exact_names(model)
    local_tensors = {**dict(model.named_parameters()), **loaded}
    quantised_names: set[str] = set()
    for stored_name, read in tensors:
        # A stored tensor fills its own parameter, if this rank has it, and the parameters tied to it.
        tied_names = [name for name, source in model.tied.items() if source == stored_name]
        names = (
            [stored_name, *tied_names]
            if stored_name in placement_of and stored_name not in model.tied
            else tied_names
        )
        for name in names:
            is_cast = name not in uncast_names and local_tensors[name].is_floating_point()
            read_to_device = functools.partial(_read_to, read, device, dtype if is_cast else None)
            if kind and _quantise_linear(model, name, read_to_device, kind):
                quantised_names.add(name)
            elif name != stored_name and stored_name in loaded:
                loaded[name] = loaded[stored_name]
            else:
                loaded[name] = read_to_device(placement_of[name].offset, tuple(local_tensors[name].shape))
    if missing := sorted({*placement_of} - {*loaded, *quantised_names}):
        raise FormatError(
            "the stored model is missing tensors",
            expected=", ".join(missing[:3]),
            got=f"{len(missing)} missing in total",
        )
    model.load_state_dict(loaded, assign=True)


def _read_to(
    read: BoxReader, device: torch.device | None, dtype: torch.dtype | None, offset: Shape, shape: Shape
) -> Tensor:
    return read(offset, shape).to(device=device).to(dtype=dtype)  # a GPU casts faster than the host


def _quantise_linear(model: Transformer, name: str, read: BoxReader, kind: str) -> bool:
    """Quantize the linear layer whose weight is ``name``. Return False if there is no such layer."""
    path, _, leaf = name.rpartition(".")
    layer = model.get_submodule(path)
    if leaf != "weight" or not isinstance(layer, ColumnLinear | RowLinear):
        return False
    placement = layer.placements["weight"]
    num_rows, num_columns = layer.weight.shape
    first_row, first_column = placement.offset
    end_column = first_column + num_columns
    # Read extra columns up to the borders of the quantization blocks, so that rounding does not depend on how
    # the columns are sharded.
    left_margin = first_column % BLOCK
    right_margin = min(-end_column % BLOCK, placement.shape[1] - end_column)
    margins = left_margin, right_margin
    weight = read((first_row, first_column - left_margin), (num_rows, num_columns + sum(margins)))
    quantised = QuantisedLinear(
        weight,
        layer.bias,
        head_kind(kind) if path == "head" else kind,
        summed=model.layout if isinstance(layer, RowLinear) else None,
        margins=margins,
    )
    model.set_submodule(path, quantised)
    return True
