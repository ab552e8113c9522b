"""Give gloo the semantics of NCCL, so that ranks on CPUs show the faults that ranks on GPUs would have.

    from start to wait   a result is NaN; an input or result that changes or loses its memory is an error
    wait                 returns at once; the host is held only when it uses that result or a later one
    messages             are matched by their order, not by their tags
    a lost peer          is not noticed: the rank waits until the timeout
    the teardown         waits for all ranks, also when Python exits

Gloo works on private copies. Only the thread that has entered ``nccl_semantics`` runs ahead of its
collectives, and not within a backward pass, whose reads of tensors cannot be seen from Python.
"""

import contextlib
import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from tokenmill.parallel import collectives

distributed: Any = torch.distributed
_Start = Callable[..., Any]
_POISON_INTEGER = 113


@contextlib.contextmanager
def _unobserved() -> Iterator[None]:
    """Hide operations from all modes, such as that of selective recomputation, which counts them."""
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch(), torch.inference_mode(False):
        yield


def _alias(tensor: Tensor) -> Tensor:
    """Return a tensor on the same memory, whose changes autograd does not see."""
    assert tensor.is_contiguous(), "NCCL takes contiguous tensors only"
    empty = torch.empty(0, dtype=tensor.dtype, device="cpu")
    return empty.set_(tensor.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride())


def _has_memory(tensor: Tensor) -> bool:
    return bool(tensor.untyped_storage().nbytes()) or not tensor.numel()


def _read_bytes(tensor: Tensor) -> bytes:
    assert _has_memory(tensor), "memory was freed in flight"
    # The copy is needed since memory that numpy has seen can no longer be resized.
    return tensor.clone().view(-1).view(torch.uint8).numpy().tobytes() if tensor.numel() else b""


class _LateWork:
    """Handle of one collective; ``start`` gets copies of the results, and then of the inputs."""

    def __init__(
        self, stream: "Stream", results: Sequence[Tensor], inputs: Sequence[Tensor], start: _Start
    ) -> None:
        self._stream = stream
        stream.before_use([*results, *inputs])
        with _unobserved():
            self._tensors = [_alias(each) for each in (*results, *inputs)]
            self._copies = [each.clone() for each in self._tensors]
            self._results = self._tensors[: len(results)]
            self.storages = {each.untyped_storage()._cdata for each in self._results}
            for result in self._results:
                result.fill_(torch.nan if result.is_floating_point() else _POISON_INTEGER)
                if len(inputs) == 1 and inputs[0].numel() < result.numel():
                    self._tensors[-1].copy_(self._copies[-1])  # a gather in place leaves the rank's own part
            self._before = [_read_bytes(each) for each in self._tensors]
            with stream.ignoring_loss():
                work = start(*self._copies)
        self.finish: Callable[[], object] = lambda: work.wait()  # noqa: PLW0108 - a coalesced one has no wait
        stream.in_flight.append(self)

    def is_completed(self) -> bool:
        return False

    def wait(self) -> None:
        if self not in self._stream.in_flight:
            return
        self._stream.in_flight.remove(self)
        with _unobserved():
            assert list(map(_read_bytes, self._tensors)) == self._before, "a tensor was changed in flight"
        self._stream.enqueue(self)

    def deliver(self) -> None:
        with _unobserved():
            with self._stream.ignoring_loss():
                self.finish()
            for result, values in zip(self._results, self._copies, strict=False):
                if _has_memory(result):
                    result.copy_(values)


class Stream(TorchFunctionMode):
    """The collectives that a rank's GPU would wait for; they complete, in order, when a result is used."""

    def __init__(self, timeout_seconds: float) -> None:
        super().__init__()
        self.timeout_seconds = timeout_seconds
        self.in_flight: list[_LateWork] = []
        self._awaited: deque[_LateWork] = deque()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._awaited:
            self.before_use([*args, *(kwargs or {}).values()])
        return func(*args, **(kwargs or {}))

    def enqueue(self, work: _LateWork) -> None:
        """Let all later work depend on a collective."""
        self._awaited.append(work)
        modes = torch.overrides._get_current_function_mode_stack()  # type: ignore[no-untyped-call]  # torch's
        if self not in modes or torch._C._current_graph_task_id() >= 0:
            self.synchronize()

    def before_use(self, values: Sequence[Any]) -> None:
        """Complete the awaited collectives up to the last that writes one of these values."""
        nested = [item for each in values if isinstance(each, list | tuple) for item in each]
        with torch._C.DisableTorchFunction():
            used = {each.untyped_storage()._cdata for each in (*values, *nested) if isinstance(each, Tensor)}
        while any(used & work.storages for work in self._awaited):
            self._awaited.popleft().deliver()

    def synchronize(self) -> None:
        """Hold the host until all awaited collectives are complete."""
        while self._awaited:
            self._awaited.popleft().deliver()

    @contextlib.contextmanager
    def ignoring_loss(self) -> Iterator[None]:
        """Keep back gloo's report of a closed connection until the timeout."""
        try:
            yield
        except RuntimeError:
            time.sleep(self.timeout_seconds)
            raise


