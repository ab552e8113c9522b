"""A plugin of pytest that spares its own processes work which is the same in thousands of tests.

Programs that tests start take none of these shortcuts, so each of these paths still runs many times.
"""

import copy
import functools
import logging
import os
import types

import pytest
import typer.main

from tokenmill.executors.frozen import archives, versions
from tokenmill.object_store import lookup


def pytest_configure(config):
    """Take the shortcuts that collection needs too."""
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    # Every child that compiles a kernel would build Numba's own functions again, and copy a large heap.
    patch.setattr("tokenmill.native.compiling.system", types.SimpleNamespace(CAN_FORK=False))
    patch.setattr("_pytest.logging.catching_logs", RootLogCapture)


@pytest.hookimpl(wrapper=True)
def pytest_collect_file(file_path):
    """Let doctest import and search only the modules that have an example."""
    collectors = yield
    if file_path.suffix != ".py" or b">>>" in file_path.read_bytes():
        return collectors
    return [collector for collector in collectors if type(collector).__name__ != "DoctestModule"]


class RootLogCapture:
    """Captures what reaches the root logger, as pytest 9.0 does.

    Later versions search all loggers for those that do not propagate, six times a test; torch has hundreds.
    """

    def __init__(self, handler, level=None):
        self._handler = handler
        self._level = level
        self._root = logging.getLogger()

    def __enter__(self):
        self._root.addHandler(self._handler)
        if self._level is not None:
            self._level_before = self._root.level
            self._handler.setLevel(self._level)
            self._root.setLevel(min(self._level_before, self._level))
        return self._handler

    def __exit__(self, *_):
        if self._level is not None:
            self._root.setLevel(self._level_before)
        self._root.removeHandler(self._handler)


@pytest.fixture(scope="session", autouse=True)
def commands_built_once():
    """Typer builds the parsers of all imported commands for each call, which costs more than most calls."""
    build = typer.main.get_command_from_info
    commands = {}

    def build_once(command_info, **options):
        if command_info not in commands:
            commands[command_info] = build(command_info, **options)
        return copy.copy(commands[command_info])  # a command remembers the help option of its first call

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_command_from_info", build_once)
        yield


@pytest.fixture(scope="session", autouse=True)
def source_read_once():
    """Runs on SLURM freeze all of tokenmill, and gangs hash it; tests edit only copies of it."""
    read_once = functools.cache(archives.tokenmill_files)
    with pytest.MonkeyPatch.context() as patch:
        for module in ("snapshot", "updates"):
            patch.setattr(f"tokenmill.executors.frozen.{module}.tokenmill_files", lambda: dict(read_once()))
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
        if not request.node.nodeid.startswith(("tests/object_store/", "tests/test_storage.py")):
            patch.setattr(lookup, "refresh", refresh_if_nfs_is_imitated)
        yield
