"""Import an optional package, with an error that names the pip extra that installs it."""

import importlib
from typing import Any

from tokenmill.errors import MissingExtraError


def optional(module: str, purpose: str, extra: str = "text") -> Any:
    """Import a module of an optional package, which the pip extra ``extra`` installs.

    ``purpose`` names the feature that needs the module, for the error.

    Raises:
        MissingExtraError: the package is not installed.
    """
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise MissingExtraError.of(module.split(".", 1)[0], extra, f"{purpose} ({error})") from error
