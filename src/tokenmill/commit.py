"""Find the git commit that this copy of tokenmill was built from.

The command line and the record of a run's software use it. The build also runs this file before anything is
installed, so it imports only the standard library.
"""

import subprocess
from pathlib import Path

RECORD_NAME = "commit.txt"
"""Name of the file inside the package in which a wheel or an sdist records its commit."""
_DIGITS = 12


def find_commit(package: Path = Path(__file__).parent) -> str:
    """Return the short hash of the commit, with ``-dirty`` if tracked files have changed.

    Returns an empty string if the commit is unknown.
    """
    if (package / RECORD_NAME).is_file():
        return (package / RECORD_NAME).read_text(encoding="ascii").strip()
    root = package.resolve().parent.parent
    # Ask git only in a checkout of tokenmill. Otherwise git would report the commit of any repository that
    # contains a copy of the package.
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
