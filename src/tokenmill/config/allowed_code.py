"""The list of modules that a checkpoint is allowed to import for its custom layers.

The user names these modules with ``allow_modules``, and the code that loads a model checks the list. An
import affects the whole process and cannot be undone, so the list is global to the process too.
"""

from collections.abc import Iterable

from tokenmill.errors import ConfigError

_allowed: set[str] = set()


def allow_imports(names: Iterable[str]) -> None:
    """Allow checkpoints to import the named modules and their submodules.

    This function imports nothing itself.

    Raises:
        ConfigError: ``names`` is a single string, or a name is not a valid module name.
    """
    if isinstance(names, str):
        raise ConfigError("allow_modules takes a list", got=repr(names), fix=f"allow_modules=[{names!r}]")
    for name in names:
        if not all(part.isidentifier() for part in name.split(".")):
            raise ConfigError(
                "this is not a valid Python module name",
                where="allow_modules",
                expected="a dotted name, such as mine.layers",
                got=repr(name),
            )
        _allowed.add(name)


def is_allowed(module: str) -> bool:
    """Return whether a module, or a package that contains it, was passed to ``allow_imports``."""
    return is_among(module, _allowed)


def is_among(name: str, modules: Iterable[str]) -> bool:
    """Return whether a dotted name equals one of ``modules`` or is inside one of them."""
    return any(f"{name}.".startswith(f"{module}.") for module in modules)
