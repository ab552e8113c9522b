"""The files of the repositories and wheels in sources.toml, from the network or from local copies."""

import fnmatch
import hashlib
import os
import subprocess
import tomllib
import zipfile
from collections.abc import Sequence
from pathlib import Path

from tokenmill.data.classifiers.package_index import Archive, obtain_archive
from tokenmill.errors import InputError

TABLE = tomllib.loads(Path(__file__).with_name("sources.toml").read_text())


class Repository:
    """A git repository at one commit. Nothing is checked out, so no setting of git changes a byte."""

    def __init__(self, folder: Path, commit: str) -> None:
        self.folder = folder / ".git" if (folder / ".git").exists() else folder
        self.commit = commit

    def git(self, *arguments: str, stdin: str = "") -> bytes:
        """Run git, and return its output."""
        command = ["git", f"--git-dir={self.folder}", *arguments]
        environment = os.environ | {"GIT_TERMINAL_PROMPT": "0"}  # GitHub asks for a login if a name is gone
        done = subprocess.run(
            command, input=stdin.encode(), capture_output=True, env=environment, check=False
        )
        if done.returncode:
            raise InputError(
                f"git {' '.join(arguments)} failed",
                where=str(self.folder),
                got=done.stderr.decode(errors="replace").strip(),
                fix="check the network or the local copy, and run again",
            )
        return done.stdout

    def find(self, pattern: str) -> list[str]:
        """Return the sorted paths that match a pattern, in which ``*`` also matches a slash."""
        paths = self.git("ls-tree", "-rz", "--name-only", self.commit).decode().split("\0")
        return sorted(fnmatch.filter(paths, pattern))

    def read(self, path: str) -> bytes:
        """Return the content of a file."""
        return self.read_many([path])[path]

    def read_many(self, paths: Sequence[str]) -> dict[str, bytes]:
        """Return the content of each file by its path."""
        output = self.git("cat-file", "--batch", stdin="".join(f"{self.commit}:{path}\n" for path in paths))
        files = {}
        position = 0
        for path in paths:
            start = output.index(b"\n", position) + 1
            size = output[position:start].split()[-1]
            if not size.isdigit():
                fix = f"git -C {self.folder} fetch origin {self.commit}"
                raise InputError(
                    f"{path} of commit {self.commit} is missing", where=str(self.folder), fix=fix
                )
            files[path] = output[start : start + int(size)]
            position = start + int(size) + 1
        return files


class Sources:
    """A folder with repositories as ``OWNER/NAME`` and with wheels. Unless offline, it downloads the rest."""

    def __init__(self, folder: Path, *, is_offline: bool) -> None:
        self.folder = folder
        self.is_offline = is_offline

    def repository(self, name: str) -> Repository:
        """Return a repository of GitHub at its pinned commit."""
        entry = TABLE["repositories"][name]
        folder = self.folder / name
        url = f"https://github.com/{name}"
        repository = Repository(folder, entry["commit"])
        if self.is_offline:
            if not folder.is_dir():
                raise InputError(f"no copy of {name}", where=str(folder), fix=f"git clone {url} {folder}")
            return repository
        # git writes the tag last, so only a whole download has it.
        tag = f"refs/tags/pinned-{repository.commit}"
        folder.mkdir(parents=True, exist_ok=True)
        repository.git("init", "--quiet", "--bare")
        if not repository.git("for-each-ref", tag):
            print(f"  downloading {url}", flush=True)
            (folder / "shallow.lock").unlink(missing_ok=True)  # a killed download leaves it
            depth = [] if entry.get("history") else ["--depth=1"]
            repository.git("fetch", "--quiet", *depth, url, f"{repository.commit}:{tag}")
        return repository

    def wheel(self, name: str) -> zipfile.ZipFile:
        """Open the wheel ``PACKAGE-VERSION`` of the Python package index."""
        package, version = name.split("-")
        file = f"{name}-py3-none-any.whl"
        archive = Archive(package=package, version=version, file=file, **TABLE["wheels"][name])
        if not self.is_offline:
            self.folder.mkdir(parents=True, exist_ok=True)
            return zipfile.ZipFile(obtain_archive(archive, self.folder))
        path = self.folder / file
        checksum = hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else "no file"
        if checksum != archive.sha256:
            fix = f"pip download --no-deps --dest {self.folder} {package}=={version}"
            raise InputError(
                f"no intact copy of {name}", where=str(path), expected=archive.sha256, got=checksum, fix=fix
            )
        return zipfile.ZipFile(path)
