"""The record from which ``tools/test --all`` continues: a line for each test and step that has passed."""

import contextlib
import json
import subprocess
from pathlib import Path

from tools.lib.program import ROOT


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
        """Return the commit on which each test or step has passed, by its name."""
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
        """Record that a test or step has passed."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps([name, self.commit]) + "\n")
