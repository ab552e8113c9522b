"""Command lines of Python child processes, which never import from the working folder.

``python -m`` and ``python -c`` search the working folder first. It may be a downloaded model's or another
user's, and a ``tokenize.py`` in it would run in place of the standard library's. The flag ``-P`` prevents
that and keeps ``PYTHONPATH``. The variable ``PYTHONSAFEPATH`` would also reach the scripts that users' jobs
start, which expect to find the modules beside them.
"""

import sys
from collections.abc import Sequence

__all__: list[str] = []

SAFE_PATH_FLAG = "-P"


def python_command(*arguments: str, python: str = "") -> list[str]:
    """Return the command that starts Python; by default the interpreter of this process.

    >>> python_command("-u", "-m", "tokenmill.cli", python="python3")
    ['python3', '-P', '-u', '-m', 'tokenmill.cli']
    """
    return [python or sys.executable, SAFE_PATH_FLAG, *arguments]


def same_path_command(module: str, *arguments: str, flags: Sequence[str] = ()) -> list[str]:
    """Return the command that runs a module with the module path of this process.

    It is for a child that needs custom code which a script or a notebook has imported without ``PYTHONPATH``.
    """
    path = [str(entry) for entry in sys.path]
    start = f"runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    return python_command(*flags, "-c", f"import runpy, sys; sys.path[:] = {path!a}; {start}", *arguments)
