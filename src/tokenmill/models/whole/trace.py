"""Measure the parameter shapes, activation memory and FLOPs of a whole model, for planning.

There is no formula for an arbitrary model, so it is traced. It runs on fake tensors, which have no values, at
three sequence lengths, and a parabola through these gives the costs at any other length. A model that
branches on values runs with stand-in weights at shorter lengths instead.
"""

import contextlib
import functools
import itertools
import logging
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from tokenmill.base.internals import require_internal
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.layers.sizes import ForwardCosts, ParameterShard
from tokenmill.models.parameters import exact_names
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.attention import PassAttention
from tokenmill.models.whole.kinds import OUTSIDE_BLOCKS, arguments_of
from tokenmill.models.whole.stand_ins import (
    StandIns,
    describe_block,
    factors_of,
    on_cpu,
    plain_options,
    running_blocks,
)
from tokenmill.models.whole.tensors import blocks_of
from tokenmill.models.whole.trial import ModelTrial
from tokenmill.parallel.layout import Layout

_DTYPES = {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}
_STRIDE = 256
"""The step between the traced sequence lengths. Recurrent layers pad to chunks that divide it."""
_CPU_STRIDE = 64
"""The step between the lengths of a trace with values, which really computes on the CPU."""
_MAX_OPERATIONS = 6000
"""The most operations that one block may run in a trace without values."""


@dataclass(frozen=True, kw_only=True)
class WholeShapes:
    """The parameters of a custom ``nn.Module`` or of a model that transformers runs."""

    blocks: tuple[tuple[ParameterShard, ...], ...]
    """The parameters of each block, with names relative to the block."""
    ends: tuple[ParameterShard, ...]
    """The parameters outside the blocks, with the head last."""
    num_kept: int
    """The number of elements in stored buffers and frozen parts, which are not sharded."""

    @property
    def num_parameters(self) -> int:
        """The number of parameters; a tied head counts once."""
        return sum(
            shard.size for shards in (self.ends, *self.blocks) for shard in shards if not shard.is_tied
        )


@functools.lru_cache(maxsize=16)
def list_shapes(config: TransformerConfig) -> WholeShapes:
    """Return the names and shapes of the parameters of a custom module or a transformers model."""
    with torch.device("meta"):
        model = Transformer(config, Layout.alone())
    float32_names = exact_names(model)

    def list_shards(module: nn.Module, prefix: str) -> Iterator[ParameterShard]:
        for name, value in module.named_parameters():
            is_exact = prefix + name in float32_names
            yield ParameterShard(
                name=name, shape=tuple(value.shape), is_exact=is_exact, is_tied=name in model.tied
            )

    return WholeShapes(
        blocks=tuple(tuple(list_shards(block, f"layers.{key}.")) for key, block in model.layers.items()),
        ends=tuple(shard for shard in list_shards(model, "") if not shard.name.startswith("layers.")),
        num_kept=sum(value.numel() for value in model.buffers()),
    )


@functools.lru_cache(maxsize=16)
def list_block_kinds(config: TransformerConfig) -> tuple[int, ...]:
    """Return for each block the index of the first block with the same parameters and costs."""
    keys = [
        (shards, measure(config, layer, 1, _STRIDE, 2))
        for layer, shards in enumerate(list_shapes(config).blocks)
    ]
    return tuple(map(keys.index, keys))


def count_active(config: TransformerConfig, layer: int) -> int:
    """Count the weights of a block that multiply each token."""
    stride, traces = _trace_lengths(config, 2)
    # The first trace has ``stride`` tokens, and a weight takes two FLOPs per token.
    return traces[0][layer].weight_flops // (2 * stride)


@functools.lru_cache(maxsize=4096)
def measure(
    config: TransformerConfig, layer: int | None, batch: int, seq_len: int, value_bytes: int
) -> ForwardCosts:
    """Return the forward costs of all calls of the block ``layer``.

    If ``layer`` is None, each cost is the highest of any block.
    """
    names = [field.name for field in fields(ForwardCosts)]
    if layer is None:
        blocks = [measure(config, index, batch, seq_len, value_bytes) for index in range(config.num_layers)]
        return ForwardCosts(**{name: max(getattr(block, name) for block in blocks) for name in names})
    # Counts of elements hardly depend on the dtype, and each dtype would need another trace.
    traced_bytes = 2 if seq_len < _CPU_STRIDE else value_bytes
    stride, traces = _trace_lengths(config, traced_bytes)
    costs = {name: [getattr(trace[layer], name) for trace in traces] for name in names}
    return ForwardCosts(**{name: batch * _interpolate(costs[name], seq_len / stride) for name in names})


def _interpolate(counts: list[int], strides: float) -> int:
    """Interpolate a cost that is known at one, two and three strides to a length of ``strides``.

    >>> _interpolate([1, 4, 9], 10), _interpolate([10, 21, 30], 10), _interpolate([10, 20, 30], 0.5)
    (100, 100, 5)
    """
    first, second, third = counts
    if strides <= 1:
        return round(first * strides)
    curvature = first - 2 * second + third
    if curvature <= 0:
        return round(third * strides / 3)
    return round(first + (strides - 1) * (second - first) + (strides - 1) * (strides - 2) / 2 * curvature)


