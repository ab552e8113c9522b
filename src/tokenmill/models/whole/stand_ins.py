"""Run a whole model of any size on a CPU, in about a second and without its real weights.

A *whole model* is a custom ``nn.Module`` or a model that the transformers library runs, as opposed to one
that tokenmill builds from its own layers. Its *blocks* are its repeated layers. The modules ``trial``, which
checks a model, and ``trace``, which measures its memory and FLOPs, use this one to observe the model's code.

Small tensors get random values, as do all tensors of a small model. In a large model, a large matrix is
replaced by a *stand-in*: one number, expanded to the matrix's shape with strides of zero, which takes no
memory. A matmul with a stand-in is not computed. Each entry of its result is instead a weighted difference of
two entries of the other operand. That is a linear map like any other, so the model's own code decides which
tokens interact, and code that branches on tensor values works as it does with real weights.

To use this module, call ``fill_stand_ins`` on a model, and then run it inside ``StandIns`` or ``observing``.
"""

import contextlib
import functools
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.base.internals import require_internal
from tokenmill.kernels.attention import attention
from tokenmill.kernels.attention_masks import SlidingWindow
from tokenmill.models.whole.attention import PassAttention
from tokenmill.models.whole.tensors import TensorPlace, cast_like_model, list_places

MAX_REAL_VALUES = 1 << 25
"""The largest number of parameters for which all matrices get random values instead of stand-ins."""
_MAX_SMALL_VALUES = 1 << 16  # a matrix of at most this many values never becomes a stand-in
_MIN_WIDTH = 32
"""The smallest last dim of a matrix. A narrower tensor, such as a convolution kernel, is not one."""
_CHUNK_LEN = 8  # tokens in a chunk of a state space layer's scan
_SHIFT = 7
"""The distance between the two entries whose difference replaces a matmul.

It is odd, so that the result mixes entries across the pairs of dimensions that RoPE rotates together.
"""
_DispatchMode: Any = require_internal("torch.utils._python_dispatch.TorchDispatchMode", "whole models")
_FIRST_FACTOR_INDEX = {
    "mm": 0,
    "bmm": 0,
    "_grouped_mm": 0,
    "grouped_mm_fallback": 0,
    "addmm": 1,
    "baddbmm": 1,
}
"""The index of the left matrix among the arguments of each matmul operation."""
_LOOKUPS = ("embedding", "index", "index_select", "gather")  # operations that read selected rows


def fill_stand_ins(root: nn.Module, dtype: torch.dtype = torch.float32, seed: int = 0) -> None:
    """Fill a module's parameters with random values or stand-ins.

    Buffers on the meta device are filled too. A tensor's random values depend on ``seed`` and on its dotted
    name in the module. Tied tensors stay tied. No parameter is zero or tiny, as a real initial value can be,
    since that could hide that one token influences another.
    """
    is_large = sum(value.numel() for value in root.parameters()) > MAX_REAL_VALUES
    replacements: dict[Tensor, Tensor] = {}
    # A `place` is the attribute of a submodule that holds a tensor. A tied tensor has several places.
    for place, value in [(place, place.value) for place in list_places(root)]:
        is_parameter = isinstance(value, nn.Parameter)
        if value not in replacements and (value.is_meta or is_parameter):
            new_values = _draw(place, value, dtype, seed, is_large=is_large)
            replacements[value] = (
                nn.Parameter(new_values, value.requires_grad) if is_parameter else new_values
            )
        place.table[place.attribute] = (
            replacements[value] if value in replacements else cast_like_model(value, place, dtype)
        )


def shorten_chunks(root: nn.Module) -> None:
    """Make state space layers, such as Mamba's, scan in short chunks.

    Such a layer pads its input to a multiple of its chunk size, which is wasted work for a short text. The
    chunk size changes only the rounding of the results.
    """
    for module in root.modules():
        if hasattr(module, "A_log") and isinstance(vars(module).get("chunk_size"), int):
            vars(module)["chunk_size"] = _CHUNK_LEN


