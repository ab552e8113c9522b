"""The options of a repetition, which its folder keeps for a later ``repeat`` that gives none."""

import os
from dataclasses import asdict, dataclass, replace

from tokenmill import config, storage

__all__: list[str] = []

_FILE = "repeat.json"


@dataclass(frozen=True, kw_only=True)
class SavedRepeat:
    """The arguments of ``repeat`` that decide its jobs."""

    overrides: tuple[str, ...]
    reuse: tuple[str, ...]
    write_outside: tuple[str, ...]
    working_dir: str
    """The folder from which relative paths begin."""


def recall_options(new_url: str, given: SavedRepeat) -> SavedRepeat:
    """Return the given options, or those of the last command if there are none."""
    url = storage.join(new_url, _FILE)
    if given.overrides or given.reuse or given.write_outside or not storage.exists(url):
        return given
    saved = config.build(SavedRepeat, storage.read_json(url), url)
    return saved if os.access(saved.working_dir, os.X_OK) else replace(saved, working_dir=given.working_dir)


def save_options(new_url: str, options: SavedRepeat) -> None:
    """Write the options into the folder of the repetition."""
    storage.write_atomic(storage.join(new_url, _FILE), storage.dump_json(asdict(options), indent=1))
