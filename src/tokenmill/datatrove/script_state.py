"""Refuse a pipeline that depends on changes which its script has made to other modules.

Ranks do not run the script. They would see neither a function that it has patched into datatrove, nor a value
that it has assigned to one of the user's modules. Nor does the script see what ranks put into its variables.
"""

import ast
import dis
import functools
import inspect
import itertools
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from types import CodeType
from typing import Any

from tokenmill.datatrove.script_end import list_later_instructions, list_script_frames
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.assignments import ModuleState, list_caller_assignments
from tokenmill.executors.frozen.pickles import Digester, pickle_value

_COLLECTING_METHODS = ("add", "append", "extend", "insert", "setdefault", "update")
_COLLECTING_TYPES = (int, float, list, set, dict, Counter, defaultdict, deque)


def check_script_state(pipeline: object, where: str) -> None:
    """Raise ConfigError if ranks would run the pipeline without the script's changes to other modules."""
    digester = Digester()
    digester.digest(pipeline)
    code = digester.find_code()
    ModuleState(digester, code.places).refuse_lost_assignments(where)
    # A module that the ranks import applies its patches there too.
    imported = {name.removesuffix(".__name__") for name in code.names}
    patches = [patch for patch, module in _list_patches() if module not in imported]
    if lost := [*patches, *_list_assigned_constants()]:
        raise ConfigError(
            f"ranks would not see the script's patch of {', '.join(dict.fromkeys(lost))}",
            where=where,
            fix="use a subclass, or apply the patch in a module from which the pipeline takes a block",
        )


def check_collected_variables(pipeline: object, where: str) -> None:
    """Raise ConfigError if the script later reads a global that its pipeline changes.

    That works in datatrove with one worker, which runs in the script's own process.
    """
    digester = Digester()
    digester.digest(pipeline)
    read_later = {
        instruction.argval
        for frame in list_script_frames()
        for instruction in list_later_instructions(frame)
        if instruction.opname in ("LOAD_NAME", "LOAD_GLOBAL")
        and type(frame.f_globals.get(instruction.argval)) in _COLLECTING_TYPES
    }
    changed = {name for code in digester.code_objects for name in _list_changed_globals(code)}
    if lost := sorted(changed & read_later):
        raise ConfigError(
            f"the script reads {', '.join(lost)} after run(), but ranks change only their own copy",
            where=where,
            fix="let the step write a file, or count with self.stat_update() and read the result of run()",
        )


def _list_changed_globals(code: CodeType) -> Iterator[str]:
    """Yield the globals that some code changes as ``A = 1``, ``A.append(1)`` and ``A[key] += 1`` do."""
    lines = itertools.groupby(
        dis.get_instructions(code), lambda instruction: instruction.positions and instruction.positions.lineno
    )
    for _, group in lines:
        line = list(group)
        yield from (instruction.argval for instruction in line if instruction.opname == "STORE_GLOBAL")
        # The target of an assignment to an element begins where the whole element does.
        starts = {
            instruction.positions.col_offset
            for instruction in line
            if instruction.positions and instruction.opname == "STORE_SUBSCR"
        }
        for first, second in itertools.pairwise(line):
            is_method = second.opname in ("LOAD_METHOD", "LOAD_ATTR") and second.argval in _COLLECTING_METHODS
            is_target = first.positions is not None and first.positions.col_offset in starts
            if first.opname == "LOAD_GLOBAL" and (is_method or is_target):
                yield first.argval


def _list_assigned_constants() -> Iterator[str]:
    """Yield the variables of datatrove that the script has assigned, and that ranks would read.

    A value that only constructors read reaches the ranks inside the pickled blocks.
    """
    modules = [name for name in list(sys.modules) if name.startswith("datatrove.")]
    for module, name in list_caller_assignments(modules):
        if callable(vars(sys.modules[module]).get(name)):  # ``_list_patches`` judges functions
            continue
        nodes = ast.walk(ast.parse(inspect.getsource(sys.modules[module])))
        functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name != "__init__"]
        used = (node for function in functions for node in ast.walk(function))
        if any(isinstance(node, ast.Name) and node.id == name for node in used):
            yield f"{module}.{name}"


def _list_patches() -> Iterator[tuple[str, str]]:
    """Yield each part of datatrove that holds a function of the user, with the module of that function."""
    modules = [module for name, module in list(sys.modules.items()) if name.startswith("datatrove.")]
    classes: list[Any] = [
        member for module in modules for member in vars(module).values() if inspect.isclass(member)
    ]
    for owner in classes + modules:
        for name, value in list(vars(owner).items()):
            function = value.__func__ if isinstance(value, staticmethod | classmethod) else value
            module_name = str(function.__globals__.get("__name__")) if inspect.isfunction(function) else ""
            if module_name and _is_users_module(module_name):
                yield f"{owner.__name__}.{name}", module_name


@functools.cache
def _is_users_module(name: str) -> bool:
    """Return whether a module holds the user's own code, rather than datatrove or another library."""
    if name == "__main__":
        return True
    if name.partition(".")[0] == "datatrove" or name not in sys.modules:
        return False
    return bool(pickle_value(sys.modules[name], name).code_names)
