"""The environment of this process: its variables, and defaults for the libraries that read their own."""

import os
from collections.abc import Mapping

__all__ = ["NETWORK_INTERFACE", "set_defaults", "user_variable", "variable"]

NETWORK_INTERFACE = "TOKENMILL_NETWORK_INTERFACE"
"""Variable that names the interface over which the ranks of a gang connect."""
_defaults: dict[str, str] = {}
"""Variables that ``set_defaults`` has set; a later job of the same process may need other values."""


def variable(name: str) -> str:
    """Value of an environment variable; empty if it is not set."""
    return os.environ.get(name, "")


def user_variable(name: str) -> str:
    """Value of a variable, unless it is one of our defaults; else empty."""
    return "" if variable(name) == _defaults.get(name) else variable(name)


def set_defaults(values: Mapping[str, str]) -> None:
    """Set those variables that the user has not set."""
    for name, value in values.items():
        if not user_variable(name):
            os.environ[name] = value
            _defaults[name] = value
