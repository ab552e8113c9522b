"""A plugin of pytest that continues where an earlier call stopped: ``pytest --passed-file=PATH``."""

import pytest
from lib.tiers.passed import PassedFile


class Resuming:
    """Deselects the tests that a file lists, and adds each test that passes to that file."""

    def __init__(self, config):
        self._file = PassedFile(config.getoption("--passed-file"))
        self._is_worker = hasattr(config, "workerinput")  # xdist sends a worker's reports to its controller
        self._calls_passed = set()

    def pytest_collection_modifyitems(self, config, items):
        if config.getoption("--tier") == "lint":  # it judges the repairs since an earlier call
            return
        passed = self._file.read()
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]

    def pytest_runtest_logreport(self, report):
        if self._is_worker or not report.passed:
            return
        if report.when == "call":
            self._calls_passed.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._calls_passed:
            self._file.add(report.nodeid)

    def pytest_sessionfinish(self, session, exitstatus):
        # The earlier call may have been stopped just after its last test.
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._file.read():
            session.exitstatus = pytest.ExitCode.OK
