"""Deferred patterns behave as those of the standard library."""

import gc
import importlib
import pickle
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tokenmill.base import deferred


def test_lazy_regex_can_be_pickled_before_and_after_first_use():
    pattern = deferred.lazy_pattern(b"a+", re.IGNORECASE)
    for _ in range(2):
        assert pickle.loads(pickle.dumps(pattern)).sub(b"", b"bAa") == pattern.sub(b"", b"bAa") == b"b"


@pytest.mark.not_quick
def test_all_lazy_patterns_compile():
    package = Path(deferred.__file__).parents[1]
    for path in package.rglob("*.py"):
        if "import lazy_pattern" in path.read_text("utf-8"):
            parts = path.relative_to(package.parent).with_suffix("").parts
            importlib.import_module(".".join(parts).removesuffix(".__init__"))
    gc.unfreeze()  # conftest.py has frozen what the collection imported, and get_objects would miss that
    patterns = [value for value in gc.get_objects() if type(value) is deferred._LazyPattern]
    gc.freeze()
    assert patterns
    assert all(pattern.groups >= 0 for pattern in patterns)


@pytest.mark.not_quick
def test_importing_plan_command_and_data_pipeline_loads_no_driver_slurm_executor_or_ssl():
    code = "import sys, tokenmill.cli.plan, tokenmill.data.pipeline; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"tokenmill.executors.control.driver", "tokenmill.backends.slurm.executor", "ssl"} & set(
        modules
    )
