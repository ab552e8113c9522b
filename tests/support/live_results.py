"""A plugin of pytest that names failures and finished programs at once, since a session can take hours."""

import pytest
from tiers import PROGRAMS_FILE


def pytest_configure(config):
    if config.getoption("verbose") < 0 and not hasattr(config, "workerinput"):
        config.pluginmanager.register(LiveResults(config))


class LiveResults:
    """Writes its lines between the dots of ``pytest -q``."""

    def __init__(self, config):
        self._config = config

    @pytest.hookimpl(trylast=True)  # after the dot
    def pytest_runtest_logreport(self, report):
        is_program = report.nodeid.startswith(PROGRAMS_FILE) and report.when == "call"
        if report.failed or is_program:
            outcome = "xfailed" if hasattr(report, "wasxfail") else report.outcome
            self._config.get_terminal_writer().line(f" {outcome} in {report.duration:.0f} s: {report.nodeid}")
