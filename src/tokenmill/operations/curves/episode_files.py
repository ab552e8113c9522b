"""Store the best and the worst episode of selected reinforcement learning steps.

The training job writes one JSON file for each such step, and the web UI shows them.

    episodes/STEP.json    {"version": 1, "episodes": [{"title", "note", "turns": [{"role", "text"}]}]}

Each file is written right after its step, so a job that is still running or has failed has episodes too.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError

_FOLDER = "episodes"
_VERSION = 1


def write_episodes(job_url: str, step: int, episodes: Sequence[Mapping[str, Any]]) -> None:
    """Write the episodes of a step, replacing any that an earlier attempt wrote for that step."""
    data = storage.dump_json({"version": _VERSION, "episodes": episodes})
    storage.write_atomic(storage.join(job_url, _FOLDER, f"{step}.json"), data, durable=False)


def list_episode_steps(job_url: str) -> list[int]:
    """Return the steps that have episodes, in order."""
    stems = [name.removesuffix(".json") for name in storage.list_names(storage.join(job_url, _FOLDER))]
    return sorted(int(stem) for stem in stems if stem.isdecimal())


def read_episodes(job_url: str, step: int) -> list[dict[str, Any]]:
    """Return the stored episodes of a step.

    Raises:
        FormatError: the file is damaged, or has another version.
    """
    url = storage.join(job_url, _FOLDER, f"{step}.json")
    try:
        content = json.loads(storage.read_bytes(url))
        version = content["version"]
        episodes: list[dict[str, Any]] = content["episodes"]
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("an episode file is damaged", where=url, got=repr(error)) from error
    if version != _VERSION:
        raise FormatError(
            "an episode file has an unknown version", where=url, expected=str(_VERSION), got=str(version)
        )
    return episodes
