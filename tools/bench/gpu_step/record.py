"""Add every operation of a step, with its FLOPs and bytes, to the stand-in's trace of streams and NCCL."""

import contextlib
import json
import math
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any
from unittest import mock

import torch
from tools.bench.gpu_step.fla import fla_work
from tools.bench.gpu_step.price import NUM_MULTIPROCESSORS
from tools.null_cuda import device
from torch import Tensor, distributed
from torch.utils._python_dispatch import TorchDispatchMode
from triton.runtime.jit import JITFunction

__all__ = ["recording"]

Work = dict[str, Any]
"""The kind of a kernel, its bytes and, if it multiplies matrices, its sizes."""
_PLUMBING = ("collectives.py", "jit.py")
_MATMULS = ("mm", "addmm", "bmm", "baddbmm", "_grouped_mm", "_scaled_mm")
_SCATTERED = ("index", "gather", "scatter", "embedding", "sort", "topk", "cumsum", "conv", "triangular")
_WRITES_ONLY = ("copy_", "zero_", "fill_", "_foreach_copy_")
_FLASH_FLOPS = {"_forward_kernel": 4, "_keys_kernel": 8, "_queries_kernel": 6}
"""For a query, a key and a channel."""
_forward_sites: dict[int, str] = {}


def _tensors(*values: Any) -> list[Tensor]:
    flat = (each for value in values for each in (value if isinstance(value, list | tuple) else [value]))
    return [each for each in flat if isinstance(each, Tensor) and each.is_cuda]


def _count_bytes(tensors: Iterable[Tensor]) -> int:
    """Return the bytes of tensors, in which an expanded dim counts once."""
    return sum(
        each.element_size() * math.prod(size for dim, size in enumerate(each.shape) if each.stride(dim))
        for each in tensors
    )


def _find_site() -> str:
    """Return the innermost line of tokenmill; for torch's own backward nodes, that of their forward pass."""
    frame: FrameType | None = sys._getframe(2)
    while frame and ("src/tokenmill" not in (path := frame.f_code.co_filename) or path.endswith(_PLUMBING)):
        frame = frame.f_back
    if frame is None:
        node = torch._C._current_autograd_node()
        return _forward_sites.get(node._sequence_nr(), node.name()) if node else "?"
    site = f"{path.rpartition('tokenmill/')[2]}:{frame.f_lineno}"
    if threading.current_thread() is threading.main_thread():
        _forward_sites.setdefault(torch._C._autograd._get_sequence_nr() - 1, site)
    return site


def _emit(name: str, work: Work) -> None:
    place = {"name": name, "site": _find_site(), "stream": torch._C._cuda_getCurrentRawStream(0)}
    device.trace("op " + json.dumps(place | work))


def _matmul_work(name: str, args: Sequence[Any]) -> Work:
    left, right = args[1:3] if "add" in name else args[:2]
    batch = len(left) if left.dim() == 3 else 1
    inner = left.shape[-1]
    if name == "_grouped_mm" and right.dim() == 2:  # in the weights' gradient the groups divide the inner dim
        batch = len(args[2])
        inner /= batch
    sizes = [batch, left.shape[-2], right.shape[-1], inner]
    return {"kind": "matmul", "mnk": sizes, "size": left.element_size()}


def _attention_work(name: str, args: Sequence[Any]) -> Work:
    is_backward = "backward" in name
    query, key = args[1:3] if is_backward else args[:2]
    kind = "sdpa" if "dot_product" in name else "fa2"
    num_keys = key.shape[2]
    is_causal = True
    if kind == "fa2":
        _, _, _, num_keys, _, is_causal, *_ = args[6 if is_backward else 3 :]
    flops = (10 if is_backward else 4) * query.numel() * num_keys / (2 if is_causal else 1)
    return {"kind": kind, "flops": flops, "head": query.shape[-1], "keys": num_keys}


def _norm_work(name: str, args: Sequence[Any], outputs: list[Tensor]) -> Work:
    """Return the work of torch's RMSNorm, after aten/src/ATen/native/cuda/layer_norm_kernel.cu."""
    work: Work = {"kind": "dense", "bytes": _count_bytes(_tensors(*args) + outputs)}
    if name.endswith("backward") and args[-1][1]:
        # A second kernel reads inputs and gradients again for the weight's gradient. A block has 32 columns,
        # and loops over all rows, 256 at a time; only very many narrow rows are divided among blocks.
        width = args[0].shape[-1]
        num_rows = args[0].numel() // width
        is_divided = num_rows > 65_536 and width // 32 < NUM_MULTIPROCESSORS // 2
        turns = 1 if is_divided else num_rows / 256
        work["then"] = {"kind": "dense", "bytes": _count_bytes(args[:2]), "turns": turns, "launches": 0}
    return work


