"""A Python for root's sandboxes: without namespaces, their programs run as a user without rights."""

import os
import shutil
import sys
from pathlib import Path

import pytest


def python_for_all() -> str:
    """An interpreter that other users can reach too, unlike one below root's home."""
    for python in (sys.executable, shutil.which("python3", path=os.defpath)):
        if python and all(folder.stat().st_mode & 1 for folder in Path(python).resolve().parents):
            return python
    pytest.skip("no Python that a user without rights can start")
