"""Record the files that a mapped function opens and the folders that it lists, unless its item names them.

The child process in ``mapping.calls`` learns of them from Python's audit events. Their versions are stored
with the item's result, like those of ``item_files``, and ``api.map_changes`` compares them.
"""

import contextlib
import glob
import os
import stat
import sys
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any

from tokenmill.mapping.item_files import NODE_FOLDERS, FileVersion, is_system_file
from tokenmill.mapping.listed_folders import LISTING_EVENTS, digest_matches, list_matches, read_pattern

_MAX_FILES = 10_000
_MAX_CHECKSUMS = 100
"""The limits for one item. The second keeps an item from reading a whole data set twice."""
_CODE_SUFFIXES = (".py", ".pyc", ".so")
_PACKAGE_FOLDERS = ("/site-packages/", "/dist-packages/", "/__pycache__/", ".egg-info/", ".dist-info/")


class OpenedFiles:
    """Observes the data files that this process opens, once ``start`` has been called."""

    def __init__(self, run_url: str, working_dir: str) -> None:
        self._run_url = run_url
        self._working_dir = os.path.join(working_dir, "")
        # The hidden folders of the home folder hold the caches and credentials of libraries.
        self._ignored = (*NODE_FOLDERS, f"{run_url}/", f"{sys.base_prefix}/lib/", os.path.expanduser("~/."))
        self._read: dict[str, os.stat_result] = {}
        self._written: set[str] = set()
        self._patterns: set[str] = set()
        """The patterns of the current item's listings."""
        self._listings: dict[str, FileVersion] = {}
        """The version of each pattern when it was first listed. All items may list the same large folder."""
        self._new_patterns: set[str] = set()
        self._program_start: float | None = None
        self._is_active = False

    def start(self) -> None:
        """Begin to observe. Python cannot remove the hook again."""
        self._is_active = True
        sys.addaudithook(self._note_event)

    def stop(self) -> None:
        """Ignore all further events."""
        self._is_active = False

    @contextlib.contextmanager
    def pause(self) -> Iterator[None]:
        """Ignore the events of a block, such as one that computes checksums."""
        was_active = self._is_active
        self._is_active = False
        try:
            yield
        finally:
            self._is_active = was_active

    def _note_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._note_file(arguments[0], is_written=arguments[2] & os.O_ACCMODE != os.O_RDONLY)
        elif event == "os.rename":
            self._note_file(arguments[1], is_written=True)
        elif event in LISTING_EVENTS and self._is_active:
            # As in ``_note_file``, an error must not replace that of the call itself.
            with contextlib.suppress(OSError, TypeError, ValueError):
                self._note_listing(event, arguments, sys._getframe(1))  # noqa: SLF001 - documented
        elif event in ("subprocess.Popen", "os.system") and self._program_start is None:
            self._program_start = time.time() - 1  # the clocks of file systems are coarse

    def _note_file(self, name: Any, *, is_written: bool) -> None:
        if not self._is_active:
            return
        # The name may be a descriptor, or be invalid. An error here would replace that of the call itself.
        with contextlib.suppress(OSError, TypeError, ValueError):
            path = os.path.abspath(os.fsdecode(name))
            if not self._may_be_data(path):
                return
            if is_written:
                if len(self._written) < _MAX_FILES:
                    self._written.add(path)
            elif path not in self._read and len(self._read) < _MAX_FILES:
                status = os.stat(path)
                if self._program_start is not None and status.st_mtime > self._program_start:
                    self._written.add(path)  # it is the output of a program that the item has started
                elif stat.S_ISREG(status.st_mode):
                    self._read[path] = status

    def _note_listing(self, event: str, arguments: tuple[Any, ...], caller: FrameType) -> None:
        pattern = read_pattern(event, arguments, caller, self._run_url)
        if pattern is None or not self._may_be_data(pattern) or len(self._patterns) >= _MAX_FILES:
            return
        pattern = pattern.removeprefix(glob.escape(self._working_dir))
        if pattern not in self._listings:
            self._listings[pattern] = self._read_listing(pattern)
            self._new_patterns.add(pattern)
        self._patterns.add(pattern)

    def _read_listing(self, pattern: str) -> FileVersion:
        """Return the version of a pattern. Its digest is empty if it has too many matches."""
        paths = list_matches(pattern, self._working_dir, self._run_url)
        return FileVersion(
            pattern, 0, 0, is_opened=True, matches="" if paths is None else digest_matches(paths)
        )

    def _may_be_data(self, path: str) -> bool:
        if path.endswith(_CODE_SUFFIXES) or any(folder in path for folder in _PACKAGE_FOLDERS):
            return False
        # The project itself may be below an ignored folder, such as /opt.
        ignored = tuple(folder for folder in self._ignored if not self._working_dir.startswith(folder))
        is_own = path.startswith(self._working_dir)
        return not (path.startswith(ignored if is_own else self._ignored) or is_system_file(path))

    def take_versions(self, known: list[FileVersion]) -> list[FileVersion]:
        """Return the versions of the files that were opened since the last call, except the ``known`` ones.

        A file that was only read has the size and times that it had when it was opened.
        """
        versions = list(self._list_versions(known)) if self._read or self._written else []
        if self._patterns:
            versions += self._take_listings(known)
        self._read = {}
        self._written = set()
        self._program_start = None
        return versions

    def _take_listings(self, named: list[FileVersion]) -> list[FileVersion]:
        """Return the versions of the item's listings, except those below a folder that the item names."""
        # If the matches have changed while the item ran, the function lists its own outputs.
        for pattern in self._new_patterns:
            before = self._listings[pattern]
            if before.matches and self._read_listing(pattern) != before:
                self._listings[pattern] = before._replace(use="changed")
        named_paths = (self._shorten(os.path.abspath(version.path)) for version in named)
        named_folders = tuple(f"{glob.escape(path)}/" for path in named_paths)
        versions = [self._listings[pattern] for pattern in sorted(self._patterns)]
        self._patterns = set()
        self._new_patterns = set()
        if len(self._listings) > _MAX_FILES:
            self._listings = {}
        return [
            version for version in versions if version.matches and not version.path.startswith(named_folders)
        ]

    def _list_versions(self, named: list[FileVersion]) -> Iterator[FileVersion]:
        known = {os.path.abspath(version.path) for version in named}
        known_folders = tuple(f"{path}/" for path in known)
        for number, (path, status) in enumerate(list(self._read.items())):
            if path in known or path in self._written or path.startswith(known_folders):
                continue
            times = (status.st_mtime_ns, status.st_ctime_ns)
            version = FileVersion(self._shorten(path), status.st_size, *times, is_opened=True)
            # From the checksum of a private file, a colleague could guess a password in it.
            is_readable_by_others = status.st_mode & (stat.S_IRGRP | stat.S_IROTH)
            yield version.with_checksum() if number < _MAX_CHECKSUMS and is_readable_by_others else version
        for path in filter(os.path.exists, self._written - known):
            yield FileVersion(self._shorten(path), 0, 0, use="changed", is_opened=True)

    def _shorten(self, path: str) -> str:
        """Return a path that stays valid if the project is moved."""
        return path.removeprefix(self._working_dir)
