"""The released commits, and their files from git."""

import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

NEEDED_PATHS = ("src", "configs", "slurm", "pyproject.toml")


@dataclass(frozen=True)
class Release:
    """A commit whose stored files must still open."""

    name: str
    commit: str

    def is_at_least(self, name: str) -> bool:
        """Whether this is the named release or a later one."""
        names = [release.name for release in RELEASES]
        return names.index(self.name) >= names.index(name)


RELEASES = (
    Release("0.1", "3b8f82481ae1bd8f376202a5883734fa13b478e8"),
    Release("0.2", "57a3b5edd613ce85f050eca9e753451dd4bb799c"),
    Release("0.3", "88484d0b3fa664df0dd034049f44566d60ed5beb"),
    Release("0.4", "934c0581eb76165fae8d7c714f684976e4c05f00"),
    # These three were given out without numbers of their own; the changelog has their changes under 0.5.0.
    Release("c0bf1b7", "c0bf1b7393a361deee1836625476c150aa13ad77"),
    Release("de19a9d", "de19a9d906fe9afc26030398d59c6a24258e5e58"),
    Release("74766a9", "74766a99995b1ed1c9cecd439de5aa3be2122aa6"),
    Release("0.5", "e362d28457a14121b6ca34d62f10cefd2de3ecb4"),
    Release("0.6", "f0a37977385ffa1c70f0ebfcb7963478d0536441"),
    Release("0.7", "d1301216ca4e4363e286e5e145f8de4199c813bb"),
    Release("0.8", "4b75333ac5eded4ca23d02873569e708b712ce4d"),
)
LAST_RELEASE = RELEASES[-1]
"""The release whose manual must keep working."""


def explain_absence(root: Path, release: Release) -> str:
    """Return why a checkout cannot give a release, and how to get it; empty if it can."""
    if shutil.which("git") is None:
        return "git is not installed; on Debian: apt-get install git"
    if not (root / ".git").exists():
        return f"{root} has no history; run this in a checkout that git clone has made"
    shallow = _git(root, "rev-parse", "--is-shallow-repository")
    if shallow.returncode:
        return f"git cannot read {root}: {shallow.stderr.decode(errors='replace').strip()}"
    if _git(root, "cat-file", "-e", f"{release.commit}^{{tree}}").returncode == 0:
        return ""
    if shallow.stdout.strip() == b"true":
        return f"this shallow clone lacks commit {release.commit[:7]}; to fetch it: git fetch --unshallow"
    return f"this clone lacks commit {release.commit[:7]}; to fetch it: git fetch origin {release.commit}"


def unpack(root: Path, release: Release, folder: Path, paths: Sequence[str] = NEEDED_PATHS) -> None:
    """Write some paths of a release into a new folder; by default, those that it needs to run."""
    folder.mkdir(parents=True)
    archive = subprocess.check_output(["git", "-C", root, "archive", release.commit, *paths])
    subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive, check=True)


def _git(root: Path, *words: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", "-C", root, *words], capture_output=True, check=False)
