"""Handle single lm-eval task files that the user names, as in ``--tasks route.yaml``.

Such a file is often in the working directory, next to runs and models. Unlike a folder given to
``--include``, its folder is therefore not searched or hashed as a whole. Only the files that the task refers
to count as part of it.
"""

import glob
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.evaluation.harness.catalog import read_task_config

YAML_SUFFIXES = (".yaml", ".yml")
_HARNESS_KEYS = frozenset({"task", "group", "include"})


def is_task_file(url: str) -> bool:
    """Return whether a file defines an lm-eval task or group. This works without lm-eval installed."""
    if not url.endswith(YAML_SUFFIXES):
        return False
    try:
        node = yaml.compose(storage.read_bytes(url), yaml.SafeLoader)  # it does not resolve !function
    except yaml.YAMLError:
        return False  # the reader of tokenmill's task definitions will report the error
    if not isinstance(node, yaml.MappingNode):
        return False
    keys = {str(key.value) for key, _ in node.value}
    return "kind" not in keys and bool(keys & _HARNESS_KEYS)


def find_task_files(url: str) -> dict[str, str]:
    """Return the path of each task that a task file brings in, by name, with the file itself first.

    For a group, these are also the files of its members in the same folder.

    Raises:
        ConfigError: the file is remote, cannot be read, or does not name its task.
    """
    if not storage.is_local(url):
        raise ConfigError("lm-eval reads only local task files", where=url, fix="copy it to this machine")
    path = Path(storage.local_path(url))
    config = read_task_config(path)
    name = _find_name(config)
    if not name:
        raise ConfigError("an lm-eval task file has no task name", where=url, fix="add the line `task: NAME`")
    files = {name: str(path)}
    siblings = _read_siblings(path) if "group" in config else {}
    # Follow the members of the group, by name or by tag. A member may be a group itself.
    pending: list[Mapping[str, Any]] = [config]
    while pending:
        members = set(_list_texts(pending.pop().get("task")))
        for sibling, values in siblings.items():
            sibling_name = _find_name(values)
            is_member = not members.isdisjoint([sibling_name, *_list_texts(values.get("tag"))])
            if is_member and sibling_name not in files:
                files[sibling_name] = str(sibling)
                pending.append(values)
    return files


def describe_task_file(path: Path) -> list[Any]:
    """Return the data that determines a task file's requests: its values, and digests of its files."""
    config = read_task_config(path)
    files = sorted({*_list_modules(config), *_list_data_files(config)})
    return [str(path), repr(config), [(str(file), storage.sha256_of(str(file))) for file in files]]


def _find_name(config: Mapping[str, Any]) -> str:
    """Return the name of the group or task that a config defines, or an empty string."""
    name = config.get("group", config.get("task"))
    return name if isinstance(name, str) else ""


def _read_siblings(path: Path) -> dict[Path, Mapping[str, Any]]:
    """Read all task files in the folder of ``path`` that name a task or a group."""
    paths = [other for other in sorted(path.parent.iterdir()) if other.is_file() and is_task_file(str(other))]
    configs = {other: read_task_config(other) for other in paths}
    return {other: config for other, config in configs.items() if _find_name(config)}


def _list_texts(value: object) -> Iterator[str]:
    """Yield all strings among nested values."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        yield from _list_texts(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _list_texts(item)


def _list_modules(config: Mapping[str, Any]) -> Iterator[Path]:
    """Yield the Python files that hold a task's functions.

    lm-eval expands ``!function utils.score`` to the text ``FOLDER/utils.score``, which is parsed here.
    """
    for text in _list_texts(config):
        folder, _, function = text.rpartition("/")
        module = function.rpartition(".")[0].replace(".", "/")
        if text.startswith("/") and module:
            yield from map(Path, glob.glob(glob.escape(f"{folder}/{module}.py")))


def _list_data_files(config: Mapping[str, Any]) -> Iterator[Path]:
    """Yield the local files of the data sets. As in lm-eval, their paths start at the working directory."""
    for pattern in _list_texts([config.get("dataset_path"), config.get("dataset_kwargs")]):
        for match in glob.glob(pattern, recursive=True):
            path = Path(match).resolve()
            yield from filter(Path.is_file, [path, *path.rglob("*")])
    members = config.get("task")
    if not isinstance(members, list):
        return
    for member in members:
        if isinstance(member, Mapping):
            yield from _list_data_files(member)
