"""Refuse a pipeline that depends on changes which its script has made to other modules.

Ranks do not run the script. They would see neither a function that it has patched into datatrove, nor a value
that it has assigned to one of the user's modules.
"""

import functools
import inspect
import sys
from collections.abc import Iterator
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.assignments import ModuleState
from tokenmill.executors.frozen.pickles import Digester, pickle_value

__all__: list[str] = []


def check_script_state(pipeline: object, where: str) -> None:
    """Raise ConfigError if ranks would run the pipeline without the script's changes to other modules."""
    digester = Digester()
    digester.digest(pipeline)
    code = digester.find_code()
    ModuleState(digester, code.places).refuse_lost_assignments(where)
    # A module that the ranks import applies its patches there too.
    imported = {name.removesuffix(".__name__") for name in code.names}
    if lost := [patch for patch, module in _list_patches() if module not in imported]:
        raise ConfigError(
            f"ranks would not see the script's patch of {', '.join(dict.fromkeys(lost))}",
            where=where,
            fix="use a subclass, or apply the patch in a module from which the pipeline takes a block",
        )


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
