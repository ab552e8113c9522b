"""Checks of the private parts of other libraries, which any of their releases may remove.

Code that uses one asks ``has_internal`` first, and takes a public way if the answer is no. Where there is no
safe way, ``require_internal`` raises an error that says what to install.

>>> has_internal("os._exit")
True
"""

import importlib
import logging
from typing import Any

from tokenmill.base.installer import install_hint
from tokenmill.errors import VersionError

__all__: list[str] = []

TESTED_VERSIONS = {
    "lm_eval": "0.4.13",
    "numba": "0.68.1",
    "tokenizers": "0.23.*",
    "torch": "2.13.0",
    "transformers": "5.23.*",
    "trackio": "0.47.*",
}
"""A release that has all that is required of each library."""

_log = logging.getLogger("tokenmill.internals")
_verdicts: dict[str, bool] = {}


def has_internal(name: str, arguments: str = "") -> bool:
    """Return whether a dotted name exists; the first call looks it up, and warns if not.

    Args:
        name: begins with the library's package.
        arguments: for an operator of torch, the names of the arguments that are passed by position.
    """
    if name not in _verdicts:
        found = _find(name)
        if found is None or (arguments and not _takes(found, arguments.split())):
            warn_of_fallback(name)
        else:
            _verdicts[name] = True
    return _verdicts[name]


# torch.compile then takes the answer as a constant, and does not trace the lookup.
has_internal._dynamo_marked_constant = True  # type: ignore[attr-defined]


def warn_of_fallback(name: str) -> None:
    """Warn, once in a process, that an internal is missing or has changed."""
    if name not in _verdicts:
        _verdicts[name] = False
        _log.warning(
            "warning: %s is missing or has changed in %s; tokenmill works without it, but may be slower",
            *(name, _installed_release(name)),
        )


def require_internal(name: str, purpose: str) -> Any:
    """Return the object of a dotted name; ``purpose`` names the feature that cannot do without it.

    Raises:
        VersionError: the installed library does not have it.
    """
    found = _find(name)
    if found is None:
        raise missing_internal(name, purpose)
    return found


def missing_internal(name: str, purpose: str) -> VersionError:
    """Return the error for an internal of a library in ``TESTED_VERSIONS``."""
    package = name.partition(".")[0]
    return VersionError(
        f"this release of {package} lacks a part that tokenmill needs",
        where=purpose,
        expected=f"a release with {name}",
        got=_installed_release(name),
        fix=install_hint(f"{package}=={TESTED_VERSIONS[package]}"),
    )


def _find(name: str) -> Any:
    path, *parts = name.split(".")
    try:
        found = importlib.import_module(path)
        for part in parts:
            path = f"{path}.{part}"
            found = getattr(found, part) if hasattr(found, part) else importlib.import_module(path)
    except ImportError:
        return None
    return found


def _takes(operator: Any, names: list[str]) -> bool:
    """Return whether an operator's arguments begin with these names, and all others have defaults."""
    try:
        declared = operator.default._schema.arguments
    except AttributeError:
        return False
    first = [argument.name for argument in declared[: len(names)]]
    return first == names and all(argument.has_default_value() for argument in declared[len(names) :])


def _installed_release(name: str) -> str:
    package = name.partition(".")[0]
    metadata = importlib.import_module("importlib.metadata")  # it would slow the start of every command
    try:
        return f"{package} {metadata.version(package)}"
    except metadata.PackageNotFoundError:
        return f"the installed {package}"
