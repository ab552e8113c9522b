"""Find the files that the path templates of a mapped function stand for (see ``path_templates``).

``api.mapping`` adds their versions to the map's surroundings, and ``api.map_changes`` compares those of the
finished items. A folder counts as one file, as a partitioned table does for its reader.
"""

import contextlib
import fnmatch
import functools
import glob
import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from tokenmill.mapping.item_files import NODE_FOLDERS, holds_any, is_system_file
from tokenmill.mapping.listed_folders import MAX_NAMES, list_matches
from tokenmill.mapping.path_templates import COMPUTED, FIELD

_WILDCARD = re.compile(r"\*\*/|[*?]|\[!?.[^\]]*\]")
_MAX_NAMES_PER_PATTERN = 100
"""A listing that serves many patterns may exceed ``MAX_NAMES``, up to this many names for each of them."""


@dataclass(frozen=True, kw_only=True)
class TemplateFiles:
    """The existing files that match one pattern, and the indices of the items that may read them."""

    pattern: str
    paths: Sequence[str]
    indices: Sequence[int]
    is_listing: bool
    """Whether an added or deleted match concerns these items, and is not just another item's file."""


def find_template_files(
    templates: Sequence[str], items: Sequence[object], run_url: str
) -> list[TemplateFiles]:
    """Return the existing files that the templates name for the items."""
    find_paths = functools.partial(_find_paths, working_dir=os.getcwd(), run_url=run_url)
    return [files for template in templates for files in _find_files(template, items, find_paths)]


def _find_files(
    template: str, items: Sequence[object], find_paths: Callable[[Iterable[str]], dict[str, list[str]]]
) -> Iterator[TemplateFiles]:
    """Yield the files of one template, for each pattern that the items make of it."""
    # A path such as tables/{day - 1}.parquet matches the files of all items, and {folder()}/{day}.parquet
    # matches those of unrelated folders.
    is_selective = COMPUTED not in template or FIELD.search(template) or "*" in template
    is_listing = bool(is_selective) and not template.startswith(COMPUTED)
    template = template.replace(COMPUTED, "*")
    indices_by_pattern: dict[str, list[int]] = defaultdict(list)
    for index, item in enumerate(items):
        indices_by_pattern[_normalize(_fill(template, item))].append(index)
    paths_by_pattern = find_paths(filter(None, indices_by_pattern))
    other_indices = []
    for pattern, indices in indices_by_pattern.items():
        if paths := paths_by_pattern.get(pattern):
            yield TemplateFiles(pattern=pattern, paths=paths, indices=indices, is_listing=is_listing)
        else:
            other_indices += indices

    # If an item gives no file, a wrapper may have passed another value to the function.
    if other_indices:
        any_item = _normalize(FIELD.sub("*", template))
        if paths := find_paths([any_item]).get(any_item):
            yield TemplateFiles(pattern=any_item, paths=paths, indices=other_indices, is_listing=False)


def _normalize(pattern: str) -> str:
    with contextlib.suppress(ValueError):  # the text need not be a valid path
        return pattern and os.path.normpath(os.path.expanduser(pattern))
    return ""


def _find_paths(patterns: Iterable[str], *, working_dir: str, run_url: str) -> dict[str, list[str]]:
    """Return the data files that match each pattern.

    Patterns that search the same folder share one listing, so that the time does not grow with the product of
    items and files. For ``tab/1_*.pq`` and ``tab/2_*.pq``, that listing is ``tab/*``.
    """

    def list_paths(pattern: str, max_names: int = MAX_NAMES) -> list[str]:
        with contextlib.suppress(OSError, ValueError):
            return list(map(os.path.normpath, list_matches(pattern, working_dir, run_url, max_names) or []))
        return []

    found: dict[str, list[str]] = {}
    groups: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for pattern in patterns:
        if os.path.exists(pattern):
            found[pattern] = list_paths(glob.escape(pattern))
        elif _WILDCARD.search(pattern):
            groups[_widen(pattern)].append(pattern)
    for wide_names, group in groups.items():
        columns = zip(*(pattern.split("/") for pattern in group), strict=True)
        shared = (
            names[0] if len(set(names)) == 1 else wide
            for names, wide in zip(columns, wide_names, strict=True)
        )
        paths = list_paths("/".join(shared), max(MAX_NAMES, _MAX_NAMES_PER_PATTERN * len(group)))
        found |= match_patterns(group, paths) if len(group) > 1 else {group[0]: paths}
    return {
        pattern: [path for path in paths if _may_be_data(path, working_dir, run_url)]
        for pattern, paths in found.items()
    }


