"""A plugin of pytest that adds up the time of the tests by folder: ``pytest --folder-times``."""

import os
from collections import Counter
from pathlib import PurePosixPath

import pytest


def folder_of(test_id):
    """The folder of a test, at most two levels deep. The programs of tools/ count as that folder."""
    if test_id.startswith("tests/test_programs.py"):
        return "tools"
    return "/".join(PurePosixPath(test_id.partition("::")[0]).parent.parts[:2]) or "."


def read_cpu_seconds():
    """CPU time of this process and of its children that have ended."""
    return sum(os.times()[:4])


class FolderTimes:
    """Measures where the tests run, and adds up where the reports arrive."""

    def __init__(self):
        self.tests = Counter()
        self.seconds = Counter()
        self.cpu_seconds = Counter()
        self._began = 0.0

    def pytest_runtest_logstart(self):
        self._began = read_cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown":  # xdist sends all attributes of a report to its controller
            report.cpu_seconds = read_cpu_seconds() - self._began
        return report

    def pytest_runtest_logreport(self, report):
        folder = folder_of(report.nodeid)
        self.tests[folder] += report.when == "setup"
        self.seconds[folder] += report.duration
        self.cpu_seconds[folder] += getattr(report, "cpu_seconds", 0.0)

    def pytest_terminal_summary(self, terminalreporter):
        write = terminalreporter.write_line
        terminalreporter.section("time by folder")
        write(f"{'tests':>6} {'seconds':>8} {'CPU':>7}  folder")
        for folder, seconds in self.seconds.most_common():
            write(f"{self.tests[folder]:6} {seconds:8.1f} {self.cpu_seconds[folder]:7.1f}  {folder}")
        write(f"{self.tests.total():6} {self.seconds.total():8.1f} {self.cpu_seconds.total():7.1f}  all")
        write("Seconds are summed over the workers. CPU leaves out pools of ranks and SLURM's tasks.")
