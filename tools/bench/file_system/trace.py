"""Reads the output of strace for ``bench/file_system``."""

import re
import sys
from pathlib import Path
from typing import NamedTuple

from tools.lib.program import ROOT

import tokenmill
from tokenmill.base.jit.folders import user_cache

STRACE = ("strace", "-f", "--seccomp-bpf", "-qq", "-ttt", "-y", "-e", "trace=%file,getdents64,fsync", "-o")
"""The name of the trace and the command follow."""
_INSTALLED = (
    sys.prefix,
    f"{sys.base_prefix}/lib/python",
    Path(tokenmill.__file__).parents[1],
    ROOT,
    user_cache(),
)
_LINE = re.compile(r'(\d+) +([\d.]+) (\w+)\((?:\w+<([^>]*)>(?:, )?)?(?:"([^"]*)")?')
_OUTPUT = re.compile(r"/jobs/[^/]+/data/")


class Call(NamedTuple):
    """A call to the shared file system."""

    thread: int
    time: float
    name: str
    path: str


def read_calls(trace: Path, run: Path) -> list[Call]:
    """Return the calls of a trace that count."""
    shared = tuple(map(str, (*_INSTALLED, run)))
    calls = []
    with trace.open(encoding="utf-8", errors="replace") as file:
        for match in filter(None, map(_LINE.match, file)):
            thread, time, name, folder, path = match.groups()
            if path == "":  # the C library's fstat, of a file that is open
                continue
            if not (path or "").startswith("/"):
                path = f"{folder}/{path}" if path else folder or ""
            if path.startswith(shared) and not _OUTPUT.search(path):
                calls.append(Call(int(thread), float(time), name, path))
    return calls


def count_between(calls: list[Call], start: float, end: float) -> int:
    """Return the number of calls in a span of time."""
    return sum(start <= call.time < end for call in calls)
