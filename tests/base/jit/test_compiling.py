"""A kernel that is not on disk is compiled by one child of a node; if that fails, by the process itself."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import tokenmill

SOURCE = Path(tokenmill.__file__).parents[1]
KERNELS = """
import os
import pytest
from tokenmill.base import jit
from tokenmill.base.jit import compiling

started, fork = [], os.fork

def counted():
    child = fork()
    started.append(child)
    return child

os.fork = counted
save = compiling.ForkingCache.save_overload

def noted(self, sig, data):
    with open(__file__ + ".log", "a") as file:
        print(self.kernel.__name__, file=file)
    save(self, sig, data)

compiling.ForkingCache.save_overload = noted

@jit.compiled
def inner(x):
    return x + 1

@jit.compiled
def outer(x):
    return inner(x) * 10
"""
STORY = """
from kernels import *
print(outer({argument}), len(started), len(outer.stats.cache_hits), len(outer.stats.cache_misses))
"""
BROKEN = """
from kernels import *
import numba

@jit.compiled
def wrong(x):
    return x.no_such_thing

try:
    wrong(1)
except numba.core.errors.TypingError:
    print("told", len(started))
"""
UNLOCKED = "import fcntl\ndef refuse(*given):\n    raise OSError\nfcntl.lockf = refuse\n"
NO_CHILD = """
import kernels
kernels.compiling.start_child = lambda work: 0
kernels.compiling.wait_for_child = lambda child: False
"""


def program(folder: Path, text: str) -> list[str]:
    (folder / "kernels.py").write_text(KERNELS)
    path = folder / f"story-{len(text)}.py"
    path.write_text(text)
    return [sys.executable, str(path)]


def environment_of(folder: Path) -> dict[str, str]:
    path = f"{folder}{os.pathsep}{SOURCE}"
    return {**os.environ, "PYTHONPATH": path, "NUMBA_CACHE_DIR": str(folder / "code")}


def reported(folder: Path, text: str) -> str:
    done = subprocess.run(
        program(folder, text), env=environment_of(folder), capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


@pytest.mark.slow
def test_uncached_kernel_signature_is_compiled_once_in_a_child_process(tmp_path: Path) -> None:
    assert reported(tmp_path, STORY.format(argument=1)) == "20 1 1 0"
    assert reported(tmp_path, STORY.format(argument=2)) == "30 0 1 0"
    assert reported(tmp_path, STORY.format(argument=1.5)) == "25.0 1 1 0"


@pytest.mark.slow
def test_kernel_compilation_is_announced_once_and_not_with_a_warm_cache(tmp_path: Path) -> None:
    story = (
        "from kernels import *\nwith compiling.on_first_compile(lambda: print('now')): inner(1), inner(.5)"
    )
    assert [reported(tmp_path, story) for _ in range(2)] == ["now", ""]


@pytest.mark.slow
def test_concurrent_processes_compile_a_kernel_only_once(tmp_path: Path) -> None:
    command = program(tmp_path, STORY.format(argument=1))
    running = [
        subprocess.Popen(command, env=environment_of(tmp_path), stdout=subprocess.PIPE, text=True)
        for _ in range(3)
    ]
    found = {process.communicate()[0].strip() for process in running}
    assert found <= {"20 0 1 0", "20 1 1 0"}  # who comes late needs no child
    assert (tmp_path / "kernels.py.log").read_text().split() == ["inner", "outer"]


def test_kernel_compile_error_is_raised_in_the_calling_process(tmp_path: Path) -> None:
    assert reported(tmp_path, BROKEN) == "told 1"


def test_kernel_is_compiled_in_process_when_no_child_process_can_start(tmp_path: Path) -> None:
    assert reported(tmp_path, NO_CHILD + STORY.format(argument=1)) == "20 0 0 1"


@pytest.mark.slow
def test_kernels_compile_on_a_file_system_without_file_locks(tmp_path: Path) -> None:
    assert reported(tmp_path, UNLOCKED + STORY.format(argument=1)) == "20 1 1 0"
