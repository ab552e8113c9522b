"""Records the numpy operations that Triton's interpreter makes for a kernel, and repeats them.

The interpreter spends most of its time on types, which are the same for every program of a kernel. A trace is
cut into segments wherever Python reads a value, for a branch or a loop; that value selects the next segment.
The second launch of every variant of a kernel is also interpreted, and must give the same bytes.
"""

import collections
import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from unittest import mock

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

    def call(self, name: str, function: Function, *arguments: Any) -> Any:
        slots = [(at, self._slots[id(each)]) for at, each in enumerate(arguments) if id(each) in self._slots]
        if self._is_inside or not (slots or name in _VARYING):
            return function(*arguments)
        self._is_inside = True
        result = function(*arguments)
        self._is_inside = False
        self.segments[self._route].append(_Step(function, list(arguments), slots, name))
        if name == "read":
            self._route += (result,)
            self.segments[self._route] = []
        elif result is not None:
            assert isinstance(result, interpreter.TensorHandle), f"{name} cannot be traced"
            self._slots[id(result)] = len(self._results)
        self._results.append(result)
        return result

    def reduce(self, operation: Any, values: Any) -> Any:
        kinds = {}

        def apply(handle: Any) -> Any:
            found = operation.apply_impl((tl.tensor(handle, values.type),))
            [found] = found if isinstance(found, (list, tuple)) else [found]
            kinds["result"] = found.type
            return found.handle

        return tl.tensor(self.call("reduce", apply, values.handle), kinds["result"])

    def watch_reads(self, real: Function, tensor: Any, scope: Any) -> None:
        real(tensor, scope)
        scope.set_attr(tensor, "__bool__", lambda value: self.call("read", _read_bool, value.handle))
        scope.set_attr(tensor, "__index__", lambda value: self.call("read", _read_int, value.handle))


def _read_bool(handle: Any) -> bool:
    return bool(handle.data.size != 1 or handle.data.item())


def _read_int(handle: Any) -> int:
    return int(handle.data.item())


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


def _replay(segments: Mapping[Route, list[_Step]], handles: Sequence[Any]) -> bool:
    """Run the builder's current program; if it takes a new route, undo its stores and return False."""
    results = list(handles)
    route: Route = ()
    overwritten = []
    while (steps := segments.get(route)) is not None:
        goes_on = bool(steps) and steps[-1].name == "read"
        for function, arguments, slots, name in steps:
            for position, slot in slots:
                arguments[position] = results[slot]
            if goes_on and name == "create_masked_store":
                pointers, _, mask = arguments[:3]
                old = _BUILDER.create_masked_load(pointers, mask, None, None, None, False)
                overwritten.append((pointers, old, mask))
            results.append(function(*arguments))
        if not goes_on:
            return True
        route += (results[-1],)
    for store in reversed(overwritten):
        _BUILDER.create_masked_store(*store, None, None)
    return False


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
    for index in itertools.product(*map(range, grid)):
        _BUILDER.set_grid_idx(*index)
        if not _replay(segments, handles):
            segments.update(_record(real, functools.partial(executor.fn, **values), handles))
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
