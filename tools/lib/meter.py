"""The CPU time and memory of a whole command, with all its processes."""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

ONE_THREAD = ("OMP_NUM_THREADS=1", "TOKENIZERS_PARALLELISM=false", "RAYON_NUM_THREADS=1")
KEEP_FREED_MEMORY = (f"MALLOC_TRIM_THRESHOLD_={1 << 30}", f"MALLOC_MMAP_THRESHOLD_={1 << 30}")
"""Arguments of ``env`` that give a peer what our ``keep_freed_memory`` sets."""
# A new and small process, since a child's peak memory begins at its parent's. It also adopts orphans.
METER = """
import contextlib, ctypes, os, resource, subprocess, sys
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
code = subprocess.call(sys.argv[1:], stdout=sys.stderr)
with contextlib.suppress(ChildProcessError):
    while os.wait():
        pass
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6)
sys.exit(code)
"""


class Usage(NamedTuple):
    """A command's CPU time, its largest process, and what it printed."""

    seconds: float
    peak_mb: float
    output: str


def measure(command: Sequence[object], out: Path) -> Usage:
    """Delete the folder to which a command writes, and run the command in its parent; exits if it fails."""
    shutil.rmtree(out, ignore_errors=True)
    words = [sys.executable, "-c", METER, *map(str, command)]
    variables = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run(words, cwd=out.parent, env=variables, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"failed: {' '.join(words[3:])}\n{done.stderr[-2000:]}")
    seconds, peak_mb = map(float, done.stdout.split())
    return Usage(seconds, peak_mb, done.stderr)
