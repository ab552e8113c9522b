"""Imports custom functions and classes by their dotted names, calls them, and explains their errors."""

import importlib
import inspect
import shlex
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tokenmill.data.document import Document
from tokenmill.data.filters.regex import check_reason
from tokenmill.environment import variable
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.worker import allocated_tasks
from tokenmill.values import near_module, nearest

__all__ = ["import_custom"]

_PATH = "PYTHONPATH"


def import_custom(name: str, what: str, where: str) -> Any:
    """Import a custom function or class by dotted name.

    Args:
        name: ``module.attribute``, or with more dots.
        what: ``function`` or ``class``.
        where: location in the recipe, for messages.

    Raises:
        ConfigError: the module is not found, fails to import, or lacks the name.
    """
    module_name, _, attribute = name.rpartition(".")
    if not module_name:
        raise ConfigError(
            "not a dotted name",
            where=where,
            expected=f"MODULE.{what.upper()}, such as mine.rules.{name or what}",
            got=repr(name),
        )
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name and f"{module_name}.".startswith(f"{error.name}."):
            raise _no_module(module_name, error.name, where) from error
        raise ConfigError(
            f"{module_name} imports {error.name!r}, which is not installed",
            where=where,
            fix=f"pip install {str(error.name).partition('.')[0]}",
        ) from error
    except Exception as error:
        raise ConfigError(
            f"{module_name} cannot be imported", where=where, got=f"{type(error).__name__}: {error}"
        ) from error
    value = getattr(module, attribute, None)
    if inspect.isclass(value) if what == "class" else callable(value) and not inspect.isclass(value):
        return value
    is_wanted = inspect.isclass if what == "class" else inspect.isfunction
    known = [key for key, item in vars(module).items() if is_wanted(item) and item.__module__ == module_name]
    fix = nearest(attribute, known)
    if inspect.isfunction(value):
        fix = f"{{kind: lambda, function: {name}}}"
    elif inspect.isclass(value):
        fix = f"{{kind: {name}}}"
    raise ConfigError(
        f"no {what} {attribute!r} in {module_name}",
        where=where,
        expected=", ".join(known) or f"a {what} in {module.__file__}",
        got=f"a {type(value).__name__.replace('type', 'class')}" if value is not None else "",
        fix=fix,
    )


def _no_module(module: str, missing: str, where: str) -> ConfigError:
    """Error for a module that is not installed and in no folder of PYTHONPATH."""
    searched = variable(_PATH)
    parts = module.split(".")
    here = Path.cwd()
    roots = [
        folder
        for folder in (here, *here.parents)
        if folder.joinpath(*parts).with_suffix(".py").is_file() or folder.joinpath(*parts).is_dir()
    ]
    rest = f":${_PATH}" if searched else ""
    if "." in missing and (near := near_module(missing)):  # its package was found
        fix = near
    elif allocated_tasks():
        fix = f"environment: [{_PATH}] in the site's file, which passes the variable on to jobs"
    elif roots:
        fix = f"export {_PATH}={shlex.quote(str(roots[0]))}{rest}"
    else:
        fix = f"export {_PATH}=FOLDER{rest}, where FOLDER holds {'/'.join(parts)}.py"
    return ConfigError(
        f"no module {missing!r}",
        where=where,
        expected=f"{'/'.join(parts)}.py below a folder of {_PATH}, or an installed package",
        got=f"{_PATH}={searched}" if searched else f"{_PATH} is not set",
        fix=fix,
    )


def check_takes_one(function: Callable[..., Any], where: str, expected: str) -> None:
    """Raise ConfigError unless the function takes one argument; ``expected`` is the signature to show."""
    try:
        inspect.signature(function).bind(None)
    except TypeError as error:
        what = "an iterator of documents" if expected.startswith("process") else "one document"
        raise ConfigError(
            f"{expected.partition('(')[0]} takes {what}", where=where, expected=expected, got=str(error)
        ) from error


def call_judge(judge: Callable[[Document], Any], name: str, document: Document) -> str | None:
    """Reason why custom code drops a document; None if it keeps it.

    Args:
        judge: returns True or None to keep, False or a reason word to drop.
        name: dotted name of the code, for messages.
        document: ``judge`` may modify it.

    Raises:
        TokenmillError: the code raised an error; names the line of code and the document.
        ConfigError: it returned anything else.
    """
    try:
        verdict = judge(document)
    except (TokenmillError, MemoryError):
        raise
    except Exception as error:
        raise locate(error, name, document) from error
    if verdict is None or verdict is True:
        return None
    if verdict is False:
        return "not_kept"
    if not isinstance(verdict, str):
        raise ConfigError(
            "judge returned neither a truth value nor a reason",
            where=f"{name} on {document.id}",
            expected="True, False, None or a reason word",
            got=f"{verdict!r} ({type(verdict).__name__})",
        )
    check_reason(verdict, name)
    return verdict


def locate(error: Exception, name: str, document: Document | None) -> TokenmillError:
    """Wrap an exception from custom code in an error that names the code, its line and the document."""
    frames = traceback.extract_tb(error.__traceback__)[1:]  # the first is ours
    own = [frame for frame in frames if frame.filename == frames[0].filename]
    locations = [f"{own[-1].filename} line {own[-1].lineno}"] if own else []
    locations += [f"document {document.id}"] if document is not None else []
    return TokenmillError(
        f"{name} raised {type(error).__name__}", where=", ".join(locations), got=str(error) or repr(error)
    )
