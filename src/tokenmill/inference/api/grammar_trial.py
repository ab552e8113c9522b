"""Compile a grammar in a subprocess first, to find out whether it is safe to compile in the server.

llguidance compiles recursively and has no memory limit. A schema with a few thousand chained ``$ref``
overflows its stack, which kills the whole process. This file is also the subprocess's program, so it imports
nothing from tokenmill.
"""

import contextlib
import functools
import resource
import subprocess
import sys

MAX_CPU_SECONDS = 3
MAX_MEMORY_BYTES = 128 << 20
MAX_GRAMMAR_CHARS = 1 << 20
MIN_TRIED_CHARS = 1024
"""Grammars shorter than this are assumed to be safe, and get no trial compilation."""
_STACK_BYTES = 1 << 20
"""Stack limit of the trial: half of the smallest stack that glibc gives a thread.

Threads get that smallest stack under ``ulimit -s unlimited``.
"""


def trial_problem(grammar: str) -> str:
    """Return the reason why a grammar is unsafe to compile, or an empty string if it is safe.

    A safe grammar may still be invalid.
    """
    if len(grammar) < MIN_TRIED_CHARS:
        return ""
    if len(grammar) > MAX_GRAMMAR_CHARS:
        return f"it has {len(grammar):,} characters, and the limit is {MAX_GRAMMAR_CHARS:,}"
    return _compile_in_subprocess(grammar)


@functools.lru_cache(maxsize=64)
def _compile_in_subprocess(grammar: str) -> str:
    process = subprocess.run(
        [sys.executable, "-P", __file__], input=grammar.encode(), capture_output=True, check=False
    )
    if process.returncode > 0:
        return f"its trial compilation failed: {process.stderr.decode(errors='replace').strip()[-200:]}"
    # A negative code means that a signal killed the process.
    if process.returncode:
        limits = f"{MAX_MEMORY_BYTES >> 20} MiB or {MAX_CPU_SECONDS} s"
        return f"it is nested too deeply, or takes more than {limits} to compile"
    return ""


def _compile() -> None:
    """Compile the grammar on standard input. Exceeding a resource limit kills the process."""
    import llguidance

    grammar = sys.stdin.buffer.read().decode()
    for kind, limit in (
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_CPU, MAX_CPU_SECONDS),
        (resource.RLIMIT_DATA, MAX_MEMORY_BYTES),
        (resource.RLIMIT_STACK, _STACK_BYTES),
    ):
        with contextlib.suppress(ValueError):  # a lower limit is in force
            resource.setrlimit(kind, (limit, limit))
    llguidance.LLMatcher.validate_grammar(grammar)


if __name__ == "__main__":
    _compile()