class _Functions:
    """Replacements of torch's functions; each gets the original as its first argument."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def _start(
        self, real: _Start, results: list[Tensor], inputs: list[Tensor], *rest: Any, **options: Any
    ) -> Any:
        is_async = options.pop("async_op", False)
        work = _LateWork(
            self._stream, results, inputs, lambda *copies: real(*copies, *rest, **options, async_op=True)
        )
        if not is_async:
            work.wait()
        return work

    def move(self, real: _Start, result: Tensor, source: Tensor, *rest: Any, **options: Any) -> Any:
        return self._start(real, [result], [source], *rest, **options)

    def all_reduce(self, real: _Start, tensor: Tensor, *rest: Any, **options: Any) -> Any:
        return self._start(real, [tensor], [], *rest, **options)

    def reduce_scatter(self, real: _Start, result: Tensor, parts: list[Tensor], **options: Any) -> Any:
        return self._start(
            lambda own, *rows, **given: real(own, list(rows), **given), [result], parts, **options
        )

    def broadcast(self, real: _Start, tensor: Tensor, source: int, **options: Any) -> Any:
        if source == distributed.get_rank():
            return self._start(real, [], [tensor], source, **options)
        return self._start(real, [tensor], [], source, **options)

    def isend(self, real: _Start, tensor: Tensor, peer: int, group: Any, tag: int) -> Any:
        return _LateWork(self._stream, [], [tensor], lambda copy: real(copy, peer, group))

    def irecv(self, real: _Start, tensor: Tensor, peer: int, group: Any, tag: int) -> Any:
        return _LateWork(self._stream, [tensor], [], lambda copy: real(copy, peer, group))

    def batch_isend_irecv(self, _: _Start, operations: Sequence[_Start]) -> list[Any]:
        return [start() for start in operations]

    @contextlib.contextmanager
    def coalescing(self, real: _Start, *arguments: Any, **options: Any) -> Iterator[Any]:
        first = len(self._stream.in_flight)
        with real(*arguments, **options) as manager:
            yield manager
        [work] = manager.works
        finish = functools.cache(work.wait)
        manager.works = self._stream.in_flight[first:]
        for each in manager.works:
            each.finish = finish

    def backward(self, real: _Start, *arguments: Any, **options: Any) -> Any:
        self._stream.synchronize()
        return real(*arguments, **options)

    def get_backend(self, _: _Start) -> str:
        return "nccl"

    def split_group(self, _: _Start, split_ranks: list[list[int]], timeout: Any) -> Any:
        made = [(ranks, distributed.new_group(ranks, timeout=timeout)) for ranks in split_ranks]
        return next(group for ranks, group in made if distributed.get_rank() in ranks)

    def destroy_process_group(self, real: _Start) -> None:
        self._stream.synchronize()
        store = distributed.distributed_c10d._get_default_store()
        deadline = time.monotonic() + self._stream.timeout_seconds
        with contextlib.suppress(distributed.DistError):  # the store ends with rank 0, which has seen all
            store.add("teardown", 1)
            while store.add("teardown", 0) < distributed.get_world_size():
                assert time.monotonic() < deadline, "the teardown waits for ranks that do not come"
                time.sleep(0.01)
        real()


@contextlib.contextmanager
def nccl_semantics(timeout_seconds: float = 0.0) -> Iterator[None]:
    """Let the collectives of a block behave as NCCL's; a lost peer costs ``timeout_seconds``.

    Raises:
        AssertionError: a tensor was changed or freed in flight, or a collective was never awaited.
    """
    stream = Stream(timeout_seconds)
    late = _Functions(stream)
    names = ["all_reduce", "reduce_scatter", "broadcast", "isend", "irecv", "batch_isend_irecv"]
    names += ["get_backend", "split_group", "destroy_process_group"]
    replaced: list[tuple[Any, str, _Start]] = [
        *((distributed, name, getattr(late, name)) for name in names),
        (distributed, "all_to_all_single", late.move),
        (collectives, "_ALL_GATHER", late.move),
        (collectives, "_REDUCE_SCATTER", late.move),
        (distributed.distributed_c10d, "_coalescing_manager", late.coalescing),
        (torch.autograd, "_engine_run_backward", late.backward),
    ]
    with contextlib.ExitStack() as stack:
        for owner, name, function in replaced:
            stack.enter_context(
                mock.patch.object(owner, name, functools.partial(function, getattr(owner, name)))
            )
        stack.enter_context(mock.patch.object(distributed, "P2POp", functools.partial))
        stack.enter_context(stream)
        yield
        stream.synchronize()
    assert not stream.in_flight, f"{len(stream.in_flight)} collectives were never awaited"


_for_good = contextlib.ExitStack()


@functools.cache
def keep_nccl_semantics(timeout_seconds: float) -> None:
    """Enter ``nccl_semantics`` for the life of this process, whose exit waits if a process group is left."""

    def destruct() -> None:
        threading.main_thread().join()
        if distributed.is_initialized():
            time.sleep(timeout_seconds)

    _for_good.enter_context(nccl_semantics(timeout_seconds))
    threading.Thread(target=destruct, name="destructor").start()
