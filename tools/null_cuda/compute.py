"""The computing mode: every operation runs twice on the same memory, as torch's CUDA code and as the CPU's.

The first run makes torch's checks, strides and allocations, the second the values. Triton's kernels run in
its interpreter, and NCCL is gloo that refuses tensors of the CPU. While a CUDA graph is captured the second
runs are only recorded, with their addresses; a replay makes them, so a graph that reads stale memory gives
wrong values.
"""

import collections
import ctypes
import functools
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from tools.lib.triton_interpreter import allow_libraries, speed_up
from tools.null_cuda.device import STUB, check_launch
from tools.null_cuda.fused_attention import FUSED
from tools.null_cuda.rounding import round_as_gpu
from torch import Tensor, distributed
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only
from triton.runtime import interpreter

__all__ = ["install", "interpret"]

_NO_VALUES = {
    *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "record_stream", "is_pinned"),
    *("_pin_memory", "set_", "resize_", "_unsafe_view", "_local_scalar_dense", "_coalesced_", "_nnz"),
    *("_has_compatible_shallow_copy_type", "_sparse_coo_tensor_with_dims_and_tensors", "is_coalesced"),
    *("sparse_dim", "dense_dim", "resize_storage_bytes_"),
}
_ON_HOST = (
    *("linalg_", "_linalg_", "equal", "_coalesce", "embedding_dense_backward", "_grouped_mm"),
    *("_assert_async", "log_sigmoid"),
)
"""Operations whose CUDA code reads values that no kernel has written, or calls a library without a stub."""
_INDEXING = ("index", "index_put_", "index_put", "_index_put_impl_")
_GROUPED_ON_DEVICE = (9, 10)
"""Major compute capabilities whose grouped matmul reads its offsets on the device."""
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_in_flight: collections.deque[list[Tensor]] = collections.deque(maxlen=256)
"""Tensors of the latest collectives: torch keeps NCCL's allocated, but gloo sees only their aliases."""
_thread = threading.local()
"""``steps``: the record of the graph that a thread captures."""


def _alias(tensor: Tensor) -> Tensor:
    """The same memory as a tensor of the CPU, which does not keep that memory allocated."""
    if not tensor.is_cuda:
        return tensor
    if tensor.is_sparse:
        parts = _alias(tensor._indices()), _alias(tensor._values())
        return torch.sparse_coo_tensor(
            *parts, tensor.shape, is_coalesced=tensor.is_coalesced(), check_invariants=False
        )
    storage = tensor.untyped_storage()
    if not storage.nbytes():
        assert not tensor.numel(), "a tensor is used after its memory was freed"
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    host = torch._C._construct_storage_from_data_pointer(
        storage.data_ptr(), torch.device("cpu"), storage.nbytes()
    )
    empty = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return empty.set_(host, tensor.storage_offset(), tensor.shape, tensor.stride())


def _on_host(values: Any) -> Any:
    """Nested arguments with aliases for their tensors; torch's pytrees would take most of a case's time."""
    if isinstance(values, Tensor):
        return _alias(values)
    if type(values) in (list, tuple):
        return type(values)([_on_host(each) for each in values])
    return {key: _on_host(each) for key, each in values.items()} if isinstance(values, dict) else values


def _tensors(values: Any) -> list[Tensor]:
    if isinstance(values, Tensor):
        return [values]
    if isinstance(values, (list, tuple)):
        return [tensor for each in values for tensor in _tensors(each)]
    return _tensors([*values.values()]) if isinstance(values, dict) else []


def _enqueue(step: Callable[[], object]) -> None:
    """Compute now, or at every replay of the graph that is being captured."""
    if (steps := getattr(_thread, "steps", None)) is None:
        step()
    else:
        steps.append(step)


@contextmanager
def _plain() -> Iterator[None]:
    with _disable_current_modes(), torch.inference_mode():
        yield


@functools.cache
def _is_composite(func: Any) -> bool:
    if func.overloadpacket.__name__ in FUSED:
        return False
    return torch._C._dispatch_has_kernel_for_dispatch_key(func.name(), _COMPOSITE)


@functools.cache
def _has_no_values(func: Any) -> bool:
    is_view = func.is_view or torch.Tag.inplace_view in func.tags
    return bool(is_view or func.overloadpacket.__name__ in _NO_VALUES) and not _is_composite(func)


