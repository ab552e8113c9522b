"""Plans are made without the packages that take seconds to import."""

import subprocess
import sys

import pytest

PLAN = """
import sys
from tokenmill.api.estimates import estimate_jobs
from tokenmill.recipes import load_recipe

assert estimate_jobs(load_recipe(sys.argv[1], need_inputs=False))["train"].values["asked"]
print([name for name in ("torch", "numba", "submitit") if name in sys.modules])
"""


@pytest.mark.parametrize("recipe", ["quickstart", "own-model"])
def test_a_plan_imports_neither_torch_nor_numba(recipe):
    done = subprocess.run([sys.executable, "-c", PLAN, recipe], capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("[]\n", "")
