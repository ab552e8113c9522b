"""Files of the Python package index: downloaded by pip from its configured index, checked by SHA-256."""

import contextlib
import errno
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from tokenmill import storage
from tokenmill.child_python import python_command
from tokenmill.errors import InputError, StorageError, TokenmillError

__all__: list[str] = []

WHEEL_PLATFORM = ("--python-version", "3.11", "--platform", "manylinux2014_x86_64", "--platform", "any")
"""The same wheel on every machine: it is read, never installed."""
FIX = "check the network and pip's index (`pip config list`) and run again"


@dataclass(frozen=True, kw_only=True)
class Archive:
    """A file of the package index."""

    package: str
    version: str
    file: str
    sha256: str
    """Checksum in hexadecimal digits."""
    licence: str
    """Licence of the files read from it."""

    @property
    def is_wheel(self) -> bool:
        """True for a wheel, False for a source archive."""
        return self.file.endswith(".whl")


def download(archive: Archive, folder: Path, environment: Mapping[str, str] | None = None) -> None:
    """Download an archive to a folder with pip; ``environment`` defaults to that of this process.

    Raises:
        InputError: no network, no such file, or a wrong checksum.
    """
    requirements = folder / "requirements.txt"
    requirements.write_text(f"{archive.package}=={archive.version} --hash=sha256:{archive.sha256}\n")
    kind = ["--only-binary", ":all:", *WHEEL_PLATFORM] if archive.is_wheel else ["--no-binary", ":all:"]
    command = python_command("-m", "pip", "download", "--quiet", "--no-deps", "--no-build-isolation")
    command += ["--require-hashes", "--dest", str(folder), *kind, "--requirement", str(requirements)]
    process = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if process.returncode == 0:
        return
    lines = [line.strip() for line in process.stderr.splitlines() if line.strip()]
    if "DO NOT MATCH THE HASHES" in process.stderr:
        got = next((line for line in reversed(lines) if line.startswith("Got")), "another checksum")
        raise _failure(archive, "has a wrong checksum", got.removeprefix("Got").strip(), archive.sha256)
    errors = (
        [line for line in lines if line.startswith("ERROR")] or lines or [f"exit code {process.returncode}"]
    )
    raise _failure(archive, "could not be downloaded", errors[0])


def obtain_archive(
    archive: Archive, folder: Path, *, download: Callable[[Archive, Path], object] = download
) -> Path:
    """Path of an archive in an existing folder; if missing or corrupt, it is fetched with ``download``.

    Raises:
        StorageError: the disk is full.
        InputError: no network, no such file, or a wrong checksum.
    """
    target = folder / archive.file
    if target.exists() and storage.sha256_of(str(target)) == archive.sha256:
        return target
    with _full_disk(folder), tempfile.TemporaryDirectory(prefix="download-", dir=folder) as scratch:
        download(archive, Path(scratch))
        downloaded = Path(scratch) / archive.file
        checksum = storage.sha256_of(str(downloaded)) if downloaded.exists() else f"no file {archive.file}"
        if checksum != archive.sha256:
            raise _failure(archive, "has a wrong checksum", checksum, expected=archive.sha256)
        os.replace(downloaded, target)
    return target


def _failure(archive: Archive, what: str, got: str, expected: str = "") -> TokenmillError:
    title = f"{archive.package} {archive.version} {what}"
    return InputError(title, where=archive.file, expected=expected, got=got, fix=FIX)


@contextlib.contextmanager
def _full_disk(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise StorageError("the disk is full", where=str(folder), fix="free space and run again") from error
