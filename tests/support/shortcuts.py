"""A plugin of pytest that spares its own processes work which is the same in thousands of tests.

Programs that tests start take none of these shortcuts, so each of these paths still runs many times.
"""

import functools
import os
import types

import pytest
from tools.lib.command_cache import read_options_once

from tokenmill.executors.frozen import archives
from tokenmill.run_folder.files import versions
from tokenmill.storage import lookup


def pytest_configure(config):
    """Take the shortcuts that collection needs too."""
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    # Every child that compiles a kernel would build Numba's own functions again, and copy a large heap.
    patch.setattr("tokenmill.base.jit.compiling.system", types.SimpleNamespace(CAN_FORK=False))
    read_options_once()


@pytest.hookimpl(wrapper=True)
def pytest_collect_file(file_path):
    """Let doctest import and search only the modules that have an example."""
    collectors = yield
    if file_path.suffix != ".py" or b">>>" in file_path.read_bytes():
        return collectors
    return [collector for collector in collectors if type(collector).__name__ != "DoctestModule"]


@pytest.fixture(scope="session", autouse=True)
def source_read_once():
    """Runs on SLURM freeze all of tokenmill, and gangs hash it; tests edit only copies of it."""
    read_once = functools.cache(archives.tokenmill_files)
    with pytest.MonkeyPatch.context() as patch:
        for module in ("frozen.snapshot", "control.code_updates"):
            patch.setattr(f"tokenmill.executors.{module}.tokenmill_files", lambda: dict(read_once()))
        digest_once = functools.cache(versions.read_code_digest)
        patch.setattr("tokenmill.executors.gangs.roll_call.read_code_digest", digest_once)
        yield


@pytest.fixture(scope="session", autouse=True)
def no_waiting_for_the_disk():
    """No test cuts the power, so fsync only checks its descriptor."""

    def check(descriptor):
        os.fstat(descriptor if isinstance(descriptor, int) else descriptor.fileno())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", check)
        yield


@pytest.fixture(scope="module", autouse=True)
def no_refreshing_of_local_folders(request):
    """A local disk remembers no missing names, so only the tests of storage and of NFS open its folders."""
    refresh = lookup.refresh
    scandir = os.scandir

    def refresh_if_nfs_is_imitated(path, **options):
        if os.scandir is not scandir:
            refresh(path, **options)

    with pytest.MonkeyPatch.context() as patch:
        if not request.node.nodeid.startswith("tests/storage/"):
            patch.setattr(lookup, "refresh", refresh_if_nfs_is_imitated)
        yield
