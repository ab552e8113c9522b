"""Locate and import the user's functions that are given to ``--reward``, ``--judge`` and ``--filter``.

    mine.score, mine:score ─┐
    lib/mine.py:score ──────┴─ locate_function ─▶ {function: mine.score, folder: /…/lib} ─▶ load_function

A job's config holds the function's dotted name. The run uses that name to find the module, keep a frozen copy
of it, and detect later edits.
"""

import atexit
import functools
import importlib.util
import os
import re
import shlex
import shutil
import tempfile
from collections.abc import Callable
from typing import Any

from tokenmill import storage
from tokenmill.config.custom import add_module_folder, import_custom, is_on_path
from tokenmill.errors import ConfigError


def names_function(text: str) -> bool:
    """Return whether a text names a user's function, and not a built-in checker such as ``number``."""
    return "." in text or ":" in text


def locate_function(text: str, option: str) -> dict[str, str]:
    """Return the config for ``MODULE.FUNCTION``, ``MODULE:FUNCTION`` or ``FILE.py:FUNCTION``.

    Args:
        text: the function's name as the user typed it.
        option: the flag that was given this name, such as ``--judge``, for messages.

    Returns:
        A dict with the dotted name under ``function``. For a file that is not on ``PYTHONPATH``, the dict
        also has the file's ``folder``.

    Raises:
        ConfigError: the file is missing or cannot be imported under its name, or no function is named.
    """
    where = f"{option} {text}"
    if ".py:" in text:
        path, _, function = text.rpartition(":")  # the path may be a URL, which has a colon too
    else:
        path, _, function = text.partition(":")
    if not storage.is_local(path):
        folder, _, file = path.rpartition("/")
        return {"function": f"{file.removesuffix('.py')}.{function}", "folder": folder}
    folder, file = os.path.split(os.path.abspath(os.path.expanduser(path)))
    module = file.removesuffix(".py")
    is_file = file.endswith(".py") and os.path.isfile(os.path.join(folder, file))
    if is_file and not function:
        fix = f"{option} {shlex.quote(path)}:FUNCTION"
        raise ConfigError("the file is given without a function name", where=where, fix=fix)
    # Add no folder for a file on PYTHONPATH, since that would change the identity of a job that has started.
    if "/" not in path and (not is_file or is_on_path(module, path)):
        return {"function": re.sub(r"(\.py)?:", ".", text)}
    if not is_file:
        expected = os.path.join(folder, f"{module}.py")
        raise ConfigError(
            "the Python file does not exist", where=where, expected=expected, fix="check the path"
        )
    # The folder comes last in sys.path, so check that no other module of the same name shadows the file.
    add_module_folder(folder)
    spec = importlib.util.find_spec(module) if module.isidentifier() else None
    if spec is None or os.path.realpath(spec.origin or "") != os.path.realpath(os.path.join(folder, file)):
        raise ConfigError(
            f"the file cannot be imported as {module!r}",
            where=where,
            got=f"that name already imports {spec.origin}" if spec else "a name that Python cannot import",
            fix=f"rename the file, for example to my_{option.lstrip('-')}.py",
        )
    return {"function": f"{module}.{function}", "folder": folder}


def load_function(function: str, folder: str = "", *, method: str = "") -> Callable[..., Any]:
    """Import the function from a config that ``locate_function`` returned.

    The folder is added to ``sys.path``, so later imports find the module too. With ``method``, the name may
    also be that of a class or an object with this method.

    Raises:
        ConfigError: the module is not found, fails to import, or lacks the function.
    """
    if not storage.is_local(folder):
        folder = _download_module(folder, function.rpartition(".")[0])
    if folder:
        add_module_folder(folder)
    loaded: Callable[..., Any] = import_custom(function, "function", "function", method=method)
    return loaded


@functools.cache
def _download_module(folder: str, module: str) -> str:
    """Download a module from an object store into a temporary folder, and return the folder.

    The folder is deleted when the process exits.
    """
    source = storage.read_bytes(storage.join(folder, f"{module}.py"))
    local = tempfile.mkdtemp(prefix="tokenmill-module-")
    atexit.register(shutil.rmtree, local, ignore_errors=True)
    storage.write_atomic(storage.join(local, f"{module}.py"), source, durable=False)
    return local
