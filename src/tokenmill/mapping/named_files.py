"""Find the files that a mapped function names, as in ``open("settings.json")``.

``api.mapping`` adds them to the map's surroundings. The search follows the function's literals, variables and
bound arguments, and the user's functions and classes that these lead to. It ignores the rest of a script or
module, whose file names are often those of outputs. The same search supplies ``path_templates`` with the
source and the values from which the function computes further paths.
"""

import ast
import contextlib
import dis
import functools
import inspect
import itertools
import linecache
import os
import pathlib
import re
import sys
import types
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from tokenmill.base.imports import parse_nodes
from tokenmill.mapping.item_files import is_system_file
from tokenmill.mapping.path_templates import FunctionNode, list_templates

_MAX_MEMBERS = 100
"""A larger container holds data, such as a vocabulary, and is not searched."""
_MAX_VALUES = 5000
_WRAPPERS = (staticmethod, classmethod, type(functools.cache(len)))
_WRITE_MODE = re.compile(r"[wax][bt+]{0,2}")


def find_named_files(function: object, module_files: Collection[str]) -> list[str]:
    """Return the existing files that a function names, except logs and those that it opens for writing.

    ``module_files`` are the paths of the user's modules.
    """
    search = _Search(module_files)
    values = itertools.islice(search.walk(function), _MAX_VALUES)
    names = {str(value) for value in values if _is_path(value)}
    return sorted(filter(_may_be_input, names - search.outputs))


def find_path_templates(function: object, module_files: Collection[str]) -> list[str]:
    """Return the templates of the paths that a function and its helpers read, if they have source."""
    search = _Search(module_files)
    values = list(itertools.islice(search.walk(function), _MAX_VALUES))
    bound_arguments = list(map(_read_bound_arguments, values))
    return list_templates(
        _parse_functions(search.functions),
        variables=_group_texts([*map(_read_variables, search.functions), *bound_arguments]),
        members=_group_texts(map(_read_members, values)),
        bound_names={name for arguments in bound_arguments for name in arguments},
    )


def _parse_functions(functions: Iterable[types.FunctionType]) -> list[FunctionNode]:
    """Return the syntax trees of functions. ``linecache`` also has the cells of a notebook."""
    lines_by_file = defaultdict(set)
    for function in functions:
        lines_by_file[function.__code__.co_filename].add(function.__code__.co_firstlineno)
    found = []
    for file, lines in lines_by_file.items():
        linecache.checkcache(file)
        nodes = parse_nodes("".join(linecache.getlines(file)).encode(errors="replace"))
        found += [
            node for node in nodes if isinstance(node, FunctionNode) and _find_first_line(node) in lines
        ]
    return found


def _find_first_line(function: FunctionNode) -> int:
    decorators: list[ast.expr] = getattr(function, "decorator_list", [])
    return decorators[0].lineno if decorators else function.lineno


def _read_variables(function: types.FunctionType) -> dict[str, object]:
    """Return the globals that a function uses and the contents of its closure, by name."""
    names = {name for code in _walk_code(function.__code__) for name in code.co_names}
    variables = {name: function.__globals__[name] for name in names if name in function.__globals__}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # an empty cell
            variables[name] = cell.cell_contents
    return variables


def _read_bound_arguments(value: object) -> Mapping[str, object]:
    """Return the arguments of a ``functools.partial`` by name, and nothing for another value."""
    if type(value) is functools.partial:
        with contextlib.suppress(TypeError, ValueError):  # a built-in function may have no signature
            return inspect.signature(value.func).bind_partial(*value.args, **value.keywords).arguments
    return {}


def _read_members(value: object) -> Mapping[Any, object]:
    """Return the entries of a small dictionary, or the attributes of a small object."""
    members = value
    if type(value) is not dict:
        with contextlib.suppress(AttributeError, TypeError):
            members = dict(object.__getattribute__(value, "__dict__"))
    return members if type(members) is dict and len(members) <= _MAX_MEMBERS else {}


def _group_texts(namespaces: Iterable[Mapping[Any, object]]) -> dict[str, list[str]]:
    """Return the strings and paths that each name has in some namespace, alone or in a small container."""
    texts: dict[str, list[str]] = defaultdict(list)
    for namespace in namespaces:
        for name, value in namespace.items():
            if type(name) is str:
                texts[name] += map(str, filter(_is_path, [value, *_list_contents(value)]))
    return dict(texts)


