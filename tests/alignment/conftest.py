"""Small inputs, made once; the programs of this folder are importable in spawned ranks."""

import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
for folder in (HERE, HERE.parent / "inference"):
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))


@pytest.fixture(scope="session")
def small(tmp_path_factory):
    from alignment_jobs import small_inputs

    return small_inputs(tmp_path_factory.mktemp("alignment"))
