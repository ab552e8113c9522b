"""Records the numpy operations that Triton's interpreter makes for a kernel, and repeats them in batches.

The interpreter runs one program after another, and checks the same types again for each of them. A trace is
cut into segments wherever Python reads a value, for a branch or a loop; that value selects the next segment.
The second launch of every variant of a kernel is also interpreted, and must give the same bytes.
"""

import collections
import copy
import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
import triton.language as tl
from triton.runtime import interpreter

__all__ = ["launch"]

Function = Callable[..., Any]
Route = tuple[Any, ...]
"""The values that Python has read so far."""
_BUILDER = interpreter.interpreter_builder
_METHODS = [name for name in dir(_BUILDER) if name.startswith(("create_", "get_")) and name != "create_store"]
"""The one that is left out calls ``create_masked_store``."""
_VARYING = ("create_get_program_id", "create_get_num_programs")


class _Step(NamedTuple):
    function: Function
    arguments: list[Any]
    slots: list[tuple[int, int]]
    """Position of each argument that varies, and the number of the earlier result that it is."""
    name: str


_traces: dict[Any, dict[Route, list[_Step]]] = collections.defaultdict(dict)
_num_launches: collections.Counter[Any] = collections.Counter()


class _Recorder:
    """Notes the outermost calls of the interpreter's builder; what depends on no argument is a constant."""

    def __init__(self, handles: Sequence[Any]) -> None:
        self.segments: dict[Route, list[_Step]] = {(): []}
        self._route: Route = ()
        self._results = list(handles)
        self._slots = {id(handle): number for number, handle in enumerate(handles)}
        self._is_inside = False

    def call(self, name: str, function: Function, *arguments: Any, batched: Function | None = None) -> Any:
        slots = [(at, self._slots[id(each)]) for at, each in enumerate(arguments) if id(each) in self._slots]
        if self._is_inside or not (slots or name in _VARYING):
            return function(*arguments)
        self._is_inside = True
        result = function(*arguments)
        self._is_inside = False
        batched = batched or _BATCHED.get(name, function)
        self.segments[self._route].append(_Step(batched, list(arguments), slots, name))
        if name == "read":
            self._route += (result,)
            self.segments[self._route] = []
        elif result is not None:
            assert isinstance(result, interpreter.TensorHandle), f"{name} cannot be traced"
            self._slots[id(result)] = len(self._results)
        self._results.append(result)
        return result

    def reduce(self, operation: Any, values: Any) -> Any:
        found = _apply_reduction(operation, values)
        shifted = copy.copy(operation)
        shifted.axis += 1
        shifted.to_tensor = lambda data, dtype: data  # Triton's shapes must be powers of two

        def apply(handle: Any) -> Any:
            data = _apply_reduction(shifted, tl.tensor(handle, values.type)).astype(found.handle.data.dtype)
            return interpreter.TensorHandle(data.reshape(-1, *found.handle.data.shape), found.handle.dtype)

        self.call("reduce", lambda _: found.handle, values.handle, batched=apply)
        return found

    def watch_reads(self, real: Function, tensor: Any, scope: Any) -> None:
        def read(value: Any) -> int:
            return int(self.call("read", lambda handle: handle.data.item(), value.handle))

        real(tensor, scope)
        scope.set_attr(tensor, "__bool__", lambda value: value.type.is_block() or bool(read(value)))
        scope.set_attr(tensor, "__index__", read)


def _apply_reduction(operation: Any, values: Any) -> Any:
    found = operation.apply_impl((values,))
    return found[0] if isinstance(found, (list, tuple)) else found


def _record(real: Function, program: Function, handles: Sequence[Any]) -> dict[Route, list[_Step]]:
    """Interpret the builder's current program."""
    recorder = _Recorder(handles)
    place = _BUILDER.grid_dim, _BUILDER.grid_idx

    def run() -> None:
        _BUILDER.grid_dim, _BUILDER.grid_idx = place
        program()

    def reduce(operation: Any, values: Any) -> Any:
        return recorder.reduce(operation, values)

    methods = {name: functools.partial(recorder.call, name, getattr(_BUILDER, name)) for name in _METHODS}
    watch_reads = functools.partial(recorder.watch_reads, interpreter._patch_lang_tensor)
    with (
        mock.patch.dict(vars(_BUILDER), methods),
        mock.patch.object(interpreter, "_patch_lang_tensor", watch_reads),
        mock.patch.object(interpreter.ReduceScanOpInterface, "apply", reduce),
    ):
        real(interpreter.GridExecutor(run, [], (1,)))
    return recorder.segments


def _with_data(change: Function) -> Function:
    return lambda handle, *others: interpreter.TensorHandle(change(handle.data, *others), handle.dtype.scalar)


def _spread(*arguments: Any) -> list[Any]:
    """Give all handles one shape, for operations that do not broadcast."""
    is_handle = [isinstance(each, interpreter.TensorHandle) for each in arguments]
    shape = np.broadcast(*(each.data for each in itertools.compress(arguments, is_handle))).shape
    return [
        interpreter.TensorHandle(_filled(each.data, shape), each.dtype) if spreads else each
        for each, spreads in zip(arguments, is_handle, strict=True)
    ]


