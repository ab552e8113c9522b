"""The CPU time, wall time and memory of a whole command, with all its processes."""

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
import contextlib, ctypes, os, resource, subprocess, sys, time
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
began = time.perf_counter()
process = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
output = process.stdout.read(1)
silent_seconds = time.perf_counter() - began
output += process.stdout.read()
code = process.wait()
wall_seconds = time.perf_counter() - began
with contextlib.suppress(ChildProcessError):
    while os.wait():
        pass
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6, wall_seconds, silent_seconds, flush=True)
sys.stdout.buffer.write(output)
sys.exit(code)
"""


class Usage(NamedTuple):
    """The cost and the output of a command."""

    cpu_seconds: float = 0.0
    peak_mb: float = 0.0
    """The peak memory of the largest process."""
    wall_seconds: float = 0.0
    first_output_seconds: float = 0.0
    """The wall time until the first byte of standard output."""
    stdout: str = ""
    stderr: str = ""


def measure(command: Sequence[object], out: Path) -> Usage:
    """Delete the folder to which a command writes, and run the command in its parent; exits if it fails."""
    shutil.rmtree(out, ignore_errors=True)
    words = [sys.executable, "-c", METER, *map(str, command)]
    variables = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run(words, cwd=out.parent, env=variables, capture_output=True, text=True, check=False)
    figures, _, stdout = done.stdout.partition("\n")
    if done.returncode:
        sys.exit(f"failed: {' '.join(words[3:])}\n{stdout[-2000:]}{done.stderr[-2000:]}")
    cpu_seconds, peak_mb, wall_seconds, first_output_seconds = map(float, figures.split())
    return Usage(cpu_seconds, peak_mb, wall_seconds, first_output_seconds, stdout, done.stderr)
