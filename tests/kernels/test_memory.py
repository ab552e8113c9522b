"""Freed memory stays with the process."""

import os
import platform
import subprocess
import sys

import pytest

from tokenmill.kernels.memory import keep_freed_memory

PROGRAM = """
import resource, sys
import torch
from tokenmill.kernels.memory import keep_freed_memory

if sys.argv[1] == "keep":
    assert keep_freed_memory()
torch.set_num_threads(1)

def step():
    kept = [torch.ones(1 << 18) for _ in range(64)]  # 64 MiB: more than is kept without being asked to

for _ in range(3):
    step()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(5):
    step()
print((resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) // 5)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another C library")
def test_a_step_fetches_no_memory_again() -> None:
    # a fixed threshold: else the release of freed blocks depends on the allocations above them
    env = {**os.environ, "MALLOC_MMAP_THRESHOLD_": str(1 << 17)}
    faults = {}
    for word in ("keep", "give"):
        command = [sys.executable, "-c", PROGRAM, word]
        done = subprocess.run(command, capture_output=True, text=True, check=True, env=env)
        faults[word] = int(done.stdout)
    assert faults["keep"] < 100
    assert faults["give"] > 10 * max(1, faults["keep"])


def test_without_mallopt_nothing_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ctypes.CDLL", lambda _: object())
    assert not keep_freed_memory()
    monkeypatch.setattr("sys.platform", "darwin")
    assert not keep_freed_memory()
