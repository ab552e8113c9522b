"""Keep the real run from resuming from weights that a smoke test may have written.

Such weights stay where they are, since they may be another job's. The test lists them in a hidden file of the
working folder, and ``submit`` refuses to start the same script while they are unchanged.
"""

import os
import shlex
from collections.abc import Iterable

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.scripts import find_main_modules
from tokenmill.mapping.script import ScriptConfig
from tokenmill.run_folder.changes import describe_changes
from tokenmill.smoke.commands.protection import BACKUP_PREFIX

_FILE = ".smoke-test-weights.json"
"""Maps each tested script to its possible leftovers, and each of these to its modification time."""


def record_leftovers(config: ScriptConfig, paths: Iterable[str]) -> None:
    """Add the weights that have changed during a test to those of the script's earlier tests."""
    times = {path: _read_time(config, path) for path in [*list_leftovers(config), *paths]}
    _store(config, {path: time for path, time in times.items() if time is not None})


def refuse_leftovers(config: ScriptConfig) -> None:
    """Raise ConfigError if the script might resume from the weights of a smoke test."""
    if paths := list_leftovers(config):
        raise ConfigError(
            "these weights were written during a smoke test of the script, which might resume from them",
            where=describe_changes(paths),
            fix="if the test wrote them, delete them, or restore their earlier version from "
            f"{BACKUP_PREFIX}*; if they are another job's, add --again",
        )


def forget_leftovers(config: ScriptConfig) -> None:
    """Remove the script's record, when its real run starts."""
    _store(config, {})


def list_leftovers(config: ScriptConfig) -> list[str]:
    """Return the weights that are still as the script's earlier tests have left them."""
    times = _load(config).get(_name_script(config), {})
    return sorted(path for path, time in times.items() if _read_time(config, path) == time)


def _name_script(config: ScriptConfig) -> str:
    """Return the command's Python script, since a test often has other arguments than the real run."""
    main_modules = find_main_modules(config.command, config.working_dir)
    return os.path.join(*main_modules[0]) if main_modules else shlex.join(config.command)


def _read_time(config: ScriptConfig, path: str) -> int | None:
    try:
        return os.stat(os.path.join(config.working_dir, path)).st_mtime_ns
    except OSError:
        return None


def _load(config: ScriptConfig) -> dict[str, dict[str, int]]:
    file = os.path.join(config.working_dir, _FILE)
    return dict(storage.read_json(file)) if os.access(file, os.R_OK) else {}


def _store(config: ScriptConfig, times: dict[str, int]) -> None:
    earlier = _load(config)
    record = {name: entry for name, entry in (earlier | {_name_script(config): times}).items() if entry}
    file = os.path.join(config.working_dir, _FILE)
    if record == earlier or not os.access(config.working_dir, os.W_OK):
        return
    if record:
        storage.write_atomic(file, storage.dump_json(record))
    else:
        storage.remove(file)
