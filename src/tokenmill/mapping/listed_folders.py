"""Describe the names that a mapped function gets when it lists a folder or expands a glob pattern.

``opened_files`` passes Python's audit events to ``read_pattern``. Each listing becomes a pattern, so that
only the names which the function can have seen count:

    glob.glob("days/*.jsonl"), Path("days").glob("*.jsonl")      days/*.jsonl
    os.listdir("days"), os.scandir, os.walk, Path.iterdir        days/*
"""

import contextlib
import glob
import hashlib
import itertools
import os
import stat
import traceback
from types import FrameType
from typing import Any

from tokenmill.mapping.item_files import holds_any

_FOLDER_EVENTS = ("os.listdir", "os.scandir")
LISTING_EVENTS = frozenset({*_FOLDER_EVENTS, "glob.glob/2", "pathlib.Path.glob", "pathlib.Path.rglob"})
MAX_NAMES = 100_000
_IGNORED_CALLERS = ("importlib", "_frozen_importlib", "pkgutil", "pkg_resources", __name__)
"""The beginnings of the names of modules that search for code, and this module's own name."""


def read_pattern(event: str, arguments: tuple[Any, ...], caller: FrameType, run_url: str) -> str | None:
    """Return the absolute glob pattern of a listing, or None if it does not count as an input.

    Raises:
        OSError, TypeError, ValueError: the event names a descriptor, or an invalid path.
    """
    if event in _FOLDER_EVENTS and _is_part_of_glob(caller):
        return None
    # A module that lists a folder while it is imported usually collects the map's items.
    if any(_name_module(frame).startswith(_IGNORED_CALLERS) for frame, _ in traceback.walk_stack(caller)):
        return None

    if event in _FOLDER_EVENTS:
        folder = os.fsdecode(arguments[0] or ".")
        # Such folders get the script's results, or everybody's temporary files.
        if holds_any(folder, (".", run_url)) or os.stat(folder).st_mode & stat.S_ISVTX:
            return None
        pattern = "*"
    elif event == "glob.glob/2":
        pattern, is_recursive, folder, descriptor = arguments
        if descriptor is not None:
            return None
        pattern = os.fsdecode(pattern) if is_recursive else os.fsdecode(pattern).replace("**", "*")
    else:
        folder, pattern = arguments
        if event == "pathlib.Path.rglob":
            pattern = os.path.join("**", pattern)
    root = glob.escape(os.path.abspath(os.fsdecode(folder or ".")))
    return os.path.normpath(os.path.join(root, pattern))


def _is_part_of_glob(caller: FrameType) -> bool:
    """Return whether a folder is listed to expand a pattern, which has an event of its own."""
    return (
        _name_module(caller).partition(".")[0] in ("glob", "pathlib") and caller.f_code.co_name != "iterdir"
    )


def _name_module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def list_matches(
    pattern: str, working_dir: str, run_url: str, max_names: int = MAX_NAMES
) -> list[str] | None:
    """Return the visible paths outside the run that match a pattern, or None if there are too many."""
    paths = list(itertools.islice(glob.iglob(pattern, root_dir=working_dir, recursive=True), max_names + 1))
    if len(paths) > max_names:
        return None
    run_prefix = os.path.join(run_url, "")
    return sorted(
        path
        for path in paths
        if "__pycache__" not in path
        and not os.path.abspath(os.path.join(working_dir, path)).startswith(run_prefix)
    )


def digest_matches(paths: list[str]) -> str:
    """Return the digest of a pattern's matches."""
    return hashlib.sha256(ascii(paths).encode()).hexdigest()[:32]


def find_listing_time(paths: list[str]) -> float:
    """Return the Unix time at which a name was last added to, or removed from, the folders of some paths."""
    times = [0.0]
    for folder in {os.path.dirname(path) or "." for path in paths}:
        with contextlib.suppress(OSError):  # it was deleted meanwhile
            times.append(os.path.getmtime(folder))
    return max(times)
