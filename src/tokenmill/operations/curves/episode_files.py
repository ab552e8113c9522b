"""The best and the worst episode of some steps of a reinforcement learning, a JSON file for each step.

    episodes/STEP.json    {"version": 1, "episodes": [{"title", "note", "turns": [{"role", "text"}]}]}

They are written at once, so a training that still runs, or that has failed, shows them too.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError

__all__: list[str] = []

_FOLDER = "episodes"
_VERSION = 1


def write_episodes(job_url: str, step: int, episodes: Sequence[Mapping[str, Any]]) -> None:
    """Write the episodes of a step, in the place of those of an earlier attempt."""
    data = storage.dump_json({"version": _VERSION, "episodes": episodes})
    storage.write_atomic(storage.join(job_url, _FOLDER, f"{step}.json"), data, durable=False)


def list_episode_steps(job_url: str) -> list[int]:
    """Return the steps that have episodes, in order."""
    stems = [name.removesuffix(".json") for name in storage.list_names(storage.join(job_url, _FOLDER))]
    return sorted(int(stem) for stem in stems if stem.isdecimal())


def read_episodes(job_url: str, step: int) -> list[dict[str, Any]]:
    """Return the episodes of a step; raises FormatError if their file is damaged, or of another version."""
    url = storage.join(job_url, _FOLDER, f"{step}.json")
    try:
        content = json.loads(storage.read_bytes(url))
        version = content["version"]
        episodes: list[dict[str, Any]] = content["episodes"]
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("a file of episodes is damaged", where=url, got=repr(error)) from error
    if version != _VERSION:
        raise FormatError(
            "a file of episodes has an unknown version", where=url, expected=str(_VERSION), got=str(version)
        )
    return episodes
