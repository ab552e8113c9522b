"""The commit that this copy of tokenmill was made from.

The build runs this file before anything is installed, so it imports only the standard library.
"""

import subprocess
from pathlib import Path

__all__: list[str] = []

RECORD_NAME = "commit.txt"
"""File of the package in which a wheel or an sdist records its commit."""
_DIGITS = 12


def find_commit(package: Path = Path(__file__).parent) -> str:
    """Return the commit's short hash, with ``-dirty`` if tracked files differ from it; empty if unknown."""
    if (package / RECORD_NAME).is_file():
        return (package / RECORD_NAME).read_text(encoding="ascii").strip()
    root = package.resolve().parent.parent
    # Left to itself, git would answer for any repository that holds a copy of the package.
    if not (root / "src/tokenmill_build.py").is_file():
        return ""
    try:
        commit = _ask_git(root, "rev-parse", "HEAD")[:_DIGITS].decode()
        changes = _ask_git(root, "status", "--porcelain", "--untracked-files=no")
    except (OSError, subprocess.CalledProcessError):  # no git, or no repository
        return ""
    return f"{commit}-dirty" if changes else commit


def _ask_git(root: Path, *words: str) -> bytes:
    command = ["git", "--no-optional-locks", "--git-dir=.git", "--work-tree=.", *words]
    return subprocess.run(command, cwd=root, capture_output=True, check=True).stdout