def _draw(place: TensorPlace, like: Tensor, dtype: torch.dtype, seed: int, *, is_large: bool) -> Tensor:
    """Return the values for one tensor: a stand-in for a large matrix of a large model, else random."""
    if not like.is_floating_point():
        return torch.zeros(like.shape, dtype=like.dtype, device="cpu")
    is_matrix = like.dim() > 1 and like.shape[-1] >= _MIN_WIDTH
    if is_large and is_matrix and like.numel() > _MAX_SMALL_VALUES:
        number = torch.full((), 1 / like.shape[-1], device="cpu")
        return cast_like_model(number, place, dtype).expand(like.shape)
    generator = torch.Generator().manual_seed(zlib.crc32(f"{seed}:{place.path}".encode()))
    values = torch.randn(like.shape, generator=generator, device="cpu")
    if like.dim() < 2:
        # Biases are near 0, and other vectors, such as norm weights, are between 0.5 and 1.
        values = 0.1 * values if "bias" in place.attribute else 0.75 + 0.25 * values.tanh()
    elif not isinstance(place.owner, nn.Embedding):
        values = values * (0.5 / math.sqrt(max(1, like.shape[-1])))
    return cast_like_model(values, place, dtype)


def is_stand_in(value: Tensor) -> bool:
    """Return whether a tensor is a stand-in or a view of one: a matrix whose strides are zero."""
    is_matrix = value.dim() > 1 and min(value.shape[-2:]) > 1 and value.is_floating_point()
    return is_matrix and not any(value.stride()[-2:])


def factors_of(name: str, args: Any) -> tuple[Tensor, Tensor] | None:
    """Return the left and right matrices of the torch operation ``name`` if it is a matmul, else None."""
    if name not in _FIRST_FACTOR_INDEX:
        return None
    return args[_FIRST_FACTOR_INDEX[name]], args[_FIRST_FACTOR_INDEX[name] + 1]


class StandIns(_DispatchMode):  # type: ignore[misc]  # torch's class is imported at run time
    """A torch dispatch mode that replaces matmuls and embedding lookups on stand-ins with cheap functions.

    Args:
        watch: is called with the name, the arguments and the result of each operation that is not a view.
    """

    def __init__(self, watch: Callable[[str, Any, Any], None] | None = None) -> None:
        super().__init__()
        self._watch = watch

    def __torch_dispatch__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        name = func.__name__.partition(".")[0]
        factors = factors_of(name, args)
        if factors is not None and any(map(is_stand_in, factors)):
            result = _multiply(*factors)
            if _FIRST_FACTOR_INDEX[name] > 0:  # addmm and baddbmm add their first argument
                result = result + args[0]
        elif name == "embedding" and is_stand_in(args[0]):
            # Give each token id a different row, without storing a table.
            rates = torch.arange(1, args[0].shape[1] + 1, dtype=torch.float64, device="cpu").sqrt()
            result = ((args[1][..., None] + 1) * rates).sin().to(args[0].dtype)
        else:
            result = func(*args, **(kwargs or {}))
        if self._watch is not None and not getattr(func, "is_view", False):
            self._watch(name, args, result)
        return result


def _multiply(left: Tensor, right: Tensor) -> Tensor:
    """Return the substitute for ``left @ right``, where at least one operand is a stand-in.

    The result has the shape of the product, and is a cheap linear function of the other operand.
    """
    if left.dtype != right.dtype:
        raise TypeError(f"a matmul of {left.dtype} and {right.dtype}")
    if not is_stand_in(right):
        return _multiply(right.mT, left.mT).mT.contiguous()
    width = right.shape[-1]
    mixed = left[..., :width].mul(0.4).sub_(left.roll(_SHIFT, -1)[..., :width], alpha=0.3)
    if mixed.shape[-1] == width:
        return mixed.contiguous()
    # The result is wider than the input, so repeat the columns.
    num_repeats, remainder = divmod(width, mixed.shape[-1])
    return torch.cat([*[mixed] * num_repeats, mixed[..., :remainder]], dim=-1)