def _adamw_work(_name: str, args: Sequence[Any], _outputs: list[Tensor]) -> Work:
    """Return the work of a step that clips, in which torch writes gradients too (fused_adam_utils.cuh)."""
    return {"kind": "dense", "bytes": 2 * _count_bytes(_tensors(*args[:4]))}


_FUSED = {"_fused_rms_norm": _norm_work, "_fused_rms_norm_backward": _norm_work, "_fused_adamw_": _adamw_work}


def _torch_work(name: str, args: Sequence[Any], outputs: list[Tensor]) -> Work:
    if name in ("index", "index_select", "gather", "embedding"):  # vectorized since pytorch#151490
        return {"kind": "dense", "bytes": 2 * _count_bytes(outputs)}
    if name.removeprefix("new_").startswith(("zeros", "ones", "full")):
        return {"kind": "dense", "bytes": _count_bytes(outputs)}
    read = args[1:] if name in _WRITES_ONLY else args
    moved = {"bytes": _count_bytes(outputs or _tensors(args[0])) + _count_bytes(_tensors(*read))}
    if name.rstrip("_") in _MATMULS:
        return moved | _matmul_work(name, args)
    if "flash_attention" in name:
        return moved | _attention_work(name, args)
    if any(part in name for part in _SCATTERED):
        return {**moved, "kind": "scattered"}
    large = [each for each in _tensors(*args) + outputs if each.dim()]
    is_dense = all(each.is_contiguous() for each in large)
    is_dense &= len({each.shape for each in large}) < 2 or "foreach" in name
    is_dense &= len({each.dtype for each in large}) < 2 or name in ("_to_copy", "copy_", "_foreach_copy_")
    return {**moved, "kind": "dense" if is_dense else "strided"}


def _triton_work(module: str, name: str, named: Mapping[str, Any], grid: Any) -> Work:
    """Return the work of a Triton kernel, which by default reads or writes each of its tensors once."""
    distinct = {each.data_ptr(): each for each in _tensors(*named.values())}
    work: Work = {"kind": "scattered" if module == "ssd" else "dense"}
    work["bytes"] = _count_bytes(distinct.values())
    if name == "_gradient_kernel":
        work["bytes"] *= 2
    if (module, name) == ("norm", "_backward_kernel"):
        work["turns"] = named["num_rows"] / grid[0] / named.get("ROWS", 1)
    if module == "flash" and name in _FLASH_FLOPS:
        # A sequence is taken for one document, so a square tile is causal and any other is full.
        num_keys = named["num_keys"]
        pairs = named["query"].numel() * num_keys / (2 if named["num_queries"] == num_keys else 1)
        work |= {
            "kind": "triton",
            "flops": _FLASH_FLOPS[name] * pairs,
            "head": named["HEAD"],
            "keys": num_keys,
        }
    return work


class _Recorder(TorchDispatchMode):
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func._schema.name.partition("::")[2]
        kwargs = kwargs or {}
        if func.namespace == "c10d":
            boxed = next(each for each in args if isinstance(each, torch.ScriptObject))
            group = distributed.ProcessGroup.unbox(boxed)
            ranks = distributed.get_process_group_ranks(group)
            _emit(name, {"kind": "call", "ranks": ranks, "rank": group.rank()})
            return func(*args, **kwargs)
        before = device._COUNTERS[0]
        result = func(*args, **kwargs)
        launches = device._COUNTERS[0] - before
        find_work = _FUSED.get(name, _torch_work)
        work = find_work(name, args, _tensors(kwargs.get("out", result))) if launches else {"kind": "view"}
        _emit(name, work | {"launches": launches})
        return result


@contextlib.contextmanager
def recording(facts: Mapping[str, Any]) -> Iterator[None]:
    """Trace a step; ``facts`` about the job are added to the trace's end."""
    run = JITFunction.run

    def traced(self: Any, *arguments: Any, grid: Any, warmup: bool, **options: Any) -> None:
        module = self.fn.__module__.rpartition(".")[2]
        named = dict(zip(self.arg_names, arguments, strict=False)) | options
        work = _triton_work(module, self.fn.__name__, named, grid)
        if self.fn.__module__.startswith("fla."):
            work |= fla_work(self.fn.__name__, named)
        _emit(f"triton {module}.{self.fn.__name__}", work | {"launches": 1})
        run(self, *arguments, grid=grid, warmup=warmup, **options)

    device.trace("begin")
    recorder = _Recorder()  # type: ignore[no-untyped-call]  # torch's
    with mock.patch.object(JITFunction, "run", traced), device.counting() as counts, recorder:
        yield
    counted = {"launches": counts.launches + counts.triton, "syncs": counts.syncs, "peak": counts.peak_bytes}
    device.trace("end " + json.dumps({**facts, **counted}))
