"""Setuptools commands that record the git commit in wheels and sdists.

``pyproject.toml`` registers them for the build. This file itself is not installed.
"""

import runpy
import shutil
from pathlib import Path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

_MORE_SOURCES = ("src/tokenmill_build.py", "constraints.txt", "CHANGELOG.md", "CITATION.cff")


class BuildPackage(build_py):
    """The ``build_py`` command, which copies the package for a wheel and records its commit."""

    def run(self) -> None:
        """Copy the package into a clean folder, since setuptools would keep files from an earlier build."""
        if self.editable_mode:  # a checkout asks git whenever it needs its commit
            return
        package = Path(self.build_lib, "tokenmill")
        shutil.rmtree(package, ignore_errors=True)
        shutil.rmtree(Path(self.build_lib, "hydra_plugins"), ignore_errors=True)
        super().run()
        _record_commit(package)


class BuildSdist(sdist):
    """The ``sdist`` command, which copies the sources and records their commit."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Copy the sources and the extra files that a build needs.

        The tests are left out, because they run only in a checkout.
        """
        names = {name for name in files if not name.startswith("tests/")}.union(_MORE_SOURCES)
        super().make_release_tree(base_dir, sorted(names))
        for name in names:
            if (copy := Path(base_dir, name)).is_symlink():  # its target is not in the sdist
                copy.unlink()
                shutil.copy(name, copy)
        _record_commit(Path(base_dir, "src/tokenmill"))


def _record_commit(package: Path) -> None:
    """Write the current commit into the copy of the package in the folder ``package``."""
    module = runpy.run_path("src/tokenmill/commit.py")
    record = package / module["RECORD_NAME"]
    record.unlink(missing_ok=True)  # it may be a hard link into the sources
    record.write_text(module["find_commit"]() + "\n", encoding="ascii")
