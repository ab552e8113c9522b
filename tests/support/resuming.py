"""A plugin of pytest that continues where an earlier call stopped: ``pytest --passed-file=PATH``."""

import pytest
from tools.lib.passed import PassedFile


class Resuming:
    """Deselects the tests that a file lists, and adds each test that passes to that file."""

    def __init__(self, config):
        self._file = PassedFile(config.getoption("--passed-file"))
        self._is_worker = hasattr(config, "workerinput")  # xdist sends a worker's reports to its controller
        self._calls_passed = set()
        self._has_passed_earlier = False

    @pytest.hookimpl(trylast=True)  # after -k and -m
    def pytest_collection_modifyitems(self, config, items):
        if config.getoption("--tier") == "lint":  # it judges the repairs since an earlier call
            return
        passed = self._file.read()
        earlier = [item for item in items if item.nodeid in passed]
        self._has_passed_earlier = bool(earlier)
        if self._is_worker:
            config.workeroutput["has_passed_earlier"] = bool(earlier)
        config.hook.pytest_deselected(items=earlier)
        items[:] = [item for item in items if item.nodeid not in passed]

    def pytest_runtest_logreport(self, report):
        is_known_miss = report.skipped and hasattr(report, "wasxfail")
        if self._is_worker or not (report.passed or is_known_miss):
            return
        if report.when == "call":
            self._calls_passed.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._calls_passed:
            self._file.add(report.nodeid)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._has_passed_earlier |= getattr(node, "workeroutput", {}).get("has_passed_earlier", False)

    def pytest_sessionfinish(self, session, exitstatus):
        # Nothing is left to do, which differs from a selection that matches no test.
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._has_passed_earlier:
            session.exitstatus = pytest.ExitCode.OK
