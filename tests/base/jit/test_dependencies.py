"""The digest of a kernel changes with all that its code depends on, and with nothing else."""

import collections
import cProfile
import os
import sys
import time
import types

import numba
import pytest

from tokenmill.base.jit import dependencies, stale

HELPERS = """
import collections, enum
import numpy as np
from numba import int64
from numba.extending import intrinsic, overload
from tokenmill.base.jit import compiled, compiled_lean

LIMIT = 10
UNUSED = 11
TABLE = np.arange(3000)
TABLE[1500] = 12
Pair = collections.namedtuple("Pair", "left right")
Kind = enum.IntEnum("Kind", {"A": 13})

class Base:
    def number(self):
        return 14

class Emitter(Base):
    pass

@intrinsic
def emitted(context):
    return int64(), lambda context, *rest: context.get_constant(int64, Emitter().number())

def make_stub():
    def of_this_test():
        pass
    overload(of_this_test)(lambda: lambda: 15)
    return of_this_test

stub = make_stub()

def make(step):
    return compiled(lambda: step)

made = make(16)

@compiled_lean
def inner(x, default=17):
    return inner(x - 1) if x else TABLE[x] + Pair(1, 2).left + Kind.A + emitted() + stub() + made() + 18

@compiled
def other():
    return UNUSED + 19
"""


def build(source):
    helpers = types.ModuleType("helpers")
    exec(source, vars(helpers))
    names = {"helpers": helpers, "__name__": "kernels"}
    exec("def outer(x): return helpers.inner(x) + helpers.LIMIT", names)
    return names["outer"], helpers


def digest(source):
    return dependencies.digest_kernel(build(source)[0], {})


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *((f"{number}", "99") for number in (10, 12, 13, 14, 16, 17, 18)),
        (": 15", ": 99"),
        ("= 10", "= 10.0"),
        ("left right", "right left"),
        ("@compiled_lean", "@compiled"),
    ],
)
def test_kernel_digest_changes_when_one_of_its_dependencies_changes(old, new):
    assert digest(HELPERS) != digest(HELPERS.replace(old, new))


def test_kernel_digest_ignores_unrelated_kernels_and_line_numbers():
    assert digest(HELPERS) == digest("\n# a comment\n" + HELPERS.replace("11", "99").replace("19", "99"))


def test_kernel_digest_is_unchanged_by_a_call_under_cprofile():
    def double(x):
        return 2 * x

    before = dependencies.digest_kernel(double, {})
    kernel = numba.njit("int64(int64)")(double)
    assert cProfile.Profile().runcall(kernel, 2) == 4
    assert dependencies.digest_kernel(double, {}) == before


def test_kernel_dependency_scan_finds_more_than_256_global_names():
    names = tuple(f"name{number}" for number in range(300))
    assert dependencies._read_code(eval(f"lambda: [{', '.join(names)}]").__code__)[1] == names


def test_kernel_is_not_cacheable_after_a_global_used_by_its_callee_was_mutated():
    outer, helpers = build(HELPERS)
    dependencies.freeze_kernel(helpers.inner.py_func)
    for value in (5, 0):
        helpers.TABLE[0] = value
        with pytest.raises(dependencies.UnknownDependencyError, match="inner has changed"):
            dependencies.freeze_kernel(outer)


@pytest.mark.parametrize("value", [sys.stdin, types.ModuleType("settings")], ids=["object", "module"])
def test_kernel_digest_raises_for_a_dependency_that_it_cannot_inspect(value):
    with pytest.raises(dependencies.UnknownDependencyError):
        dependencies.digest_kernel(lambda: value, {})


def test_kernel_cache_key_distinguishes_namedtuples_by_field_order():
    first, second = (numba.typeof((collections.namedtuple("P", names)(1, 2), 0)) for names in ("a b", "b a"))
    assert dependencies.describe_type(first) != dependencies.describe_type(second)


def test_kernel_cache_cleanup_removes_replaced_and_long_unused_files(tmp_path):
    def write(name, days):
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.touch()
        os.utime(path, (time.time() - days * 86_400,) * 2)
        return path

    versions = [write(f"v2/a.k-{day:016}-{0:016}.nbc", day) for day in range(7)]
    other_processor = write(f"v2/a.k-{9:016}-{1:016}.nbc", 200)
    stale.note_use(other_processor, 0)
    of_numba = write("v2/a.k-12.py311.1.nbc", 200)
    for folder in ("v2", f"{5:016}"):
        write(f"{folder}/a.gone-{0:016}-{0:016}.nbc", 200)
    stale.remove_replaced(versions[0])
    stale.remove_unused(tmp_path / "v2")
    assert set(tmp_path.rglob("*.nbc")) == {*versions[: stale.MAX_VERSIONS], other_processor, of_numba}


def test_function_and_jitclass_argument_types_have_no_kernel_cache_key():
    @numba.experimental.jitclass([])
    class Empty:
        def __init__(self):
            pass

    for kind in (numba.typeof(numba.njit(lambda: 1)), Empty.class_type.instance_type):
        with pytest.raises(dependencies.UnknownDependencyError):
            dependencies.describe_type(kind)
