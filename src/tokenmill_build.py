"""Commands of setuptools that record the commit in wheels and sdists; this file is not installed."""

import runpy
import shutil
from pathlib import Path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

__all__ = ["BuildPackage", "BuildSdist"]

_MORE_SOURCES = ("src/tokenmill_build.py", "constraints.txt", "CHANGELOG.md", "CITATION.cff")


class BuildPackage(build_py):
    """Copies the package for a wheel."""

    def run(self) -> None:
        """Build it afresh, since setuptools would keep files that an earlier commit had."""
        if self.editable_mode:  # a checkout asks git whenever it needs its commit
            return
        package = Path(self.build_lib, "tokenmill")
        shutil.rmtree(package, ignore_errors=True)
        shutil.rmtree(Path(self.build_lib, "hydra_plugins"), ignore_errors=True)
        super().run()
        _record_commit(package)


class BuildSdist(sdist):
    """Copies the sources for an sdist."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Add what a build needs, and leave out the tests, which run only in a checkout."""
        names = {name for name in files if not name.startswith("tests/")}.union(_MORE_SOURCES)
        super().make_release_tree(base_dir, sorted(names))
        for name in names:
            if (copy := Path(base_dir, name)).is_symlink():  # its target is not in the sdist
                copy.unlink()
                shutil.copy(name, copy)
        _record_commit(Path(base_dir, "src/tokenmill"))


def _record_commit(package: Path) -> None:
    module = runpy.run_path("src/tokenmill/commit.py")
    record = package / module["RECORD_NAME"]
    record.unlink(missing_ok=True)  # it may be a hard link into the sources
    record.write_text(module["find_commit"]() + "\n", encoding="ascii")