@dataclass(kw_only=True)
class _Costs:
    """The summed costs of one block in one trace. Most fields are as in ``ForwardCosts``."""

    flops: int = 0
    weight_flops: int = 0
    saved: int = 0
    products: int = 0
    largest: int = 0
    inputs: int = 0

    def add(self, other: "_Costs") -> None:
        for name, value in vars(other).items():
            total = getattr(self, name)
            setattr(self, name, max(total, value) if name == "largest" else total + value)


class _TraceMode(NamedTuple):
    """Options of one attempt to trace a model."""

    stride: int
    has_values: bool = True
    skips_repeats: bool = False
    """Whether to run only two of each set of alike blocks.

    This fails if a later block needs a side effect of the skipped ones.
    """


@functools.lru_cache(maxsize=16)
@torch.inference_mode(mode=False)  # a caller may be in it, and measuring needs autograd
def _trace_lengths(config: TransformerConfig, value_bytes: int) -> tuple[int, list[Mapping[int, _Costs]]]:
    """Return a stride, and the costs of the blocks at one, two and three times that length."""
    # A model with a table of positions may have room only for shorter lengths.
    max_stride = (config.learned_positions or 3 * _STRIDE) // 3
    # Try the modes in order, and take the first in which the model runs.
    modes = [_TraceMode(_STRIDE, has_values=False), _TraceMode(_CPU_STRIDE), _TraceMode(_CPU_STRIDE // 16)]
    if config.transformers is not None:
        modes = [variant for mode in modes for variant in (mode._replace(skips_repeats=True), mode)]
    dtypes = dict.fromkeys([_DTYPES[value_bytes], torch.float32])  # the trial warns if bfloat16 fails
    with on_cpu(), warnings.catch_warnings(action="ignore"), _without_logs():
        for dtype, mode in itertools.product(dtypes, modes):
            shortened = mode._replace(stride=min(mode.stride, max_stride))
            with contextlib.suppress(TokenmillError):
                return shortened.stride, _trace_thrice(config, dtype, shortened)
        return 1, _trace_thrice(config, torch.float32, _TraceMode(1))


@contextlib.contextmanager
def _without_logs() -> Iterator[None]:
    """Hide the tracebacks that torch logs when an operation cannot run without values."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        yield
    finally:
        logging.disable(before)


def _trace_thrice(
    config: TransformerConfig, dtype: torch.dtype, mode: _TraceMode
) -> list[Mapping[int, _Costs]]:
    fake_mode = require_internal("torch._subclasses.FakeTensorMode", "plans of whole models")
    trial = ModelTrial(config, mode.stride, dtype)
    trial.module.train()
    traces = []
    for length in (mode.stride, 2 * mode.stride, 3 * mode.stride):
        ids = trial.draw_ids(1).repeat(1, 3 * mode.stride)[:, :length]
        with contextlib.nullcontext() if mode.has_values else fake_mode(allow_non_fake_inputs=True):
            traces.append(_Tracer(trial, mode).run(ids))
    return traces


class _FusedAttention(torch.autograd.Function):
    """A dummy attention that saves the same tensors as a GPU's fused kernel, and computes nothing."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
        batch, num_heads, length, _ = query.shape
        mixed = query.new_zeros(batch, length, num_heads, value.shape[-1]).transpose(1, 2)
        ctx.save_for_backward(
            query, key, value, mixed, query.new_zeros(query.shape[:3], dtype=torch.float32), mask
        )
        return mixed


class _WithFusedAttention(TorchFunctionMode):
    """A torch function mode that replaces ``scaled_dot_product_attention`` with ``attend``."""

    def __init__(self, attend: Callable[..., Tensor]) -> None:
        super().__init__()
        self._attend = attend

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is functional.scaled_dot_product_attention:
            func = self._attend
        return func(*args, **(kwargs or {}))


class _Tracer:
    """Adds up the costs of one forward pass, by the block that is running."""

    def __init__(self, trial: ModelTrial, mode: _TraceMode) -> None:
        self._trial = trial
        self._mode = mode
        self._blocks = blocks_of(trial.module)
        self._num_operations = 0
        self._costs: dict[int, _Costs] = defaultdict(_Costs)
        self._now = self._costs[OUTSIDE_BLOCKS]
        # The costs and results of the blocks that have run, grouped by kind of block and input shapes.
        self._traced: dict[object, list[tuple[_Costs, Any]]] = defaultdict(list)
        # Storages are compared as objects, since they may have no addresses.
        tensors = (*trial.module.parameters(), *trial.module.buffers())
        self._counted = {value.untyped_storage() for value in tensors}

    def run(self, ids: Tensor) -> Mapping[int, _Costs]:
        with contextlib.ExitStack() as stack:
            stack.enter_context(running_blocks(self._blocks, self._run_block))
            stack.enter_context(torch.autograd.graph.saved_tensors_hooks(self._keep, lambda nothing: nothing))
            with torch.enable_grad(), _WithFusedAttention(self._attend), StandIns(self._watch):
                self._trial.call(ids, attend=PassAttention((self._attend, self._attend)))
        return self._costs

    def _run_block(self, block: nn.Module, run: Callable[[], Any], inputs: list[Tensor]) -> Any:
        earlier_runs = self._traced[*describe_block(block), *(tensor.shape for tensor in inputs)]
        self._num_operations = 0
        outer_costs = self._now
        self._now = _Costs(
            inputs=max((tensor.nbytes for tensor in inputs if tensor.requires_grad), default=0)
        )
        # Reuse the costs of the second such block. The first also saves what all share, such as RoPE tables.
        if self._mode.skips_repeats and len(earlier_runs) > 1:
            costs, earlier_result = earlier_runs[1]
            result = earlier_result.clone() if isinstance(earlier_result, Tensor) else earlier_result
        else:
            result = run()
            costs = self._now
            earlier_runs.append((costs, result))
        self._costs[self._blocks.index(block)].add(costs)
        self._now = outer_costs
        return result

    def _keep(self, value: Tensor) -> None:
        """Count the bytes of a tensor that autograd saves, unless it is a weight or is already counted."""
        storage = value.untyped_storage()
        # A view of a weight may have its own storage here, and a large weight's storage holds a single
        # number.
        is_weight = isinstance(value._base, nn.Parameter)
        if storage not in self._counted and not is_weight:
            self._counted.add(storage)
            self._now.saved += storage.nbytes()

    def _watch(self, name: str, args: Any, result: Any) -> None:
        self._num_operations += 1
        if self._num_operations > _MAX_OPERATIONS and not self._mode.has_values:
            raise ConfigError("a block loops over its tokens, which would take minutes at these lengths")
        if not isinstance(result, Tensor):
            return
        self._now.largest = max(self._now.largest, result.numel())
        if (factors := factors_of(name, args)) is not None:
            flops = 2 * result.numel() * factors[0].shape[-1]
            self._now.flops += flops
            # A batched matmul counts only if its second factor is broadcast, as a weight's stand-in is.
            uses_weight = name != "bmm" or not all(factors[1].stride()[-2:])
            if uses_weight:
                self._now.weight_flops += flops
            self._now.products += result.nbytes

    def _attend(
        self, query: Tensor, key: Tensor, value: Tensor, attn_mask: Any = None, *_: Any, **__: Any
    ) -> Tensor:
        mask = None if attn_mask is None else attn_mask.to(query.dtype)
        mixed: Tensor = _FusedAttention.apply(query, key, value, mask)  # type: ignore[no-untyped-call]  # torch's
        self._now.flops += 2 * (query.numel() + mixed.numel()) * key.shape[-2]
        self._now.products += mixed.nbytes
        return mixed


@functools.lru_cache(maxsize=16)
@torch.inference_mode(mode=False)
def list_cached_heads(config: TransformerConfig) -> tuple[tuple[int, int], ...]:
    """Return the number of KV heads and their width for each layer of a model's paged KV cache."""
    if config.recurrent is not None:
        return ()
    with on_cpu(), torch.no_grad():
        trial = ModelTrial(config, 0)
        ids = trial.draw_ids(1)
        options = plain_options(ids, config.sliding_window)
        trial.run(ids, **options)
    return tuple(options["attend"].shapes)


@functools.lru_cache(maxsize=16)
@torch.inference_mode(mode=False)
def count_state(config: TransformerConfig) -> tuple[int, int]:
    """Return the size of a recurrent model's state in elements: the fixed part, and the part per token."""
    with on_cpu(), torch.no_grad():
        trial = ModelTrial(config, 0)
        if config.recurrent is None or "state" not in arguments_of(type(trial.module)):
            return 0, 0
        ids = trial.draw_ids(1)
        half_length = ids.shape[1] // 2
        counts = []
        for length in (half_length, 2 * half_length):
            state: dict[str, Any] = {}
            trial.run(ids[:, :length], state=state)
            counts.append(_count_values(state, set()))
    # The counts are for one length and twice that length, so a line through them gives both parts.
    short_count, long_count = counts
    num_fixed = max(0, 2 * short_count - long_count)
    num_per_token = max(0, long_count - short_count) // half_length
    return num_fixed, num_per_token


def _count_values(held: Any, seen: set[int]) -> int:
    """Count the elements of the tensors in nested containers and attributes, each object once."""
    if id(held) in seen or isinstance(held, nn.Module | type):
        return 0
    seen.add(id(held))
    if isinstance(held, Tensor):
        return held.numel()
    parts = held
    if not isinstance(held, list | tuple):
        parts = (held if isinstance(held, Mapping) else getattr(held, "__dict__", {})).values()
    return sum(_count_values(part, seen) for part in parts)
