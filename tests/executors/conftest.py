"""Fixtures for tests of the executors."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from entries import SUPPORT
from training_recipe import recipe  # noqa: F401 - a fixture


@pytest.fixture
def mpi(monkeypatch: pytest.MonkeyPatch) -> None:
    """MPI, whose ranks import the test entries; skips the test where it is missing."""
    pytest.importorskip("mpi4py", reason="no mpi4py: pip install 'tokenmill[mpi]'")
    beside = shutil.which("mpiexec", path=str(Path(sys.executable).parent))
    if beside is None and shutil.which("mpiexec") is None:
        pytest.skip("no mpiexec: pip install 'tokenmill[mpi]'")
    monkeypatch.setenv(
        "PYTHONPATH", os.pathsep.join([str(SUPPORT), *filter(None, [os.environ.get("PYTHONPATH")])])
    )
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
