"""Build command lines for Python child processes that never import from the working folder.

``python -m`` and ``python -c`` search the working folder first. That folder may belong to a downloaded model
or to another user, and a ``tokenize.py`` in it would run instead of the standard library's. The flag ``-P``
prevents that while keeping ``PYTHONPATH``.

The variable ``PYTHONSAFEPATH`` would do the same, but it would be inherited by the scripts that users' jobs
start, which expect to import the modules in their own folder.
"""

import sys
from collections.abc import Sequence

SAFE_PATH_FLAG = "-P"


def python_command(*arguments: str, python: str = "") -> list[str]:
    """Return the command that runs ``python``, by default the current interpreter, with ``arguments``.

    >>> python_command("-u", "-m", "tokenmill.cli", python="python3")
    ['python3', '-P', '-u', '-m', 'tokenmill.cli']
    """
    return [python or sys.executable, SAFE_PATH_FLAG, *arguments]


def same_path_command(module: str, *arguments: str, flags: Sequence[str] = ()) -> list[str]:
    """Return the command that runs a module with the current ``sys.path``.

    This is for a child process that needs custom code which a script or a notebook has imported without
    setting ``PYTHONPATH``.
    """
    path = [str(entry) for entry in sys.path]
    start = f"runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    return python_command(*flags, "-c", f"import runpy, sys; sys.path[:] = {path!a}; {start}", *arguments)
