import os
import subprocess
import sys
from pathlib import Path

import pytest

import tokenmill

SOURCE = Path(tokenmill.__file__).parents[1]
KERNELS = """
from tokenmill.base.jit import compiled

@compiled
def inner(x):
    return x + {added}
"""
CALLER = """
from tokenmill.base.jit import compiled
from inner import inner

@compiled
def outer(x):
    return inner(x) * 10

print(outer(1))
"""


def say(folder: Path) -> str:
    environment = {**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{SOURCE}"}
    command = [sys.executable, "-c", "import outer"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.slow
def test_editing_a_called_kernel_invalidates_the_cached_code_of_its_caller(tmp_path: Path) -> None:
    (tmp_path / "outer.py").write_text(CALLER)
    (tmp_path / "inner.py").write_text(KERNELS.format(added=1))
    assert say(tmp_path) == "20"
    assert list(tmp_path.rglob("*.nbc"))
    (tmp_path / "inner.py").write_text(KERNELS.format(added=2))
    assert say(tmp_path) == "30"


LOADED = """
import sys
import numpy as np
from tokenmill.base.jit import compiled

def make(step):
    return compiled(lambda x: x + step)

one, two = make(1), make(2)

@compiled
def both(x):
    if x < 0:
        raise ValueError("negative")
    found = np.empty(2, np.int64)
    found[0], found[1] = one(x), two(x)
    return found

print(one(0), two(0), both(0))
try:
    both(-1)
except ValueError as error:
    print(error, "numba.np.arrayobj" in sys.modules)
"""


@pytest.mark.not_quick
def test_cached_kernels_with_the_same_name_stay_distinct_and_load_without_the_compiler(
    tmp_path: Path,
) -> None:
    (tmp_path / "outer.py").write_text(LOADED)
    assert say(tmp_path).startswith("1 2 [1 2]\nnegative")
    assert say(tmp_path) == "1 2 [1 2]\nnegative False"


RECURSIVE = """
from tokenmill.base.jit import compiled

@compiled
def is_even(number):
    return True if number == 0 else is_odd(number - 1)

@compiled
def is_odd(number):
    return False if number == 0 else is_even(number - 1)

print(is_even(8), is_odd(8))
"""


@pytest.mark.not_quick
def test_mutually_recursive_kernels_compile_and_run(tmp_path: Path) -> None:
    (tmp_path / "outer.py").write_text(RECURSIVE)
    assert say(tmp_path) == "True False"
