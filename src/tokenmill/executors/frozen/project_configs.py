"""Judge the config files of a project that its command does not name, such as Hydra's config groups.

A script writes YAML and JSON files too, and so do other runs in the same project. ``script_code`` therefore
asks this module what the change of such a file means:

    conf/optimizer/adam.yaml, or params.yaml next to the code    an edit: the command runs again
    the same files, if they changed while the script ran         doubtful: the user must decide
    results.json, or a file that the code opens for writing      an output: nothing runs
    any other JSON file, if it changed while the script ran      an output, unless the code loads it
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
_READS = re.compile(rb"open\(|load|read")
_LISTS_CONFIGS = re.compile(
    rb"(glob|listdir|iterdir|scandir)\(.*(conf|\.ya?ml)|conf.*\.(r?glob|iterdir)\(", re.IGNORECASE
)
_LISTS_FOLDER = re.compile(rb"(glob|listdir|iterdir|scandir)\(")
_LISTS_MODULES = re.compile(rb"(iter_modules|walk_packages)\(")
_IMPORTS_BY_NAME = re.compile(rb"(import_module|__import__|spec_from_file_location|run_path|\bexec)\(")
_RECIPE = re.compile(rb"""\bentry"?: *["']?tokenmill\.""")


def names_config(name: str) -> bool:
    """Return whether the name of a file or a folder says that it holds configuration."""
    return bool(_CONFIG_WORD.search(name))


def names_output(name: str) -> bool:
    """Return whether the name of a folder or an option suggests that a script writes there."""
    return bool(_OUTPUT_WORD.search(name)) and not names_config(name)


def is_recipe(data: bytes) -> bool:
    """Return whether a file is a recipe, which tokenmill reads and the script does not."""
    return bool(_RECIPE.search(data))


def lists_configs(code: Iterable[bytes]) -> bool:
    """Return whether some code lists config files, so that a new or deleted one may change its result."""
    return any(map(_LISTS_CONFIGS.search, code))


def lists_modules(code: bytes) -> bool:
    """Return whether a Python file imports all modules of a folder, as a registry of plugins does."""
    return bool(_LISTS_MODULES.search(code) or (_LISTS_FOLDER.search(code) and _IMPORTS_BY_NAME.search(code)))


def lists_folder_of(path: str, code: Iterable[bytes]) -> bool:
    """Return whether a line of code lists the folder of a file, as ``glob("experiments/*")`` does."""
    return any(map(_LISTS_FOLDER.search, _find_folder_lines(path, code)))


def is_written(path: str, code: Iterable[bytes]) -> bool:
    """Return whether a line of code names a file, and writes."""
    return any(map(_WRITES.search, _find_lines(os.path.basename(path), code)))


def is_only_read(path: str, code: Collection[bytes]) -> bool:
    """Return whether the code has a file's path as a string, and no line with its name writes."""
    quoted = re.compile(rb"""["'](\./)?""" + re.escape(os.fsencode(path)) + rb"""["']""")
    return any(map(quoted.search, code)) and not is_written(path, code)


def _classify_folder(path: str) -> Literal["configs", "outputs", ""]:
    """Return what the folders above a file hold, by the outermost name that shows it.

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
    code: Collection[bytes],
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
    lines = _find_lines(name, code)
    writing_lines = [line for line in lines if _WRITES.search(line)]
    is_loaded = any(_READS.search(line) for line in lines if line not in writing_lines)
    if is_config:
        # Scripts often save a copy of their config under the same name, in another folder.
        opens_file = re.compile(rb"""(open\(|Path\(|>|\btee) *["']?""" + re.escape(os.fsencode(path)))
        is_only_written = bool(writing_lines) and not (is_loaded or is_in_config_folder(path))
        is_output = is_only_written or any(map(opens_file.search, writing_lines))
    elif writing_lines or name in map(os.path.basename, outputs):
        is_output = True
    else:
        is_named_as_result = name.endswith(".json") and bool(_OUTPUT_WORD.search(name))
        folder_lines = [line for line in _find_folder_lines(path, code) if not _WRITES.search(line)]
        may_be_result = name.endswith(".json") and not any(map(_READS.search, folder_lines))
        is_output = not is_loaded and (is_named_as_result or (has_changed_in_job and may_be_result))
    return "output" if is_output else "doubtful"


def _find_folder_lines(path: str, code: Iterable[bytes]) -> list[bytes]:
    """Return the lines of code with a string that names the folder of a file."""
    folder = os.path.basename(os.path.dirname(path))
    quoted = re.compile(rb"""["'/]""" + re.escape(os.fsencode(folder)) + rb"""["'/]""")
    return list(filter(quoted.search, _find_lines(folder, code))) if folder else []


def _find_lines(name: str, code: Iterable[bytes]) -> list[bytes]:
    """Return the lines of code that contain the name of a file."""
    encoded = os.fsencode(name)
    return [line for text in code if encoded in text for line in text.splitlines() if encoded in line]
