"""Guard tokenmill's use of other libraries' private APIs, which any release may remove.

Code that uses a private name first calls ``has_internal``, and falls back on a public API if the name is
missing. If there is no safe fallback, ``require_internal`` raises an error that says which version to
install. ``read_internal`` does the same for an object's attribute. Ruff rejects a private name until
pyproject.toml lists it as checked.

>>> has_internal("os._exit")
True
"""

import importlib
import inspect
import logging
import sys
from collections.abc import Sequence
from typing import Any

from tokenmill.base.installer import install_hint
from tokenmill.errors import VersionError

TESTED_VERSIONS = {
    "datatrove": "0.10.1",
    "lm_eval": "0.4.13",
    "numba": "0.68.1",
    "python-oxmsg": "0.0.2",
    "submitit": "1.5.4",
    "tantivy": "0.27.0",
    "tokenizers": "0.23.*",
    "torch": "2.13.0",
    "transformers": "5.23.*",
    "trackio": "0.47.*",
}
"""For each library, a version that is known to have all private names that tokenmill needs."""
_TESTED_PYTHON = "3.11"
_DISTRIBUTIONS = {"oxmsg": "python-oxmsg"}
"""The name of a package on PyPI, by import name, where the two differ."""
_NUM_PARAMETERS = {
    "numba.core.base.BaseContext.refresh": 1,
    "numba.core.caching.NullCache.load_overload": 3,
    "numba.core.caching.NullCache.save_overload": 3,
    "numba.core.codegen.CPUCodeLibrary._get_module_for_linking": 1,
    "numba.core.codegen.CPUCodegen.magic_tuple": 1,
    "numba.core.compiler.CompileResult._reduce": 1,
    "numba.core.runtime.rtsys.initialize": 1,
    "numba.core.serialize.dumps": 1,
    "oxmsg.properties.Properties": 2,
    "oxmsg.storage.Storage.property_stream_bytes": 3,
}
"""Expected parameter counts. A listed function with a different count is treated as missing."""

_log = logging.getLogger("tokenmill.internals")
_verdicts: dict[str, bool] = {}
"""The result of each check so far: whether the private name is usable."""


def has_internal(name: str, arguments: str = "") -> bool:
    """Return whether a library has a private name, and warn once if it does not.

    Args:
        name: the full dotted name, starting with the library's package.
        arguments: for a torch operator, the space-separated names of the arguments that are passed by
            position. The operator counts as missing if its signature differs.
    """
    if name not in _verdicts:
        found = _find(name)
        if found is None or (arguments and not _takes(found, arguments.split())):
            warn_of_fallback(name)
        else:
            _verdicts[name] = True
    return _verdicts[name]


# Make torch.compile treat the result as a constant instead of tracing the lookup.
has_internal._dynamo_marked_constant = True  # type: ignore[attr-defined]


def is_tested_release(package: str, versions: Sequence[str]) -> bool:
    """Return whether a library has one of some versions, which are listed oldest first. Warn once if not.

    This guards code that relies on the behaviour of private functions, which no check of a name can confirm.
    """
    if package not in _verdicts:
        installed = getattr(_find(package), "__version__", "of an unknown version")
        _verdicts[package] = installed in versions
        if installed not in versions:
            _log.warning(
                "warning: %s %s is untested, so it runs without tokenmill's speed-ups. To get them: %s",
                package,
                installed,
                install_hint(f"{package}=={versions[-1]}"),
            )
    return _verdicts[package]


def warn_of_fallback(name: str) -> None:
    """Warn, once per process, that a library's private name is missing or has changed."""
    if name not in _verdicts:
        _verdicts[name] = False
        _log.warning(
            "warning: %s is missing or has changed in %s; tokenmill works without it, but may be slower",
            name,
            _installed_release(name),
        )


def require_internal(name: str, purpose: str) -> Any:
    """Return the object with the dotted ``name``, which the feature ``purpose`` cannot do without.

    Raises:
        VersionError: the installed library does not have the name.
    """
    found = _find(name)
    if found is None:
        raise missing_internal(name, purpose)
    return found


def read_internal(owner: object, name: str, purpose: str) -> Any:
    """Return a private attribute of ``owner``, whose name is the last part of the dotted ``name``.

    Raises:
        VersionError: the object does not have the attribute.
    """
    try:
        return getattr(owner, name.rpartition(".")[2])
    except AttributeError:
        raise missing_internal(name, purpose) from None


def missing_internal(name: str, purpose: str) -> VersionError:
    """Build the error for a missing private name, with the command to install a tested version.

    The name must belong to Python itself or to a library in ``TESTED_VERSIONS``.
    """
    package = _name_distribution(name)
    if package == "Python":
        fix = f"install tokenmill into an environment made by: python{_TESTED_PYTHON} -m venv FOLDER"
    else:
        fix = install_hint(f"{package}=={TESTED_VERSIONS[package]}")
    return VersionError(
        f"this release of {package} lacks a part that tokenmill needs",
        where=purpose,
        expected=f"a release with {name}",
        got=_installed_release(name),
        fix=fix,
    )


def _find(name: str) -> Any:
    """Import and return the object with a dotted name, or None if it is missing or has changed."""
    path, *parts = name.split(".")
    try:
        found: Any = importlib.import_module(path)
        for part in parts:
            path = f"{path}.{part}"
            found = getattr(found, part) if hasattr(found, part) else importlib.import_module(path)
    except ImportError:
        return None
    if name in _NUM_PARAMETERS and len(inspect.signature(found).parameters) != _NUM_PARAMETERS[name]:
        return None
    return found


def _takes(operator: Any, names: list[str]) -> bool:
    """Return whether a torch operator's arguments begin with ``names``, and the rest have defaults."""
    try:
        declared = operator.default._schema.arguments
    except AttributeError:
        return False
    leading_names = [argument.name for argument in declared[: len(names)]]
    return leading_names == names and all(argument.has_default_value() for argument in declared[len(names) :])


def _name_distribution(name: str) -> str:
    """Return the name of the distribution that a dotted name belongs to, or "Python"."""
    package = name.partition(".")[0]
    return "Python" if package in sys.stdlib_module_names else _DISTRIBUTIONS.get(package, package)


def _installed_release(name: str) -> str:
    """Return the distribution and installed version for a dotted name, such as "torch 2.13.0"."""
    package = _name_distribution(name)
    if package == "Python":
        return f"Python {sys.version.split()[0]}"
    metadata = importlib.import_module("importlib.metadata")  # imported late, to keep startup fast
    try:
        return f"{package} {metadata.version(package)}"
    except metadata.PackageNotFoundError:
        return f"the installed {package}"
