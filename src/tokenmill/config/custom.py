"""Import and validate the user's own classes and functions, which a recipe refers to by dotted name.

    {kind: mine.losses.Entropy, weight: 0.1} ──import──▶ a dataclass ──values.build──▶ Entropy(weight=0.1)

The fields of a custom dataclass are its options, and are validated like those of any config. Extension points
such as custom losses and environments use this module. It also turns an exception in the user's code into an
error that names the user's file and line.
"""

import contextlib
import dataclasses
import functools
import importlib
import inspect
import os
import shlex
import sys
import traceback
import types
import typing
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Annotated, Any, Literal

from tokenmill.base.environment import variable
from tokenmill.base.installer import install_hint
from tokenmill.config.values import Place, import_site, line_of, near_module, nearest
from tokenmill.errors import ConfigError, TokenmillError

_PYTHONPATH = "PYTHONPATH"
_SKIPPED_PACKAGES = frozenset({"tokenmill", "torch", *sys.stdlib_module_names})
"""Packages whose stack frames are skipped when a traceback is searched for the user's code."""
_YAML_TYPES = (str, int, float, bool, type(None), Any, list, dict)
_CONTAINERS = (list, tuple, dict, Sequence, Mapping, typing.Union, types.UnionType)
_added_folders: set[str] = set()


@dataclass(frozen=True, kw_only=True)
class Interface:
    """The requirements for one type of user-written class: a frozen dataclass with a given method.

    Pass its ``find`` method to ``ByName`` to let a config field accept such classes.
    """

    what: str
    """The noun for such a class in messages, such as ``loss``."""
    method: str
    """The name of the method that the class must have."""
    parameters: tuple[str, ...]
    """The parameter names of the method, without ``self``."""

    def find(self, name: str, _known: Iterable[str], place: Place) -> type[Any]:
        """Import and validate the class ``name``, and return a subclass with the field ``kind``.

        Raises:
            ConfigError: the class is not found, or does not meet the requirements.
        """
        cls = import_custom(name, "class", str(place), is_block=False)
        where = f"{place}, {source_of(cls)}"
        if "__dataclass_fields__" not in vars(cls) or not cls.__dataclass_params__.frozen:
            raise ConfigError(
                f"the {self.what} {name} is not a frozen dataclass",
                where=where,
                fix=f"write @dataclass(frozen=True, kw_only=True) above class {cls.__name__}",
            )
        expected = f"def {self.method}({', '.join(('self', *self.parameters))})"
        method = getattr(cls, self.method, None)
        if not callable(method):
            raise ConfigError(f"{name} has no method {self.method}", where=where, expected=expected)
        try:
            inspect.signature(method).bind(None, *self.parameters)
        except TypeError as error:
            raise ConfigError(
                f"{name}.{self.method} has the wrong signature",
                where=f"{place}, {source_of(method)}",
                expected=expected,
                got=f"def {self.method}{inspect.signature(method)}",
            ) from error
        check_fields(cls, name, where)
        return add_kind(cls, name)


def name_of(custom: object) -> str:
    """Return the dotted name of a custom class, or of the class of a custom object."""
    cls = custom if isinstance(custom, type) else type(custom)
    return f"{cls.__module__}.{cls.__qualname__}"


def source_of(code: Any) -> str:
    """Return the file and line that define a class or function, or its name if there is no source."""
    try:
        code = inspect.unwrap(code)
        return f"{inspect.getsourcefile(code)} line {inspect.getsourcelines(code)[1]}"
    except (OSError, TypeError):
        return name_of(code)


@contextlib.contextmanager
def blaming(custom: object, during: str, kind: type[TokenmillError] = TokenmillError) -> Iterator[None]:
    """Turn an exception in a custom class or object into an error with the user's file and line.

    Errors of tokenmill and out-of-memory errors pass through unchanged.

    Args:
        custom: the class or object whose code runs.
        during: when the code runs, for the message, such as ``step 7 on rank 1``.
        kind: the class of the error to raise.
    """
    try:
        yield
    except (TokenmillError, MemoryError):
        raise
    except Exception as error:
        # torch's OutOfMemoryError, like MemoryError, is not the fault of the line that raised it.
        if type(error).__name__ == "OutOfMemoryError":
            raise
        raise blame(error, name_of(custom), during, kind) from error