def _widen(pattern: str) -> tuple[str, ...]:
    """Return the names in a pattern, with a plain wildcard for each from the first that has a wildcard."""
    names = pattern.split("/")
    for index in range(_count_fixed_names(pattern), len(names)):
        if names[index] != "**":
            names[index] = ".*" if names[index].startswith(".") else "*"
    return tuple(names)


def _count_fixed_names(pattern: str) -> int:
    """Return the number of folders in a pattern before its first wildcard."""
    return _WILDCARD.split(pattern)[0].count("/")


def match_patterns(patterns: Collection[str], paths: Iterable[str]) -> dict[str, list[str]]:
    """Return the paths that match each pattern, without comparing every path with every pattern.

    A pattern is only tried on the paths that contain its *key*, the rarest text between its wildcards.
    """
    texts = {pattern: _WILDCARD.split(pattern) for pattern in patterns}
    counts = Counter(text for own_texts in texts.values() for text in own_texts)
    keys = {pattern: min(texts[pattern], key=lambda text: (counts[text], -len(text))) for pattern in patterns}
    candidates: dict[str, list[str]] = {key: [] for key in keys.values()}
    lengths = set(map(len, candidates))
    for path in paths:
        pieces = {
            path[start : start + length] for length in lengths for start in range(len(path) - length + 1)
        }
        for key in filter(candidates.__contains__, pieces):
            candidates[key].append(path)
    return {
        pattern: [path for path in candidates[key] if _matches(path.split("/"), pattern.split("/"))]
        for pattern, key in keys.items()
    }


def _matches(names: list[str], patterns: list[str]) -> bool:
    """Return whether the names in a path match those in a pattern, where ``**`` stands for any number."""
    if not patterns:
        return not names
    if patterns[0] == "**":
        return any(_matches(names[start:], patterns[1:]) for start in range(len(names) + 1))
    return bool(names) and fnmatch.fnmatchcase(names[0], patterns[0]) and _matches(names[1:], patterns[1:])


def find_arrival_time(path: str, pattern: str) -> float:
    """Return the latest Unix time at which a file can have become a match of a pattern.

    Creating or moving a file, or a folder above it, changes both its own status and the folder that holds it.
    """
    names = path.split("/")
    times = [0.0]
    for depth in range(_count_fixed_names(pattern), len(names)):
        entry = "/".join(names[: depth + 1])
        with contextlib.suppress(OSError):  # it was deleted meanwhile
            times.append(min(os.lstat(entry).st_ctime, os.path.getmtime(os.path.dirname(entry) or ".")))
    return max(times)


def find_deletion_time(path: str) -> float:
    """Return the latest Unix time at which a missing file can have been deleted."""
    folder = os.path.dirname(os.path.abspath(path))
    while not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    return os.path.getmtime(folder)


def _fill(template: str, item: object) -> str:
    """Return a template with an item's values in its fields, or "" if the item lacks one of them."""
    try:
        return FIELD.sub(lambda field: f"{{0{field[1]}}}".format(item), template)
    except Exception:  # the item's own attributes and formatting may raise anything
        return ""


def _may_be_data(path: str, working_dir: str, run_url: str) -> bool:
    absolute = os.path.abspath(path)
    is_on_node = absolute.startswith(NODE_FOLDERS) and not absolute.startswith(os.path.join(working_dir, ""))
    if is_on_node or is_system_file(absolute) or path.endswith((".log", ".py")):
        return False
    if os.path.isdir(path):
        return not holds_any(path, (working_dir, run_url))
    return os.path.isfile(path) and os.access(path, os.R_OK)
