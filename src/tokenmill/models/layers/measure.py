"""Measure the parameter shapes, memory and FLOPs of a custom layer.

The default methods of ``protocol.Layer`` call this module, so the author of a layer need not write formulas
for its costs. The layer runs on the meta device, which holds no values. A module whose control flow depends
on values cannot run there, so it runs on the CPU with short sequences, and its costs are extrapolated.
"""

import functools
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from tokenmill.base.internals import require_internal
from tokenmill.config.custom import blaming
from tokenmill.errors import TokenmillError
from tokenmill.models.layers.custom import build_plain
from tokenmill.models.layers.protocol import Layer, Mixer, Norm
from tokenmill.models.layers.sizes import ForwardCosts, ParameterShard
from tokenmill.models.parameters import exact_names, fill_buffers, initialise, set_dtype
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import Group
from tokenmill.parallel.layout import Layout

_DispatchMode: Any = require_internal("torch.utils._python_dispatch.TorchDispatchMode", "custom layers")
_DTYPES = {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}
"""The dtype to measure in, by its bytes per value."""
_MATMULS = ("mm", "bmm", "addmm", "baddbmm")
_CPU_LENGTHS = (16, 32, 48, 64)
"""The sequence lengths from which costs are extrapolated. ``_extrapolate`` needs four equal steps."""
_log = logging.getLogger("tokenmill.models")


def list_blocks(kind: Layer, config: TransformerConfig) -> list[int]:
    """Return the indices of the blocks that use the layer ``kind``.

    A mixer that no block uses gets block 0, so that it can still be measured.
    """
    if isinstance(kind, Mixer):
        return [layer for layer in range(config.num_layers) if not config.attends(layer)] or [0]
    if isinstance(kind, Norm):
        return list(range(config.num_layers + 1))  # the final norm counts as one more block
    return list(range(config.num_layers))


def build_on_meta(kind: Layer, config: TransformerConfig, layer: int | None = None, tp: int = 1) -> nn.Module:
    """Build a layer's module on the meta device, as the first of ``tp`` tensor parallel ranks.

    No process group is created. ``layer`` is the block's index, and defaults to the first block that uses the
    layer.
    """
    if layer is None:
        layer = list_blocks(kind, config)[0]
    group = Group(rank=0, ranks=tuple(range(tp)), device=torch.device("meta"))
    layout = Layout.alone() if tp == 1 else replace(Layout.alone(), tp=group)
    with torch.device("meta"):
        return kind.instantiate(config, layer, layout)


def build_as_trained(
    kind: Layer, config: TransformerConfig, dtype: torch.dtype, layer: int | None = None
) -> nn.Module:
    """Build and initialise a layer's unsharded module on the CPU, with the steps that training uses.

    ``layer`` is the block's index, and defaults to the first block that uses the layer.
    """
    # The initialisation functions expect a model, which holds its modules and has a ``config``.
    holder = nn.ModuleDict({"layer": set_dtype(build_on_meta(kind, config, layer), dtype)})
    vars(holder)["config"] = config
    fill_buffers(holder.to_empty(device="cpu"), torch.device("cpu"))
    initialise(holder, seed=0)
    return holder["layer"]


def use_config(kind: Layer, config: TransformerConfig) -> None:
    """Make a layer read every config attribute that it needs, so that a caller can record the reads.

    The layer is built for every block that uses it. A module that keeps a reference to the config is also
    run.

    Raises:
        TokenmillError: such a module cannot run on the meta device.
    """
    for layer in list_blocks(kind, config):
        with torch.device("meta"), blaming(kind, f"block {layer}"):
            module = build_plain(kind, config, layer, Layout.alone())
            attributes = (value for submodule in module.modules() for value in vars(submodule).values())
            keeps_config = any(value is config for value in attributes)
            if keeps_config:
                module(torch.empty(1, _CPU_LENGTHS[0], config.hidden_size))


@functools.lru_cache(maxsize=256)
def list_shards(kind: Layer, config: TransformerConfig, tp: int) -> tuple[ParameterShard, ...]:
    """Return the parameter shards that the first of ``tp`` tensor parallel ranks holds."""
    module = build_on_meta(kind, config, tp=tp)
    float32_names = exact_names(module)
    return tuple(
        ParameterShard(name=name, shape=tuple(value.shape), is_exact=name in float32_names)
        for name, value in module.named_parameters()
    )


@functools.lru_cache(maxsize=1024)
@torch.inference_mode(mode=False)  # the caller may be in inference mode, but measuring needs autograd
def measure(
    kind: Layer, config: TransformerConfig, batch: int, seq_len: int, value_bytes: int
) -> ForwardCosts:
    """Measure the costs of the unsharded layer's forward pass over [batch, seq_len] tokens."""
    dtype = _DTYPES[value_bytes]
    shape = (batch, seq_len, config.hidden_size)
    module = set_dtype(build_on_meta(kind, config), dtype)
    try:
        return _run(module, torch.empty(shape, dtype=dtype, device="meta"))
    except TokenmillError as error:  # if the layer itself is faulty, it fails again on the CPU
        module = build_as_trained(kind, config, dtype)
        samples = [
            vars(_run(module, random_inputs(config, 1, length, dtype))) for length in _cpu_lengths(seq_len)
        ]
        _warn_of_extrapolation(kind.title, _describe(error))
        # The samples have a batch of one sequence, so scale each extrapolated cost by the batch size.
        costs = {
            name: _extrapolate_cost([sample[name] for sample in samples], seq_len) for name in samples[0]
        }
        return ForwardCosts(**{name: batch * cost for name, cost in costs.items()})


