"""Compile a grammar in a subprocess first, to find out whether it is safe to compile in the server.

llguidance compiles recursively and has no memory limit. A schema with a few thousand chained ``$ref``
overflows its stack, which kills the whole process.
"""

import contextlib
import functools
import subprocess
from pathlib import Path

from tokenmill.base.child_process import ChildEndedError, ChildProcess
from tokenmill.base.child_python import python_command

MAX_CPU_SECONDS = 3
MAX_MEMORY_BYTES = 128 << 20
MAX_GRAMMAR_CHARS = 1 << 20
MIN_TRIED_CHARS = 1024
"""Grammars shorter than this are assumed to be safe, and get no trial compilation."""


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
    """Compile a grammar in a new process, so that the limits apply to this grammar alone."""
    script = Path(__file__).with_name("grammar_worker.py")
    command = python_command(str(script), str(MAX_CPU_SECONDS), str(MAX_MEMORY_BYTES))
    with contextlib.closing(ChildProcess(command, output=subprocess.DEVNULL)) as child:
        try:
            problem = child.ask(grammar.encode()).decode()
        except ChildEndedError as error:
            if error.exit_code < 0:  # a signal killed the process
                limits = f"{MAX_MEMORY_BYTES >> 20} MiB or {MAX_CPU_SECONDS} s"
                return f"it is nested too deeply, or takes more than {limits} to compile"
            problem = f"exit code {error.exit_code}"
    return f"its trial compilation failed: {problem[-200:]}" if problem else ""