def _filled(data: Any, shape: tuple[int, ...]) -> Any:
    return data if data.shape == shape else np.full(shape, data)


def _splat(kind: Any, handle: Any) -> Any:
    data = handle.data.reshape(-1, *[1] * len(kind.shape))
    return interpreter.TensorHandle(_filled(data, (len(data), *kind.shape)), handle.dtype.scalar)


_BATCHED: Mapping[str, Function] = {
    "create_splat": _splat,
    "create_broadcast": _with_data(lambda data, shape: _filled(data, (len(data), *shape))),
    "create_expand_dims": _with_data(lambda data, dim: np.expand_dims(data, dim + 1)),
    "create_reshape": _with_data(lambda data, shape, _: data.reshape(len(data), *shape)),
    "create_trans": _with_data(lambda data, dims: data.transpose(0, *(dim + 1 for dim in dims))),
    "create_join": lambda *arguments: _BUILDER.create_join(*_spread(*arguments)),
    "create_masked_load": lambda *arguments: _BUILDER.create_masked_load(*_spread(*arguments)),
    "create_masked_store": lambda *arguments: _BUILDER.create_masked_store(*_spread(*arguments)),
    "create_get_num_programs": lambda dim: _batch_of_one(_BUILDER.create_get_num_programs(dim)),
    "create_get_program_id": lambda dim: interpreter.TensorHandle(_BUILDER.grid_idx[:, [dim]], tl.int32),
    "read": lambda handle: handle.data.reshape(len(handle.data)),
}
"""Operations that must know that a varying value's first dim is for the programs; the others broadcast."""
_batch_of_one = _with_data(lambda data: data[None])


def _replay(segments: Mapping[Route, list[_Step]], handles: Sequence[Any], programs: Any) -> list[Any] | None:
    """Run programs [P, 3] at once.

    Returns:
        No group if they are done. Otherwise their stores are undone: the groups into which a branch divides
        them, or None at a route that has no trace yet.
    """
    _BUILDER.grid_idx = programs
    results = [_batch_of_one(handle) for handle in handles]
    route: Route = ()
    overwritten = []
    groups = None
    while groups is None and (steps := segments.get(route)) is not None:
        goes_on = bool(steps) and steps[-1].name == "read"
        for function, arguments, slots, name in steps:
            for position, slot in slots:
                arguments[position] = results[slot]
            if goes_on and name == "create_masked_store":
                pointers, _, mask = _spread(*arguments[:3])
                old = _BUILDER.create_masked_load(pointers, mask, None, None, None, False)
                overwritten.append((pointers, old, mask))
            results.append(function(*arguments))
        if not goes_on:
            return []
        read = sorted(set(results[-1].tolist()))
        route += (read[0],)
        groups = [programs[results[-1] == each] for each in read] if len(read) > 1 else None
    for store in reversed(overwritten):
        _BUILDER.create_masked_store(*store, None, None)
    return groups


def launch(real: Function, executor: Any, arguments: Mapping[str, Any]) -> None:
    """Do what ``real(executor, **arguments)`` does, the interpreter's launch on tensors of the CPU."""
    values = {
        name: each if name in executor.constexprs else interpreter._implicit_cvt(each)
        for name, each in arguments.items()
    }
    handles = [each.handle for each in values.values() if isinstance(each, tl.tensor)]
    key = executor.fn, *(each.type.name if isinstance(each, tl.tensor) else each for each in values.values())
    _num_launches[key] += 1
    expected = _interpret_aside(real, executor, arguments) if _num_launches[key] == 2 else []
    grid = (*(executor.grid(values) if callable(executor.grid) else executor.grid), 1, 1)[:3]
    segments = _traces[key]
    _BUILDER.set_grid_dim(*grid)
    waiting = [np.indices(grid, dtype=np.int32).reshape(3, -1).T]
    while waiting:
        programs = waiting.pop()
        groups = _replay(segments, handles, programs) if len(programs) else []
        if groups is None:
            _BUILDER.set_grid_idx(*programs[0])
            segments.update(_record(real, functools.partial(executor.fn, **values), handles))
            groups = [programs[1:]]
        waiting += groups
    assert all(itertools.starmap(torch.equal, expected)), f"the trace of {executor.fn.__name__} is wrong"


def _interpret_aside(real: Function, executor: Any, arguments: Mapping[str, Any]) -> list[tuple[Any, Any]]:
    """Return the memory of each tensor, unchanged, and the bytes that the interpreter leaves in it."""
    tensors = [each for each in arguments.values() if isinstance(each, torch.Tensor)]
    memories = [torch.empty(0, dtype=torch.uint8).set_(each.untyped_storage()) for each in tensors]
    before = [each.clone() for each in memories]
    real(executor, **arguments)
    pairs = [(each, each.clone()) for each in memories]
    for memory, old in zip(memories, before, strict=True):
        memory.copy_(old)
    return pairs
