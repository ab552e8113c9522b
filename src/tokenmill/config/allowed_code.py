"""The modules that the user allows a checkpoint to import, for its custom layers.

An import affects the whole process and cannot be undone, so the permission belongs to the process too.
"""

from collections.abc import Iterable

from tokenmill.errors import ConfigError

__all__ = ["allow_imports", "is_allowed", "is_among"]

_allowed: set[str] = set()


def allow_imports(names: Iterable[str]) -> None:
    """Allow modules, and all modules below those that are packages; none is imported yet.

    Raises:
        ConfigError: one is not the name of a module.
    """
    if isinstance(names, str):
        raise ConfigError("allow_modules takes a list", got=repr(names), fix=f"allow_modules=[{names!r}]")
    for name in names:
        if not all(part.isidentifier() for part in name.split(".")):
            raise ConfigError(
                "not the name of a module",
                where="allow_modules",
                expected="such as mine.layers",
                got=repr(name),
            )
        _allowed.add(name)


def is_allowed(module: str) -> bool:
    """Return whether a module, or a package above it, has been allowed."""
    return is_among(module, _allowed)


def is_among(name: str, modules: Iterable[str]) -> bool:
    """Return whether a dotted name is one of some modules, or below one."""
    return any(f"{name}.".startswith(f"{module}.") for module in modules)
