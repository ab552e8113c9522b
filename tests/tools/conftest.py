"""Loading the programs of tools/."""

import sys
from importlib.machinery import SourceFileLoader
from types import ModuleType

import pytest
from tools.lib.program import TOOLS


@pytest.fixture(scope="session")
def load_program():
    """Function from the name of a program, or a path below tools/, to a fresh module."""

    def load(path: str) -> ModuleType:
        module = ModuleType(f"tools/{path}")
        files = (TOOLS / path, TOOLS / f"{path}.py", TOOLS / path / "__main__.py")
        module.__file__ = str(next(file for file in files if file.is_file()))
        sys.modules[module.__name__] = module  # dataclasses need it there
        SourceFileLoader(module.__name__, module.__file__).exec_module(module)
        return module

    return load