def blame(
    error: Exception, name: str, during: str, kind: type[TokenmillError] = TokenmillError
) -> TokenmillError:
    """Return an error that names the file and line at which the user's code ``name`` raised ``error``.

    Hot loops call this function directly, since the context manager ``blaming`` would slow them down.
    """
    return kind(
        f"{name} raised {type(error).__name__}",
        where=", ".join(filter(None, [find_user_line(error, name), during])),
        got=str(error) or repr(error),
    )


def find_user_line(error: Exception, name: str) -> str:
    """Return the file and line at which the user's code with the dotted name ``name`` failed.

    This is the innermost traceback line in the package of ``name``, rather than a line of a library that the
    code called. There is no such line if the call itself failed, for example on wrong arguments. For an
    ImportError, the result also names the host.
    """
    if not line_of(error, name):  # the package has imported or inherited the code from another one
        modules = [
            str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__)
        ]
        name = next((module for module in modules if module.partition(".")[0] not in _SKIPPED_PACKAGES), name)
    return import_site(error, name) if isinstance(error, ImportError) else line_of(error, name)


def add_module_folder(folder: str) -> None:
    """Append a folder to ``sys.path``.

    The folder comes last, so its files shadow neither an installed package nor a run's frozen copy of a
    module.
    """
    if folder not in sys.path:
        sys.path.append(folder)
        _added_folders.add(folder)


def is_on_path(module: str, file: str) -> bool:
    """Return whether ``module`` resolves to ``file`` without the folders from ``add_module_folder``."""
    spec = PathFinder.find_spec(module, [entry for entry in sys.path if entry not in _added_folders])
    return spec is not None and os.path.realpath(spec.origin or "") == os.path.realpath(file)


def import_custom(name: str, what: str, where: str, *, is_block: bool = True, method: str = "") -> Any:
    """Import a custom function or class by dotted name.

    Args:
        name: ``module.attribute``, where the module name may contain dots.
        what: ``function`` or ``class``.
        where: the location in the recipe, for messages.
        is_block: whether the code is used as a pipeline block. A function can serve as a block too, so the
            error for a function in place of a class suggests a ``lambda`` block.
        method: if given, any class or object that has this method is accepted too.

    Raises:
        ConfigError: the module is not found, fails to import, or lacks the name.
    """
    module_name, _, attribute = name.rpartition(".")
    if not module_name:
        raise ConfigError(
            "the name is not a dotted Python name",
            where=where,
            expected=f"MODULE.{what.upper()}, such as mine.rules.{name or what}",
            got=repr(name),
        )
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        # Distinguish the user's module (or its package) being missing from one of its imports being missing.
        if error.name and f"{module_name}.".startswith(f"{error.name}."):
            raise _no_module(module_name, error.name, where) from error
        raise ConfigError(
            f"{module_name} imports {error.name!r}, which is not installed",
            where=", ".join(filter(None, [where, import_site(error, module_name)])),
            fix=install_hint(str(error.name).partition(".")[0]),
        ) from error
    except Exception as error:
        raise ConfigError(
            f"{module_name} cannot be imported",
            where=", ".join(filter(None, [where, find_user_line(error, module_name)])),
            got=f"{type(error).__name__}: {error}",
        ) from error
    value = getattr(module, attribute, None)
    if what == "class":
        has_right_type = inspect.isclass(value)
    else:
        has_right_type = callable(value) and not inspect.isclass(value)
    if has_right_type or callable(getattr(value, method, None)):
        return value
    # The name is missing or has the wrong type. List what the module does define, and suggest a fix.
    is_wanted = inspect.isclass if what == "class" else inspect.isfunction
    defined_names = [
        key for key, item in vars(module).items() if is_wanted(item) and item.__module__ == module_name
    ]
    fix = nearest(attribute, defined_names)
    if inspect.isfunction(value):
        fix = f"{{kind: lambda, function: {name}}}" if is_block else "write it as a class"
    elif inspect.isclass(value):
        fix = f"{{kind: {name}}}"
    raise ConfigError(
        f"no {what} {attribute!r} in {module_name}",
        where=where,
        expected=", ".join(defined_names) or f"a {what} in {module.__file__}",
        # The type of a class is called "type", so the message says "class" instead.
        got=f"a {type(value).__name__.replace('type', 'class')}" if value is not None else "",
        fix=fix,
    )


