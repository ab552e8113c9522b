"""Deferred patterns and methods behave as those of the standard library."""

import dataclasses
import gc
import importlib
import inspect
import pickle
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tokenmill.base import deferred
from tokenmill.base.jit.dependencies import digest_kernel

needs_hook = pytest.mark.skipif(sys.version_info >= (3, 13), reason="nothing is deferred there")


@pytest.fixture
def deferring(monkeypatch):
    monkeypatch.setattr(dataclasses, "_create_fn", dataclasses._create_fn)  # restores it afterwards
    deferred.defer_dataclass_methods.__wrapped__()


def make_class(module, **options):
    @dataclasses.dataclass(frozen=True, order=True, **options)
    class Point:
        __module__ = module
        x: int
        y: int = 2

    return Point


def observe(cls):
    class Child(cls):
        pass

    child = Child(x=1)
    point = cls(x=1)
    found = [repr(child), hash(point), point == cls(x=1), point != child, point < cls(x=3)]
    for mistake in (cls, lambda: setattr(point, "x", 2), lambda: delattr(child, "y")):
        with pytest.raises((TypeError, dataclasses.FrozenInstanceError)) as caught:
            mistake()
        found.append(repr(caught.value))
    return found, inspect.signature(cls), repr(dataclasses.replace(point, y=5))


@needs_hook
@pytest.mark.parametrize("options", [{}, {"kw_only": True}, {"slots": True}])
def test_only_tokenmill_dataclasses_build_methods_lazily_and_behave_like_normal_ones(deferring, options):
    ours = make_class("tokenmill.base.deferred", **options)
    foreign = make_class("json", **options)
    assert not inspect.isfunction(vars(ours)["__eq__"])
    assert inspect.isfunction(vars(foreign)["__eq__"])
    assert observe(ours) == observe(foreign)
    assert inspect.isfunction(vars(ours)["__eq__"])


@needs_hook
def test_lazy_dataclass_methods_do_not_change_the_digest_of_a_numba_kernel(request):
    expected = digest_kernel(make_class("tokenmill.base.deferred"), {})
    request.getfixturevalue("deferring")
    assert digest_kernel(make_class("tokenmill.base.deferred"), {}) == expected


def test_lazy_regex_can_be_pickled_before_and_after_first_use():
    pattern = deferred.lazy_pattern(b"a+", re.IGNORECASE)
    for _ in range(2):
        assert pickle.loads(pickle.dumps(pattern)).sub(b"", b"bAa") == pattern.sub(b"", b"bAa") == b"b"


@pytest.mark.not_quick
def test_all_lazy_patterns_compile():
    package = Path(deferred.__file__).parents[1]
    for path in package.rglob("*.py"):
        if "import lazy_pattern" in path.read_text("utf-8"):
            parts = path.relative_to(package.parent).with_suffix("").parts
            importlib.import_module(".".join(parts).removesuffix(".__init__"))
    gc.unfreeze()  # conftest.py has frozen what the collection imported, and get_objects would miss that
    patterns = [value for value in gc.get_objects() if type(value) is deferred._LazyPattern]
    gc.freeze()
    assert patterns
    assert all(pattern.groups >= 0 for pattern in patterns)


@pytest.mark.not_quick
def test_importing_plan_command_and_data_pipeline_loads_no_driver_slurm_executor_or_ssl():
    code = "import sys, tokenmill.cli.plan, tokenmill.data.pipeline; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"tokenmill.executors.control.driver", "tokenmill.backends.slurm.executor", "ssl"} & set(
        modules
    )