def _may_be_input(path: str) -> bool:
    # A module counts as code, even if the function uses its ``__file__``.
    if path.endswith((".log", ".py")) or is_system_file(path):
        return False
    return os.path.isfile(path) and os.access(path, os.R_OK)


class _Search:
    """Visits the values that a function refers to. It tests only types, so that no lazy object is loaded.

    Attributes:
        outputs: the paths that the visited functions open for writing, as in ``open("out.txt", "a")``.
        functions: the visited functions of the user.
    """

    def __init__(self, module_files: Collection[str]) -> None:
        self.outputs: set[str] = set()
        self.functions: list[types.FunctionType] = []
        self._module_files = set(map(os.path.realpath, module_files))
        self._is_own_module = functools.cache(self._check_module)

    def walk(self, function: object) -> Iterator[object]:
        """Yield each value once, the nearest first."""
        values = [function]
        seen = {id(function)}
        for value in values:
            yield value
            members = {id(member): member for member in self._list_members(value) if id(member) not in seen}
            seen.update(members)
            values.extend(members.values())

    def _check_module(self, name: str) -> bool:
        """Return whether a module is the script or another module of the user."""
        path = getattr(sys.modules.get(name), "__file__", None)
        return name == "__main__" or (isinstance(path, str) and os.path.realpath(path) in self._module_files)

    def _list_members(self, value: object) -> Collection[object]:
        if type(value) is types.FunctionType:
            return self._list_function_members(value)
        if type(value) is types.CodeType:
            return value.co_consts
        if type(value) is types.MethodType:
            return [value.__func__, value.__self__]
        if type(value) is functools.partial:
            return [value.func, *value.args, *value.keywords.values()]
        if type(value) in _WRAPPERS:
            return [getattr(value, "__wrapped__", None)]
        return [*_list_contents(value), *self._list_attributes(value)]

    def _list_attributes(self, value: object) -> list[object]:
        """Return the attributes of a class of the user, or of its instance."""
        owner: Any = value if issubclass(type(value), type) else type(value)
        if not self._is_own_module(str(owner.__module__)):
            return []
        with contextlib.suppress(AttributeError):  # an instance with slots
            return [owner, *owner.__bases__, *object.__getattribute__(value, "__dict__").values()]
        return [owner]

    def _list_function_members(self, function: types.FunctionType) -> list[object]:
        members: list[object] = [vars(function).get("__wrapped__")]
        if not self._is_own_module(str(function.__globals__.get("__name__"))):
            return members
        self.functions.append(function)
        self.outputs.update(_list_outputs(function))
        members += [function.__code__, function.__defaults__, function.__kwdefaults__]
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # an empty cell
                members.append(cell.cell_contents)
        # A name is a global, or an attribute of a module, as in ``helpers.load``.
        names = sorted({name for code in _walk_code(function.__code__) for name in code.co_names})
        variables = [function.__globals__.get(name) for name in names]
        modules = [value for value in variables if type(value) is types.ModuleType]
        own_modules = [module for module in modules if self._is_own_module(module.__name__)]
        attributes = [vars(module).get(name) for module in own_modules for name in names]
        return [*members, *variables, *attributes]


def _list_contents(value: object) -> Collection[object]:
    """Return the values of a small dictionary, tuple or list."""
    if type(value) is dict and len(value) <= _MAX_MEMBERS:
        return value.values()
    if (type(value) is tuple or type(value) is list) and len(value) <= _MAX_MEMBERS:
        return value
    return ()


def _walk_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield some code, and that of its inner functions."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _walk_code(constant)


def _list_outputs(function: types.FunctionType) -> Iterator[str]:
    """Yield the literals and globals that a function passes directly before a mode such as "w"."""
    instructions = itertools.chain.from_iterable(map(dis.get_instructions, _walk_code(function.__code__)))
    for first, second in itertools.pairwise(instructions):
        if isinstance(second.argval, str) and _WRITE_MODE.fullmatch(second.argval):
            path = function.__globals__.get(first.argval) if first.opname == "LOAD_GLOBAL" else first.argval
            if second.opname == "LOAD_CONST" and _is_path(path):
                yield str(path)


def _is_path(value: object) -> bool:
    return issubclass(type(value), str | pathlib.PurePath)
