"""Import lm-eval, and look up the names of its tasks, groups and tags.

Indexing lm-eval's 14,000 task files is slow, so the index is built once and then cached on disk.
"""

import functools
import hashlib
import importlib.metadata
import importlib.util
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.base.installer import extra_hint
from tokenmill.base.internals import require_internal
from tokenmill.config.values import nearest
from tokenmill.errors import ConfigError, InputError, MissingExtraError, VersionError
from tokenmill.evaluation.tasks.cache import cache_folder

PREFIX = "lm-eval:"
"""Prefix that selects lm-eval's task where tokenmill has a benchmark of the same name."""
MIN_VERSION = (0, 4, 13)
_PURPOSE = "tasks of lm-evaluation-harness"
_OWN_TASKS = Path(__file__).resolve().parents[1] / "tasks"
"""Folder of the task files that tokenmill adds to lm-eval's. Each file is named after its task."""


def lm_eval(module: str) -> Any:
    """Import a module of lm-eval. Raises the same errors as ``harness_version``."""
    harness_version()
    return optional(f"lm_eval.{module}", _PURPOSE, "harness")


def lm_eval_internal(name: str) -> Any:
    """Return a private class or function of ``lm_eval.tasks``, or raise ``VersionError`` if it is missing."""
    lm_eval("tasks")
    return require_internal(f"lm_eval.tasks.{name}", _PURPOSE)


@functools.cache
def harness_version() -> str:
    """Return the version of the installed lm-eval.

    Raises:
        MissingExtraError: lm-eval is not installed.
        VersionError: lm-eval is too old.
    """
    try:
        version = importlib.metadata.version("lm_eval")
    except importlib.metadata.PackageNotFoundError as error:
        raise MissingExtraError.of("lm-eval", "harness", _PURPOSE) from error
    if tuple(int(part) for part in version.split(".")[:3] if part.isdigit()) < MIN_VERSION:
        raise VersionError(
            "lm-eval is too old",
            expected=f"{'.'.join(map(str, MIN_VERSION))} or later",
            got=version,
            fix=extra_hint("harness"),
        )
    return version


def package_folder() -> Path:
    """Return the folder of the package ``lm_eval``, without importing it."""
    harness_version()
    spec = importlib.util.find_spec("lm_eval")
    assert spec is not None
    return Path(str(spec.origin)).resolve().parent


def harness_cache() -> Path:
    """Return the folder in which lm-eval's task index and prepared requests are cached."""
    return cache_folder().with_name("lm-eval")


def task_names(include: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the names of all tasks, groups and tags, including those defined in the paths ``include``."""
    return tuple(task_manager(include).task_index if include else _index())


def check_names(names: Sequence[str], include: Sequence[str] = ()) -> None:
    """Raise ``ConfigError``, with suggestions, if lm-eval does not know one of the names."""
    known = task_names(include)
    for name in (name.removeprefix(PREFIX) for name in names):
        if name not in known:
            raise ConfigError(
                f"unknown task {name!r}",
                where=f"lm-eval {harness_version()}",
                fix=nearest(name, known) or "`lm_eval ls tasks` lists all tasks",
            )


def task_manager(include: Sequence[str] = (), metadata: Mapping[str, Any] | None = None) -> Any:
    """Create lm-eval's ``TaskManager`` from the cached index.

    A task that is defined in ``include`` replaces lm-eval's task of the same name.

    Raises:
        InputError: a path in ``include`` does not exist.
    """
    paths = [Path(name).resolve() for name in include]
    for name, path in zip(include, paths, strict=True):
        if not path.exists():
            raise InputError("a task file or folder of task files does not exist", where="include", got=name)
    new_entry = lm_eval_internal("_index.Entry")
    kinds = lm_eval_internal("_index.Kind")
    root = package_folder()
    folders = [path for path in paths if path.is_dir()]
    manager = lm_eval("tasks").TaskManager(include_path=folders, include_defaults=False, metadata=metadata)
    # Index the single task files, which override the folders.
    file_entries: dict[str, Any] = {}
    for path in filter(Path.is_file, paths):
        lm_eval_internal("_index.TaskIndex.process_cfg")(read_task_config(path), path, file_entries)
    manager.task_index.update(file_entries)
    # lm-eval's own tasks fill in the names that `include` did not define.
    for name, (kind, file, tags) in _index().items():
        entry = new_entry(name, kinds[kind], root / file if file else None, tags=set(tags))
        manager.task_index.setdefault(name, entry)
    return manager


def read_task_config(path: Path) -> dict[str, Any]:
    """Read a task file together with the files that it includes, without importing its functions.

    Raises:
        ConfigError: one of the files is missing or malformed.
    """
    load_yaml = lm_eval_internal("_yaml_loader.load_yaml")
    try:
        return dict(load_yaml(path, resolve_func=False))
    except (OSError, ValueError, yaml.YAMLError) as error:
        raise ConfigError(
            "lm-eval cannot read a task file", where=str(path), got=str(error), fix="correct the file"
        ) from error


@functools.cache
def _index() -> dict[str, tuple[str, str, list[str]]]:
    """Return (kind, file, tags) for each name that lm-eval knows, from the disk cache if possible.

    The path of lm-eval's own files is relative to its package. For a tag, the third value lists its members.
    """
    root = package_folder()
    # The cache file's name depends on the newest modification time among the entries of `tasks/`.
    newest_mtime = max(
        path.stat().st_mtime_ns for path in (root / "tasks").iterdir() if "__" not in path.name
    )
    key = hashlib.sha256(f"{root} {newest_mtime}".encode()).hexdigest()[:16]
    url = str(harness_cache() / f"index-{harness_version()}-{key}.json")
    if not storage.exists(url):
        entries = {
            name: (
                entry.kind.name,
                str(entry.yaml_path.relative_to(root) if entry.yaml_path else ""),
                [*entry.tags],
            )
            for name, entry in lm_eval_internal("_index.TaskIndex.build")([root / "tasks"]).items()
        }
        storage.write_atomic(url, storage.dump_json(entries))
    added_tasks = {path.stem: ("TASK", str(path), list[str]()) for path in _OWN_TASKS.glob("*.yaml")}
    return {**storage.read_json(url), **added_tasks}
