"""Numba is imported at the first call of a kernel, wherever the kernel was kept until then."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import tokenmill

SOURCE = Path(tokenmill.__file__).parents[1]
INNER = """
from tokenmill.base.jit import compiled, compiled_lean

@compiled_lean
def inner(x: int) -> int:
    "Add one."
    return x + 1

@compiled
def middle(x):
    return inner(x) * 10
"""
OUTER = """
import functools, pickle, sys, threading
from inner import inner, middle
from tokenmill.base.jit import compiled

@compiled
def outer(x):
    return middle(x) + inner(x)

class Holder:
    kept = staticmethod(outer)
    method = outer

def by_default(x, kernel=outer):
    return kernel(x)

def closure(kernel):
    @compiled
    def around(x):
        return kernel(x) + 1
    return around

in_closure = closure(inner)
partial, known = functools.partial(outer, 1), {"outer": outer}
assert (outer.__name__, inner.__doc__, inner.py_func(1)) == ("outer", "Add one.", 2)
assert not hasattr(outer, "__origin__")
assert "numba" not in sys.modules
"""
START = "from outer import *\n"
AFTER = """
import numba, inner as module
dispatcher = type(numba.njit(lambda x: x))
assert all(type(kernel) is dispatcher for kernel in (inner, outer, module.inner, module.middle))
assert type(closure(inner)) is dispatcher
"""
FIRST = {
    "call": "assert outer(1) == 22",
    "class": "assert Holder.kept(1) == Holder.method(1) == 22",
    "partial": "assert partial() == known['outer'](1) == by_default(1) == 22",
    "closure": "assert in_closure(1) == 3",
    "attribute": "assert outer.targetoptions['nogil']",
    "pickle": "assert pickle.loads(pickle.dumps(outer))(1) == 22",
    "threads": """
found = []
threads = [threading.Thread(target=lambda: found.append(known["outer"](1))) for _ in range(8)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
assert found == [22] * 8
""",
}


@pytest.fixture(scope="module")
def modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Folder of the modules and of their compiled kernels, shared by all tests."""
    folder = tmp_path_factory.mktemp("modules")
    (folder / "inner.py").write_text(INNER)
    (folder / "outer.py").write_text(OUTER)
    return folder


def run(folder: Path, text: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", text],
        env={**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{SOURCE}", **environment},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow_except("call", "pickle", "threads")
@pytest.mark.parametrize("first", FIRST)
def test_first_kernel_call_imports_numba_and_sets_up_all_deferred_kernels(modules: Path, first: str) -> None:
    done = run(modules, START + FIRST[first] + AFTER + FIRST["partial"])
    assert done.returncode == 0, done.stderr


def test_kernels_work_with_numba_disable_jit(modules: Path) -> None:
    done = run(modules, START + FIRST["partial"], NUMBA_DISABLE_JIT="1")
    assert done.returncode == 0, done.stderr


def test_missing_numba_is_reported_at_import(modules: Path) -> None:
    done = run(modules, "import sys\nsys.modules['numba'] = None\nimport inner")
    assert "the package numba is not installed" in done.stderr


def test_data_modules_do_not_import_numba() -> None:
    modules = "tokenmill.data.pipeline, tokenmill.data.dedup.minhash, tokenmill.data.tokenize"
    code = f"import sys, {modules}; print({{'numba', 'llvmlite'}} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"
