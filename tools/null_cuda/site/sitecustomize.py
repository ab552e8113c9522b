"""Installs the stand-in in every process that a case starts, as soon as that process has imported torch."""

import importlib.util
import os
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class _AfterTorch:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != "torch":
            return None
        sys.meta_path.remove(self)
        spec: Any = importlib.util.find_spec("torch")
        sys.meta_path.insert(0, self)  # this may be a search alone, and the import come later
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            importlib.import_module("tools.null_cuda.worker").install(os.environ["NULL_GPU_MODE"])

        spec.loader.exec_module = exec_module
        found: ModuleSpec = spec
        return found


if "NULL_GPU_MODE" in os.environ:
    sys.meta_path.insert(0, _AfterTorch())
