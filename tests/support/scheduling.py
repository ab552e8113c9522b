"""A plugin of pytest that keeps all workers of xdist busy until the end, with ``--dist=loadfile``."""

import fcntl
import os
import tempfile

import pytest
from tiers import LISTS, PROGRAMS_FILE, find_area
from xdist.scheduler import LoadFileScheduling

_LOCK_PATH = pytest.StashKey[str]()


class FilesAndPrograms(LoadFileScheduling):
    """Hands out whole test files, whose tests share fixtures, but single programs."""

    def _split_scope(self, nodeid):
        path = nodeid.partition("::")[0]
        return nodeid if path == PROGRAMS_FILE else path


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    return FilesAndPrograms(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let every second worker import the tests from the end, so that two cores compile them."""
    report = yield
    worker = getattr(collector.config, "workerinput", {}).get("workerid", "gw0")
    is_odd = int(worker.removeprefix("gw")) % 2 == 1
    if is_odd and isinstance(collector, pytest.Directory):
        report.result.reverse()
    return report


@pytest.hookimpl(tryfirst=True)  # before --random-order
def pytest_collection_modifyitems(config, items):
    """Give all workers the same order, in which the tests of a file keep theirs."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: (rank_test(item), item.path.parts, isinstance(item, pytest.Function)))


def rank_test(item):
    """Return how late a test starts. Long work starts first, and short files fill the gaps at the end."""
    path = item.nodeid.partition("::")[0]
    if item.get_closest_marker("alone"):
        return 5
    if path == PROGRAMS_FILE:
        # The programs of --all take hours, and would delay the news of a failing test.
        return 4 if item.get_closest_marker("belongs_to").kwargs["job"] == "long" else 0
    if path in LISTS["longest_quick"] or find_area(path) == "slurm":
        return 1
    return 3 if path.startswith("src/") else 2


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config):
    descriptor, path = tempfile.mkstemp(prefix="tokenmill-alone-")
    os.close(descriptor)
    config.add_cleanup(lambda: os.unlink(path))
    config.stash[_LOCK_PATH] = path


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["lock_path"] = node.config.stash[_LOCK_PATH]


@pytest.hookimpl(wrapper=True, tryfirst=True)  # the wait must not count towards faulthandler_timeout
def pytest_runtest_protocol(item):
    """Let no other worker run a test beside one with the marker ``alone``."""
    if not hasattr(item.config, "workerinput"):
        return (yield)
    with open(item.config.workerinput["lock_path"], "r+b") as file:
        # A forked child would inherit a lock of flock, but inherits none of lockf.
        fcntl.lockf(file, fcntl.LOCK_EX if item.get_closest_marker("alone") else fcntl.LOCK_SH)
        return (yield)
