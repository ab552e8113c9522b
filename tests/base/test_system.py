"""The ``system`` module agrees with psutil, and no other module assumes Linux."""

import os
import re
import subprocess
from pathlib import Path

import psutil
import pytest
from simulated_macos import find_missing_names

from tokenmill.base import system

SOURCE = Path(system.__file__).parents[1]
MAY_ASSUME_LINUX = {
    "base/system.py",
    "alignment/reinforcement/vllm_sampler.py",  # it only compares a path with /dev/shm
    "evaluation/grading/sandbox_supervisor.py",  # the sandbox refuses other systems
    "backends/pool/preload.py",  # pools run only on the nodes of SLURM, or if CAN_FORK
    "backends/pool/workers.py",
    "executors/frozen/loader.py",  # it cannot import tokenmill, and tries /dev/shm only after TMPDIR
    "mapping/command_context.py",  # it only compares a path with /proc
    "mapping/item_files.py",  # it only compares a path with /sys
    "mapping/named_files.py",  # it only compares a path with /proc
    "mapping/submitit/call.py",  # calls run only on the nodes of SLURM
    "base/jit/compiling.py",  # it forks only if CAN_FORK
}


def test_linux_only_apis_are_used_only_in_allowlisted_modules():
    missing = {f"{module}.{name}" for module, names in find_missing_names().items() for name in names}
    assert {"os.sched_getaffinity", "os.ST_NOEXEC", "os.posix_fadvise"} <= missing
    texts = [
        '"/proc/',
        "'/proc/",
        '"/sys/',
        '"/dev/shm',
        ".ru_maxrss",
        "os.fork(",
        '("fork")',
        ".prctl(",
        "libc.so",
    ]
    dotted = re.compile(rf"\b(?:{'|'.join(find_missing_names())})\.\w+")
    found = {}
    for path in SOURCE.rglob("*.py"):
        code = path.read_text(encoding="utf-8")
        if words := missing.intersection(dotted.findall(code)) | {text for text in texts if text in code}:
            found[str(path.relative_to(SOURCE))] = words
    assert {name: words for name, words in found.items() if name not in MAY_ASSUME_LINUX} == {}


@pytest.mark.parametrize("is_macos", [False, True])
def test_process_start_time_is_empty_for_zombie_and_exited_processes(monkeypatch, is_macos):
    monkeypatch.setattr(system, "IS_MACOS", is_macos)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert system.start_time(child.pid) == system.start_time(child.pid) != ""
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert system.start_time(child.pid) == ""  # a zombie
    assert system.start_time(child.pid) == ""


def test_core_count_and_memory_readings_agree_with_psutil():
    memory = psutil.Process().memory_info()
    assert system.count_cores() == len(psutil.Process().cpu_affinity())
    assert system.read_private_bytes() == pytest.approx(memory.rss - memory.shared, rel=0.5)
    assert memory.rss / 2 < system.peak_rss_bytes() < psutil.virtual_memory().total
