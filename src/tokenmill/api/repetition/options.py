"""Save the options of ``tokenmill repeat`` in the new run's folder, and recall them later.

A later ``repeat`` into the same folder can then leave them out. ``--write-outside`` is not saved, because
that permission must be given each time.
"""

import os
import shlex
import sys
from dataclasses import asdict, dataclass, replace

from tokenmill import storage
from tokenmill.base.installer import upgrade_hint
from tokenmill.config.values import build
from tokenmill.errors import VersionError

_FILE = "repeat.json"
_FORMAT = 1


@dataclass(frozen=True, kw_only=True)
class SavedRepeat:
    """The values of ``--set`` and ``--reuse`` that ``repeat`` was given."""

    overrides: tuple[str, ...]
    reuse: tuple[str, ...]
    working_dir: str
    """The working directory that relative paths refer to."""
    format: int = _FORMAT


def recall_options(new_url: str, given: SavedRepeat) -> SavedRepeat:
    """Return the given options, with the saved ``--set`` or ``--reuse`` filled in if it was left out.

    ``new_url`` is the folder of the run that ``repeat`` creates. The recalled options are printed.

    Raises:
        VersionError: a later release saved the options.
    """
    url = storage.join(new_url, _FILE)
    if not storage.exists(url):
        return given
    stored = storage.read_json(url)
    if stored["format"] != _FORMAT:
        raise VersionError(
            "the file was written by a newer release of tokenmill, in an unknown format",
            where=url,
            expected=f"format {_FORMAT}",
            got=str(stored["format"]),
            fix=upgrade_hint(),
        )
    saved = build(SavedRepeat, stored, url)
    options = given
    recalled = []
    if saved.overrides and not given.overrides:
        folder = saved.working_dir if os.access(saved.working_dir, os.X_OK) else given.working_dir
        options = replace(options, overrides=saved.overrides, working_dir=folder)
        recalled += [f"--set {shlex.quote(override)}" for override in saved.overrides]
    if not given.reuse:
        options = replace(options, reuse=saved.reuse)
        recalled += [f"--reuse {shlex.quote(name)}" for name in saved.reuse]
    if recalled:
        message = f"the repeated run keeps {' '.join(recalled)}; to drop these options, use another --run-dir"
        print(message, file=sys.stderr)
    return options


def save_options(new_url: str, options: SavedRepeat) -> None:
    """Write the options into ``new_url``, the folder of the run that ``repeat`` creates."""
    storage.write_atomic(storage.join(new_url, _FILE), storage.dump_json(asdict(options), indent=1))
