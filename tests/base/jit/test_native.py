"""Tests of the kernel decorators, including lean kernels, which run without reference counting."""

import ast
import importlib
import typing
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

import tokenmill.data
from tokenmill.base.extras import optional
from tokenmill.base.jit import compiled, compiled_lean, compiled_numeric
from tokenmill.errors import MissingExtraError

FOLDER = Path(tokenmill.data.__file__).parent


def modules() -> list[ModuleType]:
    files = [path for path in sorted(FOLDER.rglob("*.py")) if "@compiled_" in path.read_text()]
    names = [path.relative_to(FOLDER).with_suffix("").parts for path in files]
    return [importlib.import_module(".".join(("tokenmill.data", *parts))) for parts in names]


def kernels_of(module: ModuleType) -> dict[str, Any]:
    return {name: value for name, value in vars(module).items() if hasattr(value, "py_func")}


def is_lean(kernel: Any) -> bool:
    return kernel.targetoptions.get("_nrt") is False


def arrays_in(kind: Any) -> bool:
    return typing.get_origin(kind) in (np.ndarray, NDArray) or any(map(arrays_in, typing.get_args(kind)))


def test_kernels_without_refcounting_return_no_arrays_and_call_only_their_own_kind() -> None:
    seen = 0
    for module in modules():
        known = kernels_of(module)
        for name, kernel in known.items():
            if not is_lean(kernel):
                continue
            seen += 1
            assert not arrays_in(typing.get_type_hints(kernel.py_func)["return"]), name
            called = [known[item] for item in kernel.py_func.__code__.co_names if item in known]
            assert all(map(is_lean, called)), name
    assert seen > 50


def test_only_kernels_call_a_kernel_that_has_no_entry_point_for_python() -> None:
    seen = 0
    for path in sorted(FOLDER.rglob("*.py")):
        text = path.read_text()
        if "compiled" not in text and "kernel" not in text:
            continue
        parts = [part for part in path.relative_to(FOLDER).with_suffix("").parts if part != "__init__"]
        kernels = kernels_of(importlib.import_module(".".join(("tokenmill.data", *parts))))
        inner = {name for name, kernel in kernels.items() if kernel.targetoptions.get("no_cpython_wrapper")}
        seen += len(inner)
        python = [node for node in ast.parse(text).body if getattr(node, "name", "") not in kernels]
        used = {node.id for top in python for node in ast.walk(top) if isinstance(node, ast.Name)}
        assert not inner & used, path
    assert seen > 100


def test_arrays_in_helper_detects_arrays_in_a_kernel_return_annotation() -> None:
    hints = typing.get_type_hints(
        kernels_of(importlib.import_module("tokenmill.data.words.table"))["scan"].py_func
    )
    assert arrays_in(hints["return"])


def test_kernel_without_refcounting_that_allocates_an_array_fails_to_compile() -> None:
    @compiled_lean
    def makes(size: int) -> int:
        return len(np.zeros(size))

    with pytest.raises(optional("numba", "a test").core.errors.NumbaError):
        makes(3)


def test_compiled_decorator_produces_a_working_kernel() -> None:
    @compiled
    def double(values: Any) -> Any:
        return values * 2

    assert double(np.arange(3)).tolist() == [0, 2, 4]


def test_callee_does_not_inherit_the_error_model_of_its_first_caller() -> None:
    @compiled_lean
    def divide(above: float, below: float) -> float:
        return above / below

    @compiled_numeric
    def invert(below: float) -> float:
        return divide(1.0, below)

    assert invert(2.0) == 0.5
    with pytest.raises(ZeroDivisionError):
        divide(1.0, 0.0)


def test_missing_optional_package_error_names_the_extra_to_install() -> None:
    with pytest.raises(MissingExtraError, match=r"\[text\]"):
        optional("no_such_package", "a test")
