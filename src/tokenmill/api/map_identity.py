"""Decide whether a mapped function is the same as in an earlier call, and name its default run folder.

``api.mapping`` reuses stored results only if the function's *digest* is unchanged. By default the digest
covers the function's code and variables, and the source of the user's modules that it uses. If the user gives
a ``version``, it covers only that version and the function's name. This module also explains to the user what
changed between two calls.
"""

import contextlib
import functools
import glob
import os
import sys
from collections import Counter
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.base.code_digests import MAIN
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.frozen.pickles import Digester, UsedCode, hash_bytes
from tokenmill.mapping.batches import MapConfig
from tokenmill.mapping.versions import SHORT_DIGITS, FunctionParts, read_parts
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.reading import list_job_folders, read_run

_DEFAULT_PREFIX = "runs/map-"
_MAX_SEARCHED_RUNS = 20


def find_last_map(run_dir: str) -> MapConfig | None:
    """Return the config of the last job in a map's run folder, or None if there is no run yet.

    Raises ConfigError if the folder holds a run that is not a map.
    """
    if not is_run(run_dir):
        return None
    record = read_run(run_dir)
    try:
        return build(MapConfig, record["recipe"]["jobs"][-1]["config"], run_dir)
    except ConfigError:
        got = f"the recipe {record['name']}"
        fix = "use a separate run folder for the map"
        raise ConfigError("the folder holds another kind of run", where=run_dir, got=got, fix=fix) from None


def identify_by_code(digest: bytes, code: UsedCode, run_dir: str) -> tuple[bytes, str]:
    """Return the digest of a function and the modules it uses, and the run folder for that digest."""
    digest = _add_code(digest, code, run_dir)
    return digest, run_dir or _name_run(digest)


def _add_code(digest: bytes, code: UsedCode, run_dir: str) -> bytes:
    """Combine a function's digest with that of its modules' source.

    The modules' data files are left out, since the function may write them. A stored map whose digest
    includes them keeps that digest.
    """
    digest_with_data = hash_bytes(digest + code.digest)
    last_config = (
        find_last_map(run_dir or _name_run(digest_with_data)) if code.digest != code.source_digest else None
    )
    if last_config and last_config.function_digest == digest_with_data.hex():
        return digest_with_data
    return hash_bytes(digest + code.source_digest)


def identify_by_version(function: object, label: str, version: str, run_dir: str) -> tuple[bytes, str]:
    """Return the digest for a user-given ``version``, and the run folder.

    If the version equals the short digest of a stored function, that function's results are continued.
    """
    stored_dir = run_dir or _DEFAULT_PREFIX + version
    if len(version) == SHORT_DIGITS and find_last_map(stored_dir):
        for folder in list_job_folders(storage.absolute(stored_dir)):
            if (stored := str(folder.job.config["function_digest"])).startswith(version):
                return bytes.fromhex(stored), stored_dir
    if label == "<lambda>" and not run_dir:
        fix = "pass run_dir too, or define the function with def"
        raise ConfigError(
            "a lambda with a version needs run_dir, or all lambdas of that version would share their results",
            where="version",
            fix=fix,
        )
    digest = Digester().digest((label, version))
    # The folder's name also depends on the function's origin, since many scripts have a `train` in version 1.
    return digest, run_dir or _name_run(Digester().digest((digest, _find_origin(function))))


def _find_origin(function: object) -> str:
    """Return the module that defines a function, or the script's path if it is defined in ``__main__``."""
    while isinstance(function, functools.partial):
        function = function.func
    module = str(getattr(function, "__module__", ""))
    script = getattr(sys.modules[MAIN], "__file__", None)
    return os.path.relpath(script) if module == MAIN and script else module


def _name_run(digest: bytes) -> str:
    return _DEFAULT_PREFIX + digest.hex()[:SHORT_DIGITS]


def name_definitions(definitions: Mapping[bytes, Any]) -> dict[str, str]:
    """Return the qualified name of each definition by its hex digest, leaving out ambiguous names."""
    names = {
        digest.hex(): f"{value.__module__}.{value.__qualname__}" for digest, value in definitions.items()
    }
    counts = Counter(names.values())
    return {digest: name for digest, name in names.items() if counts[name] == 1}


def add_earlier_digests(definitions: Mapping[bytes, Any], stored: FunctionParts) -> dict[bytes, Any]:
    """Return ``definitions`` with the digests of earlier calls added, for the same qualified names.

    ``definitions`` maps the digests of functions and classes to those objects. When the user passes
    ``version`` to ``tokenmill.map``, earlier results stay valid after an edit. The added digests let those
    results be unpickled even though their class has been edited.
    """
    definition_by_name = {
        name: definitions[bytes.fromhex(key)] for key, name in name_definitions(definitions).items()
    }
    earlier = {
        bytes.fromhex(key): definition_by_name[name]
        for key, name in stored.definitions.items()
        if name in definition_by_name
    }
    return {**earlier, **definitions}


def find_last_call(run_dir: str, call: MapConfig) -> tuple[str, MapConfig | None]:
    """Return the run folder and the job config of the previous call of a mapped function.

    That folder may differ from ``run_dir``, because a default folder is named after the function's digest.
    The config is None if no previous call was found.
    """
    last_dir = run_dir if is_run(run_dir) else _find_default_run(run_dir, call)
    return last_dir, find_last_map(last_dir) if last_dir else None


def describe_change(run_dir: str, call: MapConfig, parts: FunctionParts, version_option: str) -> str:
    """Say how a function differs from that of the previous call, and how to keep the earlier results.

    Returns an empty string if there was no previous call, or if the function is unchanged.
    """
    last_dir, last = find_last_call(run_dir, call)
    if last is None or last.function_digest == call.function_digest:
        return ""
    place = "" if last_dir == run_dir else f" in {last_dir}"
    text = f"{call.pickled}, or something that it uses, differs from the last call{place}"
    if last.pickled != call.pickled:
        return text
    if changes := parts.name_changes(read_parts(last_dir, last.function_digest)):
        text += f": {changes}"
    option = version_option.format(last.function_digest[:SHORT_DIGITS])
    return f"{text}. If that call's results are still right, keep them with {option}"


def _find_default_run(run_dir: str, call: MapConfig) -> str:
    """Return the newest default run folder of a function with the same name.

    Returns an empty string if there is none, or if ``run_dir`` is not a default folder.
    """
    if run_dir != _name_run(bytes.fromhex(call.function_digest)):
        return ""
    folders = filter(os.path.isdir, glob.glob(_DEFAULT_PREFIX + "?" * SHORT_DIGITS))
    for folder in sorted(folders, key=os.path.getmtime, reverse=True)[:_MAX_SEARCHED_RUNS]:
        with contextlib.suppress(TokenmillError, OSError):  # an unreadable run must not stop this call
            last = find_last_map(folder)
            if (
                last
                and last.pickled == call.pickled
                and folder == _name_run(bytes.fromhex(last.function_digest))
            ):
                return folder
    return ""
