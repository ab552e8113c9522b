"""Today's module names for an earlier tokenmill, so that a program can import either one."""

import importlib
import sys

_EARLIER_NAMES = {
    "tokenmill.config.values": "tokenmill.values",
    "tokenmill.config.yaml_values": "tokenmill.config",
    "tokenmill.models.checkpoint.tensor_files": "tokenmill.models.checkpoint",
}
"""Only the modules that bench/gpu_step and compare/verdicts need."""


def alias_moved_modules() -> None:
    """Make the modules of a tokenmill without the package ``config`` importable by today's names."""
    if hasattr(importlib.import_module("tokenmill.config"), "__path__"):
        return
    for name, earlier in _EARLIER_NAMES.items():
        sys.modules[name] = importlib.import_module(earlier)
