"""Find the files that the path templates of a mapped function stand for (see ``path_templates``).

``api.mapping`` adds their versions to the map's surroundings, and ``api.map_changes`` compares those of the
finished items. A folder counts as one file, as a partitioned table does for its reader.
"""

import contextlib
import functools
import glob
import os
from collections import defaultdict
from collections.abc import Sequence

from tokenmill.mapping.item_files import NODE_FOLDERS, holds_any, is_system_file
from tokenmill.mapping.listed_folders import list_matches
from tokenmill.mapping.path_templates import FIELD

TemplateFiles = dict[tuple[str, ...], list[int]]
"""Groups of paths, each with the indices of the items that may read them."""


def find_template_files(templates: Sequence[str], items: Sequence[object], run_url: str) -> TemplateFiles:
    """Return the existing files that the templates name for the items."""
    working_dir = os.getcwd()

    @functools.cache
    def find_paths(pattern: str) -> tuple[str, ...]:
        paths = []
        with contextlib.suppress(OSError, ValueError):  # the text need not be a valid path
            pattern = os.path.expanduser(pattern)
            literal = glob.escape(pattern) if os.path.exists(pattern) else pattern
            paths = list_matches(literal, working_dir, run_url) or []
        return tuple(os.path.normpath(path) for path in paths if _may_be_data(path, working_dir, run_url))

    indices_by_pattern: dict[str, list[int]] = defaultdict(list)
    for template in templates:
        any_item = FIELD.sub("*", template)
        for index, item in enumerate(items):
            pattern = _fill(template, item)
            # If the item gives no file, a wrapper may have passed another value to the function.
            indices_by_pattern[pattern if find_paths(pattern) else any_item].append(index)
    files: TemplateFiles = defaultdict(list)
    for pattern, indices in indices_by_pattern.items():
        if find_paths(pattern):
            files[find_paths(pattern)] += indices
    return dict(files)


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
