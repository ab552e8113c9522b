"""The record from which ``tools/test --all`` continues: a line for each test that has passed."""

import contextlib
import json
import subprocess
from collections import Counter
from pathlib import Path

from tools.lib.program import ROOT

FINISHED = "tools/test --all"
"""The line which says that a call has ended without a failure."""


def describe_checkout() -> str:
    """Return the commit of the checkout, with ``-dirty`` if files differ from it."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.check_output(command, cwd=ROOT, text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):  # an unpacked archive has no commit
        return "unknown"


class PassedFile:
    """A file of JSON lines, to which several processes may append."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.commit = describe_checkout()

    def read(self) -> dict[str, str]:
        """Return the commit on which each test has passed, by its name."""
        if not self.path.exists():
            return {}
        passed = {}
        for line in self.path.read_text(encoding="utf-8").splitlines():
            with contextlib.suppress(ValueError):  # a full disk has cut the line, so its test runs again
                name, commit = json.loads(line)
                passed[name] = commit
        return passed

    def is_checkout_at(self, commit: str) -> bool:
        """Return whether the checkout is known to be exactly what a line's commit describes."""
        return commit == self.commit and commit != "unknown" and not commit.endswith("-dirty")

    def add(self, name: str) -> None:
        """Record that a test has passed."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([name, self.commit]) + "\n")

    def describe(self) -> str:
        """Return how many tests have passed on each commit."""
        commits = Counter(commit for name, commit in self.read().items() if name != FINISHED)
        return ", ".join(f"{count} on {commit}" for commit, count in commits.items()) or "nothing"


def continue_record(path: Path, *, restart: bool) -> PassedFile:
    """Return the record of --all. An unfinished one outlives repairs, and a finished one only its commit."""
    record = PassedFile(path)
    finished_on = record.read().get(FINISHED)
    if restart or (finished_on and not record.is_checkout_at(finished_on)):
        path.unlink(missing_ok=True)
    return record