def random_ids(vocab_size: int, num_rows: int, length: int, seed: int = 0) -> Tensor:
    """Return token ids [rows, length] from the middle of a vocabulary, where special tokens are rare."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(vocab_size // 4, -(-vocab_size * 3 // 4), (num_rows, length), generator=generator)


def plain_options(ids: Tensor, window: int) -> dict[str, Any]:
    """Return the keyword arguments of a model's ``forward`` for a batch with one text in each row.

    ``positions`` counts from 0 in each row. ``attend`` is the causal attention function that the model's
    blocks call. ``window`` is the size of its sliding window, or 0 for none.
    """
    windowed = functools.partial(attention, mask=SlidingWindow(window) if window else None)
    positions = torch.arange(ids.shape[1]).expand(len(ids), -1)
    return {"positions": positions, "attend": PassAttention((attention, windowed))}


@dataclass(kw_only=True)
class Observation:
    """The modules and parameters that a forward pass used."""

    outputs: dict[nn.Module, list[Any]] = field(default_factory=lambda: defaultdict(list))
    """For each module that was called, the autograd node of each of its results."""
    readers: dict[Tensor, list[tuple[nn.Module, ...]]] = field(default_factory=lambda: defaultdict(list))
    """For each tensor that was read, the modules that were running at each read, the innermost last."""
    indexed: set[Tensor] = field(default_factory=set)
    """The tensors from which rows were looked up or sliced, other than for a matmul."""


@contextlib.contextmanager
def observing(root: nn.Module) -> Iterator[Observation]:
    """Enter ``StandIns``, and record the submodules, parameters and buffers that ``root`` uses meanwhile."""
    observation = Observation()
    running: list[nn.Module] = []  # the call stack of modules
    # A view shares the storage of its parameter or buffer, so the storage identifies the tensor.
    tensor_by_storage = {value.untyped_storage(): value for value in (*root.parameters(), *root.buffers())}

    def watch(name: str, args: Any, result: Any) -> None:
        for argument in args:
            values = argument if isinstance(argument, list | tuple) else (argument,)
            for value in values:
                if isinstance(value, Tensor) and value.untyped_storage() in tensor_by_storage:
                    record(name, value, tensor_by_storage[value.untyped_storage()])

    def record(name: str, view: Tensor, whole: Tensor) -> None:
        observation.readers[whole].append(tuple(running))
        if name in _LOOKUPS or (view.numel() < whole.numel() and name not in _FIRST_FACTOR_INDEX):
            observation.indexed.add(whole)

    def leave(module: nn.Module, _: Any, result: Any) -> None:
        running.pop()
        observation.outputs[module].append(getattr(result, "grad_fn", None))

    with contextlib.ExitStack() as stack:
        for module in root.modules():
            stack.enter_context(module.register_forward_pre_hook(lambda entered, _: running.append(entered)))
            stack.enter_context(module.register_forward_hook(leave))
        stack.enter_context(StandIns(watch))
        yield observation


BlockRunner = Callable[[nn.Module, Callable[[], Any], list[Tensor]], Any]
"""A function that is called in place of a block's ``forward``, and returns the block's result.

Its arguments are the block, a function that makes the original call, and the tensors passed to that call.
"""


@contextlib.contextmanager
def running_blocks(blocks: Sequence[nn.Module], runner: BlockRunner) -> Iterator[None]:
    """Route the calls of ``blocks`` through ``runner`` while the context is active."""

    def call(block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        inputs = [value for value in (*args, *kwargs.values()) if isinstance(value, Tensor)]
        return runner(block, functools.partial(forward, *args, **kwargs), inputs)

    with contextlib.ExitStack() as stack:
        for block in set(blocks):
            vars(block)["forward"] = functools.partial(call, block, block.forward)
            stack.callback(vars(block).pop, "forward")
        yield


def describe_block(block: nn.Module) -> tuple[object, ...]:
    """Return a key that is equal for blocks with the same structure.

    It covers the classes of the submodules, the names and shapes of the parameters, and all attributes that
    are booleans, strings or None.
    """
    shapes = [(name, value.shape) for name, value in block.named_parameters()]
    values = ((name, value) for module in block.modules() for name, value in vars(module).items())
    options = [(name, value) for name, value in values if value is None or isinstance(value, bool | str)]
    return *map(type, block.modules()), *shapes, *options


def on_cpu() -> contextlib.AbstractContextManager[Any]:
    """Return a context that makes the CPU the default device.

    Such a context slows every torch call, so it is a no-op if the CPU is the default already.
    """
    return contextlib.nullcontext() if torch.empty(0).is_cpu else torch.device("cpu")


def without_saving() -> contextlib.AbstractContextManager[Any]:
    """Return a context in which autograd builds its graph but saves no activations."""
    return torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda nothing: nothing)
