"""The index of a checkpoint, read without torch, as plans do; ``checkpoint`` describes the format."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

from tokenmill import storage
from tokenmill.errors import FormatError, InputError, VersionError

__all__ = [
    "FORMAT_VERSION",
    "INDEX_NAME",
    "State",
    "index_digest",
    "list_steps",
    "read_index",
    "state_of",
    "step_folder",
]

FORMAT_VERSION = 2
INDEX_NAME = "index.json"


@dataclass(frozen=True, kw_only=True)
class State:
    """Metadata of a checkpoint."""

    step: int
    """Optimizer steps done."""
    consumed_tokens: int
    """Tokens read from the data so far."""
    model: Mapping[str, Any]
    """Sizes of the model: keyword arguments of its config class."""
    extra: Mapping[str, Any]
    """Other plain values: the run's config, the tokenizer's sha256."""


def step_folder(root_url: str, step: int) -> str:
    """Folder of one step's checkpoint.

    >>> step_folder("run/progress", 123)
    'run/progress/step-000123'
    """
    return storage.join(root_url, f"step-{step:06d}")


def list_steps(root_url: str, *, complete: bool = True) -> list[int]:
    """Steps of the checkpoints below a folder, oldest first; incomplete ones too unless ``complete``."""
    numbers = [name.removeprefix("step-") for name in storage.list_names(root_url)]
    steps = sorted(int(number) for number in numbers if number.isdigit())
    if not complete:
        return steps
    return [step for step in steps if storage.exists(storage.join(step_folder(root_url, step), INDEX_NAME))]


def index_digest(index: Mapping[str, Any]) -> str:
    """SHA-256 of an index, independent of whitespace."""
    return hashlib.sha256(storage.dump_json(dict(index))).hexdigest()


def read_index(url: str) -> dict[str, Any]:
    """Content of an index.

    Raises:
        InputError: there is none.
        FormatError: it is damaged.
        VersionError: another version of tokenmill wrote it.
    """
    try:
        index = json.loads(storage.read_bytes(url))
        version = int(index["format_version"])
    except InputError as error:
        raise InputError(
            "no checkpoint here", where=url, expected=f"a folder with {INDEX_NAME}", fix="use a complete step"
        ) from error
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("the index of a checkpoint is damaged", where=url, got=str(error)) from error
    if version != FORMAT_VERSION:
        raise VersionError(
            "checkpoint of another version", where=url, expected=str(FORMAT_VERSION), got=str(version)
        )
    expected = index.pop("sha256", "")
    missing = {"step", "consumed_tokens", "model", "extra", "files", "tensors"} - set(index)
    if missing:
        raise FormatError(
            "the index of a checkpoint is damaged", where=url, expected=", ".join(sorted(missing))
        )
    if (got := index_digest(index)) != expected:
        raise FormatError(
            "the index of a checkpoint is damaged",
            where=url,
            expected=f"sha256 {expected}",
            got=f"sha256 {got}",
            fix="use an older step",
        )
    return cast("dict[str, Any]", index)


def state_of(index: Mapping[str, Any]) -> State:
    """Metadata in the content of an index."""
    return State(**{key: index[key] for key in ("step", "consumed_tokens", "model", "extra")})
