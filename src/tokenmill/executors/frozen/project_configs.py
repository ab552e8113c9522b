"""Judge the config files of a project that its command does not name, such as Hydra's config groups.

A script writes YAML and JSON files too, and so do other runs in the same project. ``script_code`` therefore
asks this module what the change of such a file means:

    conf/optimizer/adam.yaml, or params.yaml next to the code    an edit: the command runs again
    the same files, if they changed while the script ran         doubtful: the user must decide
    results.json, or a file that the code opens for writing      an output: nothing runs
    any other file, such as model.json                           doubtful
    a file below outputs/ or lightning_logs/                     never compared

All paths are relative to the script's working folder.
"""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from tokenmill.executors.frozen.archives import MAX_DATA_BYTES

__all__: list[str] = []

ConfigChange = Literal["edit", "doubtful", "output"]

_MAX_FILES_IN_FOLDER = 100
"""A folder with more YAML or JSON files than this holds data, unless it is a config folder."""
_MAX_OTHER_FILES = 1000
_MAX_OTHER_BYTES = 32 << 20
"""Limits on the files outside config folders, since every ``submit`` reads them."""
_CONFIG_WORD = re.compile(r"config|(?<![a-z])(confs?|cfgs?|h?params|settings)(?![a-z])", re.IGNORECASE)
_OUTPUT_WORD = re.compile(
    r"(?<![a-z])((out|output|result|log|checkpoint|ckpt|metric|score)s?|(ml)?runs|multirun)(?![a-z])",
    re.IGNORECASE,
)
_WRITES = re.compile(rb"""["'][wax]b?\+?["']|dump|save|write|to_json|to_yaml|\btee\b|\s>""")
_RECIPE = re.compile(rb"""\bentry"?: *["']?tokenmill\.""")


def names_config(name: str) -> bool:
    """Return whether the name of a file or a folder says that it holds configuration."""
    return bool(_CONFIG_WORD.search(name))


def is_recipe(data: bytes) -> bool:
    """Return whether a file is a recipe, which tokenmill reads and the script does not."""
    return bool(_RECIPE.search(data))


def _classify_folder(path: str) -> Literal["configs", "outputs", ""]:
    """Return what the folders above a file hold, by the outermost one with a telling name.

    >>> _classify_folder("conf/logs/a.yaml"), _classify_folder("out/conf/a.yaml"), _classify_folder("a.yaml")
    ('configs', 'outputs', '')
    """
    for name in os.path.dirname(path).split("/"):
        if names_config(name):
            return "configs"
        if _OUTPUT_WORD.search(name):
            return "outputs"
    return ""


def is_in_config_folder(path: str) -> bool:
    """Return whether a file is below a folder such as ``conf`` or ``configs``."""
    return _classify_folder(path) == "configs"


def select_configs(sizes: Mapping[str, int]) -> list[str]:
    """Return the files to compare, given the size in bytes of each YAML, JSON or similar file."""
    small = [path for path, size in sizes.items() if size <= MAX_DATA_BYTES]
    selected = [path for path in small if is_in_config_folder(path)]
    # Of the other files, take those nearest to the working folder, and the configs by name first.
    others = [path for path in small if not _classify_folder(path)]
    others.sort(key=lambda path: (path.count("/"), not names_config(path), path))
    num_in_folder: Counter[str] = Counter()
    num_bytes = 0
    limit = len(selected) + _MAX_OTHER_FILES
    for path in others:
        folder = os.path.dirname(path)
        num_in_folder[folder] += 1
        if num_in_folder[folder] <= _MAX_FILES_IN_FOLDER and num_bytes + sizes[path] <= _MAX_OTHER_BYTES:
            selected.append(path)
            num_bytes += sizes[path]
    return selected[:limit]


def judge_change(
    path: str,
    code: Iterable[bytes],
    outputs: Collection[str],
    *,
    is_next_to_code: bool,
    has_changed_in_job: bool,
) -> ConfigChange:
    """Return what it means that a file differs from the one with which the script started.

    Args:
        path: the file.
        code: the content of the project's Python files and shell scripts.
        outputs: the files that are known to be outputs of the script.
        is_next_to_code: whether the file is in the working folder, or in a folder with Python files.
        has_changed_in_job: whether the file was written while a script of the run was running.
    """
    name = os.path.basename(path)
    is_config = is_in_config_folder(path) or (is_next_to_code and names_config(name))
    if is_config and not has_changed_in_job:
        return "edit"
    writing_lines = _find_writing_lines(name, code)
    if is_config:  # scripts often save a copy under the same name elsewhere, so the whole path must match
        opens_file = re.compile(rb"""(open\(|Path\(|>|\btee) *["']?""" + re.escape(os.fsencode(path)))
        return "output" if any(map(opens_file.search, writing_lines)) else "doubtful"
    if writing_lines or name in map(os.path.basename, outputs):
        return "output"
    if name.endswith(".json"):  # results are usually JSON, and configs that users edit are usually not
        return "output" if has_changed_in_job or _OUTPUT_WORD.search(name) else "doubtful"
    return "output" if has_changed_in_job and _OUTPUT_WORD.search(name) else "doubtful"


def _find_writing_lines(name: str, code: Iterable[bytes]) -> list[bytes]:
    """Return the lines of code that name a file and seem to write something."""
    encoded = os.fsencode(name)
    lines = (line for text in code if encoded in text for line in text.splitlines())
    return [line for line in lines if encoded in line and _WRITES.search(line)]