@functools.lru_cache(maxsize=64)
def count_state(kind: Layer, config: TransformerConfig, seq_len: int) -> int:
    """Count the values in a stateful mixer's state after ``seq_len`` tokens."""

    def count(module: nn.Module, inputs: Tensor) -> int:
        state: dict[str, Tensor] = {}
        module(inputs, state=state)
        return sum(value.numel() for value in state.values())

    try:
        return count(build_on_meta(kind, config), torch.empty(1, seq_len, config.hidden_size, device="meta"))
    except TokenmillError as error:
        module = build_as_trained(kind, config, torch.float32)
        inputs = [random_inputs(config, 1, length, torch.float32) for length in _cpu_lengths(seq_len)]
        counts = [count(module, sequence) for sequence in inputs]
        _warn_of_extrapolation(kind.title, _describe(error))
        return _extrapolate(counts, seq_len)


def _cpu_lengths(seq_len: int) -> Sequence[int]:
    """Return the lengths to run on the CPU. A short ``seq_len`` is run as it is."""
    return _CPU_LENGTHS if seq_len > _CPU_LENGTHS[-1] else [seq_len]


def _extrapolate(counts: Sequence[int], seq_len: int) -> int:
    """Extrapolate counts measured at ``_cpu_lengths`` to ``seq_len``.

    Counts that lie on a parabola follow it, and other counts grow in proportion to the length. Three points
    define the parabola, and the fourth must confirm it, because counts that depend on values are noisy and a
    square would magnify the noise.

    >>> _extrapolate([16**2, 32**2, 48**2, 64**2], 100), _extrapolate([17, 30, 50, 64], 100)
    (10000, 100)
    """
    if len(counts) == 1:
        return counts[0]
    first, second, third, last = counts
    curvature = first - 2 * second + third
    if curvature < 0 or curvature != second - 2 * third + last:
        return last * seq_len // _CPU_LENGTHS[-1]
    # Newton's forward differences, with the length counted in steps from the first point.
    num_steps = seq_len / _CPU_LENGTHS[0] - 1
    return round(first + num_steps * (second - first) + num_steps * (num_steps - 1) / 2 * curvature)


def _extrapolate_cost(counts: Sequence[int], seq_len: int) -> int:
    """Extrapolate a cost, so that it grows at least in proportion to the sequence length.

    A layer that pads to whole chunks costs the same at all short lengths, which would look constant.
    """
    return max(_extrapolate(counts, seq_len), counts[-1] * seq_len // _CPU_LENGTHS[-1])


def _describe(error: TokenmillError) -> str:
    cause = error.__cause__ or error
    first_line = str(cause).partition("\n")[0]
    return f"{error.where}: {type(cause).__name__}: {first_line}"


@functools.cache  # warn only once, although a plan measures a layer many times
def _warn_of_extrapolation(title: str, reason: str) -> None:
    text = "%s cannot run on the meta device (%s), so its memory and FLOPs are extrapolated from %d tokens"
    _log.warning(text, title, reason, _CPU_LENGTHS[-1])


def random_inputs(config: TransformerConfig, batch: int, seq_len: int, dtype: torch.dtype) -> Tensor:
    """Return standard normal inputs [batch, seq_len, hidden_size], from the same seed in every call."""
    generator = torch.Generator().manual_seed(0)
    return torch.randn(batch, seq_len, config.hidden_size, generator=generator).to(dtype)


class _Outputs(_DispatchMode):  # type: ignore[misc]  # torch's class is looked up at run time
    """A dispatch mode that records the largest activation's size and the bytes of all matmul outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.products = 0
        self.largest = 0

    def __torch_dispatch__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and not getattr(func, "is_view", False):
            self.largest = max(self.largest, result.numel())
            if func.__name__.partition(".")[0] in _MATMULS:
                self.products += result.nbytes
        return result


def _run(module: nn.Module, inputs: Tensor) -> ForwardCosts:
    """Run a forward pass, and measure its FLOPs, its saved activations and its outputs."""
    # Storages are compared as objects, since on the meta device they have no addresses.
    weight_storages = {value.untyped_storage() for value in (*module.parameters(), *module.buffers())}
    saved_storages = set()

    def keep(value: Tensor) -> Tensor:
        saved_storages.add(value.untyped_storage())
        return value

    hooks = torch.autograd.graph.saved_tensors_hooks(keep, lambda value: value)
    with torch.enable_grad(), hooks, FlopCounterMode(display=False) as counter, _Outputs() as outputs:
        module(inputs.requires_grad_())
    return ForwardCosts(
        flops=counter.get_total_flops(),
        saved=sum(storage.nbytes() for storage in saved_storages - weight_storages),
        products=outputs.products,
        largest=outputs.largest,
    )
