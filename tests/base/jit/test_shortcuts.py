"""Tests that kernels compiled with our compile-time shortcuts behave as under plain Numba."""

import pkgutil
import sys
from unittest.mock import MagicMock

import numba
import numpy as np
import pytest

from tokenmill.base import internals
from tokenmill.base.jit import linking, shortcuts

pytestmark = pytest.mark.not_quick


def quick(function, **options):
    kernel = numba.njit(**options)(function)
    shortcuts.take_shortcuts(kernel, lambda: numba.njit(no_cpython_wrapper=True, **options)(function))
    return kernel


@pytest.fixture(autouse=True)
def verdicts(monkeypatch):
    """Fail a test that passes only by the fallback."""
    found = {}
    monkeypatch.setattr(internals, "_verdicts", found)
    yield found
    assert all(found.values())


def builtins(a, b):
    return min(a, b), max(a, b), min(a, 3), int(a), int(b), ord("é"), a in (b, b), a in (-1, 200)


@pytest.mark.parametrize(
    "values",
    [
        (np.int8(-1), np.uint8(255)),
        (np.uint8(200), np.uint64(2**63 + 1)),
        (np.int64(2**62 + 1), np.uint64(2**62)),
        (np.int8(1), -1.5),
    ],
)
def test_fast_compile_builtins_give_the_same_values_and_types_as_plain_numba(values):
    ours, plain = quick(builtins), numba.njit(builtins)
    assert ours(*values) == plain(*values)
    assert ours.nopython_signatures == plain.nopython_signatures


def indexing(table, row):
    table[row, -1] = 2.5
    table[np.uint8(0), np.int8(-2)] += table[1][np.uint64(1)]
    return table[-1, row]


@pytest.mark.parametrize("view", [np.asarray, np.transpose, lambda table: table[::-1, ::2]])
def test_fast_compile_array_indexing_matches_numpy(view):
    ours, plain = (view(np.arange(24, dtype=np.int32).reshape(4, 6)) for _ in range(2))
    assert quick(indexing, _nrt=False)(ours, -2) == indexing(plain, -2)
    assert ours.tolist() == plain.tolist()


def test_fast_compile_honours_the_boundscheck_option():
    with pytest.raises(IndexError):
        quick(lambda values: values[3], boundscheck=True)(np.zeros(3))


def test_fast_compile_emits_machine_code_only_for_the_outermost_kernel(monkeypatch):
    inner = quick(lambda size: np.zeros(size, np.int16))
    outer = quick(lambda size: len(inner(size)))
    outer.targetctx.refresh()
    emitted = []
    library = numba.core.codegen.JITCodeLibrary
    emit = library._finalize_specific
    monkeypatch.setattr(library, "_finalize_specific", lambda self: (emitted.append(self), emit(self)))
    assert outer(3) == 3
    assert len(emitted) == 1
    assert numba.njit(lambda size: inner(size)[0] + np.zeros(size, np.int16)[0])(2) == 0
    assert inner(2).tolist() == [0, 0]


def test_fast_compile_vectorises_a_range_loop_whenever_plain_numba_does():
    def add(total, rows, row):
        for column in range(len(total)):
            total[column] += rows[row, 3 + column]

    types = (numba.int64[::1], numba.int32[:, ::1], numba.int64)
    ours, plain = quick(add, _nrt=False), numba.njit([types], _nrt=False)(add)
    ours.compile(types)
    assert ("vector.body" in ours.inspect_llvm(types)) == ("vector.body" in plain.inspect_llvm(types))


def test_fast_compile_kernels_do_not_leak_array_references():
    inner = quick(lambda pair, first: pair[0][1:] if first else pair[1][:1])
    outer = quick(lambda values: len(inner((values, values), len(values) > 2)))
    values = np.zeros(4)
    outer.compile((numba.typeof(values),))
    before = sys.getrefcount(values)
    assert outer(values) == 3
    assert sys.getrefcount(values) == before


def test_fast_compile_callees_support_recursion_generators_print_and_exceptions(capsys):
    @quick
    def factorial(number):
        if number < 0:
            raise ValueError("negative", number)
        return 1 if number < 2 else number * factorial(number - 1)

    @quick
    def both(values):
        yield factorial(values[0])
        yield factorial(values[1])

    show = quick(lambda values: print(values))  # noqa: PLW0108 - Numba compiles no builtin

    @quick
    def outer(values):
        show(values)
        return both(values)

    assert list(outer(np.array([3, 4]))) == [6, 24]
    assert capsys.readouterr().out == "[3 4]\n"
    assert factorial(5) == 120
    with pytest.raises(ValueError, match="'negative', -3"):
        list(outer(np.array([-3, 4])))


def test_fast_compile_fastmath_sum_rounds_like_plain_numba():
    def squares(values):
        total = np.float32(0)
        for index in range(len(values)):
            total += values[index] * values[index]
        return total

    values = np.random.default_rng(0).random(1001, np.float32)
    inner = quick(squares, fastmath=True)
    assert quick(lambda given: -inner(given))(values) == -numba.njit(fastmath=True)(squares)(values)


def test_patched_numba_internals_are_restored_after_a_compile_error():
    before = list(map(pkgutil.resolve_name, shortcuts.REPLACEMENTS))
    with pytest.raises(numba.TypingError, match="no_such_thing"):
        quick(lambda value: value.no_such_thing)(1)
    assert list(map(pkgutil.resolve_name, shortcuts.REPLACEMENTS)) == before


@pytest.mark.parametrize("name", ["no_such_thing", "codegen.CPUCodeLibrary.finalize"])
def test_changed_numba_internals_fall_back_to_plain_compilation_with_a_warning(
    name, monkeypatch, verdicts, caplog
):
    monkeypatch.setitem(shortcuts.REPLACEMENTS, f"numba.core.{name}", linking.add_callee)  # other arguments
    inner = quick(lambda value: min(value, 2.5))
    assert quick(lambda value: inner(value) * 2)(7) == 5
    assert caplog.text.count("is missing or has changed") == 1
    verdicts.clear()


def test_untested_newer_numba_is_not_patched_and_logs_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(shortcuts, "NEWEST_TESTED", (0, 1))
    monkeypatch.setattr(shortcuts, "_replaced", lambda: pytest.fail("internals were replaced"))
    inner = quick(lambda value: min(value, 2.5))
    assert quick(lambda value: inner(value) * 2)(7) == 5
    assert caplog.text.count("'numba==0.1.*'") == 1


def test_callee_kernel_does_not_keep_the_error_model_of_its_first_caller():
    divide = quick(lambda above, below: above / below)
    assert quick(lambda below: divide(1.0, below), error_model="numpy")(0.0) == np.inf
    with pytest.raises(ZeroDivisionError):
        quick(lambda below: divide(1.0, below))(0.0)


def test_kernel_linking_works_with_code_libraries_of_the_oldest_supported_numba():
    callee, library = (MagicMock(spec=["_final_module"]) for _ in range(2))
    linking._link(callee, library)
    library._final_module.link_in.assert_called_once()
