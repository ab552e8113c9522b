"""A pytest plugin that records how much of its limit every numeric comparison uses; for tools/margins.

It sees ``assert_close``, ``allclose``, ``isclose``, ``pytest.approx``, and ``assert error < limit`` where the
limit has a small literal or a named constant. Comparisons in other processes are not seen.
"""

import ast
import functools
import inspect
import json
import math
import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from _pytest.assertion import rewrite

MAX_LITERAL = 1e-2  # a larger bound in an assert is rarely about rounding
_RECORDER = "@record_bound"  # no test can have this name
_found: dict[tuple[str, int], tuple[float, float]] = {}
"""Of the running test, by file and line: the error that is closest to its limit, and that limit."""


def record(error: Any, limit: Any) -> None:
    """Note the element whose error is closest to its limit, for the calling line of a test file.

    An error beyond its limit counts only if the test fails, since tests also assert that values differ.
    """
    errors, limits = (each.ravel() for each in np.broadcast_arrays(_to_array(error), _to_array(limit)))
    is_limited = np.isfinite(errors) & np.isfinite(limits) & (limits > 0)
    frame = inspect.currentframe()
    while frame is not None and not Path(frame.f_code.co_filename).name.startswith("test_"):
        frame = frame.f_back
    if frame is None or not is_limited.any():
        return
    errors, limits = errors[is_limited], limits[is_limited]
    with np.errstate(over="ignore"):
        index = np.argmax(errors / limits)
    place = (frame.f_code.co_filename, frame.f_lineno)
    pairs = [(float(errors[index]), float(limits[index])), _found.get(place, (0.0, math.inf))]
    _found[place] = max(pairs, key=lambda pair: pair[0] / pair[1])


def _to_array(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu()
        value = (value if value.is_complex() else value.double()).numpy()
    array = np.asarray(value)
    return array if np.iscomplexobj(array) else array.astype(np.float64)


def _record_close(got: Any, want: Any, rtol: float, atol: float) -> None:
    got, want = _to_array(got), _to_array(want)
    with np.errstate(invalid="ignore"):  # equal infinities
        record(np.abs(got - want), atol + rtol * np.abs(want))


def _recording(compare: Callable[..., Any], rtol: float, atol: float) -> Callable[..., Any]:
    """``compare(got, want, rtol, atol)`` with these defaults, which also records."""

    @functools.wraps(compare)
    def recording(got: Any, want: Any, *values: Any, **named: Any) -> Any:
        given = dict(zip(("rtol", "atol"), values, strict=False)) | named
        result = compare(got, want, *values, **named)
        relative = given.get("rtol", given.get("rel_tol", rtol))
        _record_close(got, want, relative, given.get("atol", given.get("abs_tol", atol)))
        return result

    return recording


def _recording_approx(equals: Callable[[Any, Any], bool]) -> Callable[[Any, Any], bool]:
    def recording(approx: Any, got: Any) -> bool:
        numbers = (int, float, np.floating)
        if (
            isinstance(got, numbers)
            and isinstance(approx.expected, numbers)
            and math.isfinite(approx.expected)
        ):
            record(abs(float(got) - float(approx.expected)), approx.tolerance)
        return equals(approx, got)

    return recording


def _record_bound(error: Any, limit: Any) -> tuple[Any, Any]:
    if all(isinstance(each, (float, np.floating, np.ndarray, torch.Tensor)) for each in (error, limit)):
        record(error, limit)
    return error, limit


def _is_limit(node: ast.AST) -> bool:
    if isinstance(node, ast.Constant):
        return isinstance(node.value, float) and 0 < node.value <= MAX_LITERAL
    name = getattr(node, "id", getattr(node, "attr", ""))
    return name.isupper() or name in ("tolerance", "bound", "eps")


class _Bounds(ast.NodeTransformer):
    """Makes ``error < limit`` pass both sides through the recorder, each evaluated once."""

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        signs = {ast.Lt: "<", ast.LtE: "<="}
        sign = signs.get(type(node.ops[0]))
        if sign is None or len(node.ops) > 1 or not any(map(_is_limit, ast.walk(node.comparators[0]))):
            return node
        call = ast.parse(f"(lambda error, limit: error {sign} limit)(*record(0, 0))", mode="eval").body
        inner = call.args[0].value  # type: ignore[attr-defined]  # as parsed above
        inner.func.id = _RECORDER
        for part in ast.walk(call):
            ast.copy_location(part, node)
        inner.args = [node.left, node.comparators[0]]
        return call


def _rewriting(rewrite_asserts: Callable[..., None]) -> Callable[..., None]:
    def rewriting(module: ast.Module, *values: Any) -> None:
        for node in ast.walk(module):
            if isinstance(node, ast.Assert):
                node.test = _Bounds().visit(node.test)
        rewrite_asserts(module, *values)

    return rewriting


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that tools/margins passes."""
    parser.addoption("--margins", type=Path, required=True, help="file to append JSON lines to")
    parser.addoption("--margins-like", type=Path, help="run only the tests that have a line in this file")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that compared no numbers in an earlier run."""
    if earlier := config.getoption("--margins-like"):
        tests = {json.loads(line)["test"] for line in earlier.read_text().splitlines()}
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in tests])
        items[:] = [item for item in items if item.nodeid in tests]


def pytest_configure(config: pytest.Config) -> None:
    """Replace the comparisons for this session."""
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setattr(torch, "isclose", _recording(torch.isclose, 1e-5, 1e-8))  # assert_close calls it
    patch.setattr(torch, "allclose", _recording(torch.allclose, 1e-5, 1e-8))
    patch.setattr(np.testing, "assert_allclose", _recording(np.testing.assert_allclose, 1e-7, 0))
    patch.setattr(math, "isclose", _recording(math.isclose, 1e-9, 0))
    scalar = type(pytest.approx(1.0))
    patch.setattr(scalar, "__eq__", _recording_approx(scalar.__eq__))
    patch.setitem(vars(sys.modules["builtins"]), _RECORDER, _record_bound)
    patch.setattr(rewrite, "rewrite_asserts", _rewriting(rewrite.rewrite_asserts))
    # cached test modules do not record, and those that record must not be cached for other sessions
    patch.setattr(rewrite, "_read_pyc", lambda *_: None)
    patch.setattr(rewrite, "_write_pyc", lambda *_: False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Append a line for each limit of the test."""
    result = yield
    with item.config.getoption("--margins").open("a") as output:
        for (file, line), (error, limit) in _found.items():
            if error <= limit or result.failed:
                place = f"{Path(file).relative_to(item.config.rootpath)}:{line}"
                print(
                    json.dumps({"test": item.nodeid, "place": place, "error": error, "limit": limit}),
                    file=output,
                )
    _found.clear()
    return result