class _Compute(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if _has_no_values(func):
            return func(*args, **kwargs)
        tensors, name = _tensors((*args, *kwargs.values())), func.overloadpacket.__name__
        target = None if kwargs.get("device") is None else torch.device(kwargs["device"]).type
        if func.namespace == "c10d":
            return _collective(func, args, kwargs)
        if target == "meta" or not (target == "cuda" or any(tensor.is_cuda for tensor in tensors)):
            return func(*args, **kwargs)
        if _is_composite(func):
            with self:
                return func._op_dk(_COMPOSITE, *args, **kwargs)
        if name == "_grouped_mm" and torch.cuda.get_device_capability()[0] in _GROUPED_ON_DEVICE:
            return _twice(func, args, kwargs)
        if name in _INDEXING:
            reads_values = any(each.dtype == torch.bool for each in _tensors(args[1]))
        else:
            reads_values = torch.Tag.dynamic_output_shape in func.tags or name.startswith(_ON_HOST)
            reads_values &= "output_size" not in kwargs or kwargs["output_size"] is None
        run = _on_host_alone if reads_values or any(each.is_sparse for each in tensors) else _twice
        return run(func, args, kwargs)


def _host_call(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    host_args, host_kwargs = _on_host((args, dict(kwargs)))
    if kwargs.get("device") is not None:
        host_kwargs["device"] = torch.device("cpu")
    if (generator := kwargs.get("generator")) is not None and generator.device.type == "cuda":
        seed = hash((generator.initial_seed(), generator.get_offset())) % (1 << 63)
        host_kwargs["generator"] = torch.Generator().manual_seed(seed)
    return host_args, host_kwargs


@functools.cache
def _argument_names(func: Any) -> tuple[list[str], list[str]]:
    """Names of all arguments of an operation, and of those that it writes."""
    arguments = func._schema.arguments
    written = [each.name for each in arguments if each.alias_info and each.alias_info.is_write]
    return [each.name for each in arguments], written


def _twice(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    names, changed = _argument_names(func)
    named = dict(zip(names, args, strict=False))
    written = _on_host(_tensors([named.get(name) for name in changed]))
    kept = [tensor.clone() for tensor in written]
    out = func(*args, **kwargs)  # its copies and memsets do move bytes
    for tensor, before in zip(written, kept, strict=True):
        tensor.copy_(before)
    host_args, host_kwargs = _host_call(args, kwargs)
    results = [] if changed else _on_host(_tensors(out))

    def step() -> None:
        values: Sequence[Tensor]
        if func._overloadname.startswith("dtype") and func.overloadpacket.__name__ in ("mm", "addmm"):
            # The CPU has no out_dtype, but products of 16-bit numbers are exact in float32.
            values = [func.overloadpacket(*(each.float() for each in _tensors(host_args)), **host_kwargs)]
        elif fused := FUSED.get(func.overloadpacket.__name__):
            values = fused(dict(zip(named, host_args, strict=True)) | host_kwargs)
        else:
            values = _tensors(func(*host_args, **host_kwargs))
        for result, value in zip(results, values, strict=False):
            result.copy_(value)

    _enqueue(step)
    return out


def _on_host_alone(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """An operation for which the host needs values, and so waits for the device."""
    tensors = _tensors((args, kwargs))
    if func.overloadpacket.__name__ in _INDEXING:
        if not args[0].is_cuda:
            raise RuntimeError("indices should be either on cpu or on the same device as the indexed tensor")
    elif any(not tensor.is_cuda and tensor.dim() for tensor in tensors):
        raise RuntimeError(f"{func}: Expected all tensors to be on the same device")
    if STUB.cudaStreamSynchronize(ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)):
        raise RuntimeError(f"{func}: operation not permitted when stream is capturing")
    host_args, host_kwargs = _host_call(args, kwargs)
    found = func(*host_args, **host_kwargs)
    if func._schema.is_mutable:
        return args[0]
    device = next(tensor.device for tensor in tensors if tensor.is_cuda)
    return tree_map_only(Tensor, lambda tensor: tensor.to(device), found)


def _collective(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    tensors = _tensors(args)
    if not _gloo_for_nccl.is_used:
        return func(*args, **kwargs)
    if not all(tensor.is_cuda for tensor in tensors):
        raise RuntimeError("No backend type associated with device type cpu")
    if not all(tensor.is_contiguous() for tensor in tensors):
        raise ValueError("Tensors must be contiguous")
    _in_flight.append(tensors)
    start = functools.partial(func, *_on_host(args), **kwargs)
    if getattr(_thread, "steps", None) is not None:
        _enqueue(lambda: distributed.Work.unbox(tree_leaves(start())[-1]).wait())
    return start()  # in a capture too, for the handle that the caller waits for


class _GlooForNccl:
    """``init_process_group``, which remembers whether the caller wanted NCCL."""

    def __init__(self) -> None:
        self.is_used, self._real = False, distributed.init_process_group

    def __call__(self, backend: str, device_id: object = None, **options: Any) -> None:
        options.pop("pg_options", None)  # they are NCCL's
        self.is_used = backend == "nccl"
        self._real("gloo", **options)


_gloo_for_nccl = _GlooForNccl()


def _interpret_triton() -> None:
    speed_up()
    allow_libraries()
    round_as_gpu()
    run = interpreter.GridExecutor.__call__

    def launch(self: Any, *arguments: Any, **options: Any) -> None:
        check_launch(self.fn, self.grid, arguments, options)
        with _plain():
            _enqueue(functools.partial(interpret, run, self, _on_host((arguments, options))))

    interpreter.GridExecutor.__call__ = launch


def interpret(real: Callable[..., None], executor: Any, call: Any) -> None:
    """Run a kernel on the host's aliases of its arguments; tools.faults.kernels injects its faults here."""
    arguments, options = call
    real(executor, *arguments, **options)


def _record_graphs() -> None:
    graph: Any = torch.cuda.CUDAGraph
    begin, end, launch = graph.capture_begin, graph.capture_end, graph.replay

    def capture_begin(self: Any, *arguments: Any, **options: Any) -> None:
        begin(self, *arguments, **options)
        self.steps = _thread.steps = []

    def capture_end(self: Any) -> None:
        _thread.steps = None
        end(self)

    def replay(self: Any) -> None:
        launch(self)
        with _plain():
            for step in self.steps:
                step()

    graph.capture_begin, graph.capture_end, graph.replay = capture_begin, capture_end, replay


def install() -> None:
    """Compute from now on, in this thread and in those that start later."""
    _interpret_triton()
    _record_graphs()
    distributed.init_process_group = _gloo_for_nccl  # type: ignore[assignment]
    _Compute().__enter__()  # type: ignore[no-untyped-call]
    thread: Any = threading.Thread
    bootstrap = thread._bootstrap_inner

    def bootstrap_computing(self: threading.Thread) -> None:
        with _Compute():  # type: ignore[no-untyped-call]
            bootstrap(self)

    thread._bootstrap_inner = bootstrap_computing
