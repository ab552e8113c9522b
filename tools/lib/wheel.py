"""An installation of tokenmill from a wheel, in an environment that borrows the present one's packages."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tools.lib.program import ROOT

SOURCES = ("pyproject.toml", "README.md", "LICENSE", "NOTICE", "src")


def install(work: Path, *others: Path) -> Path:
    """Build and install wheels of the checkout and of other projects; returns the program ``tokenmill``."""
    source, python = work / "source", work / "venv/bin/python"
    ignored = shutil.ignore_patterns("__pycache__", "*.egg-info")
    (source / "tokenmill").mkdir(parents=True)
    for name in SOURCES:  # the build writes into its source
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, source / "tokenmill" / name, ignore=ignored)
        else:
            shutil.copy(ROOT / name, source / "tokenmill")
    for other in others:
        shutil.copytree(other, source / other.name, ignore=ignored)
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    pip, alone = [sys.executable, "-m", "pip", "--quiet"], ["--no-deps", "--no-index"]

    def run(*command: str | Path) -> None:
        subprocess.run(command, check=True, env=environment)

    run(*pip, "wheel", *alone, "--no-build-isolation", "--wheel-dir", work / "wheels", *source.iterdir())
    run(sys.executable, "-m", "venv", "--without-pip", work / "venv")
    run(*pip, "--python", python, "install", *alone, *work.glob("wheels/*.whl"))
    [packages] = work.glob("venv/lib/*/site-packages")
    borrowed = [folder for folder in sys.path if folder.endswith("site-packages")]
    (packages / "borrowed.pth").write_text("".join(f"{folder}\n" for folder in borrowed))
    shutil.rmtree(source)
    return python.with_name("tokenmill")