def _no_module(module: str, missing: str, where: str) -> ConfigError:
    """Return the error for a module that is neither installed nor in a folder of PYTHONPATH."""
    python_path = variable(_PYTHONPATH)
    parts = module.split(".")
    here = Path.cwd()
    # If the module is in the current folder or one of its parents, the fix can name that folder.
    roots = [
        folder
        for folder in (here, *here.parents)
        if folder.joinpath(*parts).with_suffix(".py").is_file() or folder.joinpath(*parts).is_dir()
    ]
    existing_entries = f":${_PYTHONPATH}" if python_path else ""
    # If the missing name has a dot, its parent package was found, and the last part may be misspelt.
    typo_hint = near_module(missing) if "." in missing else ""
    if typo_hint:
        fix = typo_hint
    elif variable("SLURM_JOB_ID"):
        fix = f"add `environment: [{_PYTHONPATH}]` to the site file, so that jobs get the variable"
    elif roots:
        fix = f"export {_PYTHONPATH}={shlex.quote(str(roots[0]))}{existing_entries}"
    else:
        fix = f"export {_PYTHONPATH}=FOLDER{existing_entries}, where FOLDER holds {'/'.join(parts)}.py"
    return ConfigError(
        f"no module {missing!r}",
        where=where,
        expected=f"{'/'.join(parts)}.py below a folder of {_PYTHONPATH}, or an installed package",
        got=f"{_PYTHONPATH}={python_path}" if python_path else f"{_PYTHONPATH} is not set",
        fix=fix,
    )


def check_fields(cls: type[Any], name: str, where: str) -> None:
    """Check that a recipe can set all fields of a custom dataclass.

    Raises:
        ConfigError: a field has a type that YAML cannot express, or is called ``kind``. Recipes use that key
            to name the class.
    """
    hints = typing.get_type_hints(cls, include_extras=True)
    for field in dataclasses.fields(cls):
        if field.init and field.name == "kind":
            raise ConfigError(
                "the field name `kind` is reserved", where=f"{where}: {name}", fix="rename the field"
            )
        if field.init and not _yaml_can_express(hints[field.name]):
            raise ConfigError(
                f"the field {field.name!r} has a type that YAML cannot express",
                where=f"{where}: {name}",
                expected="str, int, float, bool, Literal, and lists, tuples, mappings and unions of these",
                got=str(hints[field.name]),
                fix="use tuple[str, ...] instead of a set, or field(init=False) if recipes do not set it",
            )


def _yaml_can_express(kind: Any) -> bool:
    """Return whether YAML can express values of the type ``kind``."""
    origin = typing.get_origin(kind)
    if origin is Annotated:
        return _yaml_can_express(typing.get_args(kind)[0])
    if origin in _CONTAINERS:
        return all(part is ... or _yaml_can_express(part) for part in typing.get_args(kind))
    return origin is Literal or kind in _YAML_TYPES or dataclasses.is_dataclass(kind)


@functools.cache
def add_kind(cls: Any, name: str) -> type[Any]:
    """Return a subclass of a dataclass with a field ``kind`` that holds its dotted name.

    Workers use the field to import the class again.
    """
    kind = ("kind", Literal[name], dataclasses.field(default=name, kw_only=True))
    subclass = dataclasses.make_dataclass(
        cls.__name__, [kind], bases=(cls,), frozen=cls.__dataclass_params__.frozen
    )
    subclass.__module__ = cls.__module__
    subclass.__qualname__ = cls.__qualname__
    subclass.__doc__ = cls.__doc__
    return subclass
