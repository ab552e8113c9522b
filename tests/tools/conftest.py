"""Loading the programs of tools/, which have no suffix."""

import sys
from importlib.machinery import SourceFileLoader
from types import ModuleType

import pytest
from lib.program import TOOLS


@pytest.fixture(scope="session")
def load_program():
    """Function from a path below tools/ to a fresh module."""

    def load(path: str) -> ModuleType:
        module = ModuleType(f"tools/{path}")
        module.__file__ = str(TOOLS / path)
        sys.modules[module.__name__] = module  # dataclasses need it there
        SourceFileLoader(module.__name__, module.__file__).exec_module(module)
        return module

    return load
