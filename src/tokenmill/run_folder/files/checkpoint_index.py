"""Read and write a checkpoint's ``index.json``, and list the checkpoints of a training run.

The index holds the step, the model's config, and the location of each stored piece (a *box*) of every tensor.
A checkpoint folder is complete once it has an index. ``tensor_files`` describes the whole format.

This module does not import torch, so planning and status commands can use it.
"""

import contextlib
import functools
import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, cast

from tokenmill import storage
from tokenmill.errors import FormatError, InputError, StorageError, VersionError
from tokenmill.migrations.options import upgrade_options

FORMAT_VERSION = 2
IN_PLACE_VERSION = 3
"""Format version of an index that refers to external files (``sources``).

Other indexes keep ``FORMAT_VERSION``, so that a reader of that version can open them.
"""
ADAPTED_VERSION = 4
"""Format version of an index that refers to a base checkpoint. See ``models.checkpoint.adapted``."""
BASE_KEY = "base"
"""Key in such an index: the base's ``sha256`` and ``name``, and the adapter's ``scale`` and ``dropout``."""
ADAPTER_PREFIX = "adapter."
"""Prefix of the LoRA factors in such an index."""
STORED_DTYPES = ("float64", "float32", "bfloat16", "float16", "int64")
"""The dtypes that the tensors of a checkpoint can have."""
INDEX_NAME = "index.json"
NEWEST_NAME = "newest.json"
NUM_KEPT_CHECKPOINTS = 2
"""Default number of most recent checkpoints that a training run keeps."""
CONTEXT_KEY = "context_len"
"""Key in a checkpoint's ``extra``: the model's context length, if it exceeds the run's ``seq_len``."""
LAYER_CODE_KEY = "layer_code"
"""Key in a checkpoint's ``extra``: by module, the digests of the custom layers' code during training."""
NEW_TOKENS_KEY = "new_tokens"
"""Key in a checkpoint's ``extra``: the tokens that were added to the model since it was last trained."""
SCHEDULE_COUNTER = "schedule"
"""Key in a fine-tuning run's counters: the chosen ``num_steps``, ``num_epochs`` and ``learning_rate``."""
MERGE_KEY = "merge_of"
"""Key for the list of models whose weights were averaged in a merge. See ``models.tuning.MergePart``."""
TUNING_KEY = "tuning"
"""Key in a checkpoint's ``extra``: the record of its fine-tuning, for model cards and for prompts.

``system_prompt`` and ``chat_template_kwargs`` are left out if they are unknown or differ between training
rows. Only the final result of a training run has a verdict.
"""
ORIGIN_KEY = "imported_from"
"""Key in a checkpoint's ``extra``: the ``name`` and ``revision`` by which transformers loads its weights.

Adding new tokens keeps this key. A job that changes the weights must drop it.
"""
CARRIED_PREFIX = "carried."
"""Prefix of the tensors that jobs pass on without loading them, such as a vision encoder's."""
CARRIED_KEY = "carried"
"""Key in a checkpoint's ``extra``: the description of those tensors. See ``models.carried``."""


@dataclass(frozen=True, kw_only=True)
class State:
    """Metadata of a checkpoint."""

    step: int
    """Number of completed optimizer steps."""
    consumed_tokens: int
    """Number of tokens read from the training data so far."""
    model: Mapping[str, Any]
    """The model's architecture, as keyword arguments of its config class."""
    extra: Mapping[str, Any]
    """Further JSON values, such as the run's config and the tokenizer's SHA-256."""

    @property
    def context_len(self) -> int:
        """The longest sequence length in this or any earlier training run of the model, or 0 if unknown."""
        return int(self.extra.get(CONTEXT_KEY) or self.extra.get("config", {}).get("seq_len") or 0)


def step_folder(root_url: str, step: int) -> str:
    """Return the folder of one step's checkpoint.

    >>> step_folder("run/progress", 123)
    'run/progress/step-000123'
    """
    return storage.join(root_url, f"step-{step:06d}")


@contextlib.contextmanager
def storage_errors(url: str, action: str) -> Iterator[None]:
    """Convert errors in accessing a checkpoint's files into a StorageError caused by the OSError."""
    try:
        yield
    except (InputError, OSError) as error:
        cause = error.__cause__ if isinstance(error, InputError) and error.__cause__ else error
        is_missing = isinstance(cause, FileNotFoundError)
        raise StorageError(
            "a file of the checkpoint is missing" if is_missing else f"could not {action} a checkpoint",
            where=error.where if isinstance(error, InputError) else url,
            got="" if is_missing else f"{type(cause).__name__}: {cause}",
            fix="check the file system, its quota and the permissions, or restore the file; then run again",
        ) from cause


def has_index(folder_url: str) -> bool:
    """Return whether a folder has an index, and so is a complete checkpoint.

    Raises:
        StorageError: the folder cannot be checked.
    """
    with storage_errors(folder_url, "list"):
        return storage.exists(storage.join(folder_url, INDEX_NAME))


def list_steps(root_url: str, *, complete: bool = True) -> list[int]:
    """Return the steps of the checkpoints in a folder, oldest first.

    With ``complete=False``, checkpoints without an index are included.

    Raises:
        StorageError: a folder cannot be listed.
    """
    with storage_errors(root_url, "list"):
        numbers = [name.removeprefix("step-") for name in storage.list_names(root_url)]
    steps = sorted(int(number) for number in numbers if number.isdigit())
    return [step for step in steps if not complete or has_index(step_folder(root_url, step))]


def record_newest(root_url: str, step: int) -> None:
    """Record the step of a training run's newest checkpoint. Step 0 removes the record.

    Without the record, a checkpoint whose index is temporarily unreachable would look like an interrupted
    save.
    """
    url = storage.join(root_url, NEWEST_NAME)
    if step:
        storage.write_atomic(url, storage.dump_json({"step": step}))
    else:
        storage.remove(url)


def known_steps(root_url: str) -> list[int]:
    """Return the steps of a training run's checkpoints, oldest first, including unreachable ones."""
    steps = set(list_steps(root_url, complete=False))
    for step in sorted(steps):
        with contextlib.suppress(StorageError):  # keep an unreachable step, whose reader reports the error
            if not has_index(step_folder(root_url, step)):
                steps.discard(step)
    with storage_errors(root_url, "list"):
        if NEWEST_NAME in storage.list_names(root_url):
            steps.add(int(storage.read_json(storage.join(root_url, NEWEST_NAME))["step"]))
    return sorted(steps)


def index_digest(index: Mapping[str, Any]) -> str:
    """Return the SHA-256 of an index's content, independent of whitespace."""
    return hashlib.sha256(storage.dump_json(dict(index))).hexdigest()


def dump_index(index: Mapping[str, Any]) -> bytes:
    """Serialize an index as JSON, with its digest first and separate lines for each tensor.

    After the digest come the bytes that ``index_digest`` hashes, with line breaks added::

        {"sha256": "9c33…",
        "consumed_tokens": 700, "extra": {…}, …, "step": 7, "tensors": {
        "model.weight":
        {"boxes": […], "dtype": "float32", "shape": [2]}
        }}

    With a million boxes, each pass of the JSON module takes seconds and holds the GIL. So an entry that
    several tensors share is serialized only once, and the line breaks let a reader parse it only once.
    """
    assert max(index) == "tensors"  # keys are sorted, and the tensors must come last
    # The first line holds everything up to the opening brace of "tensors". Each tensor then gets two lines:
    # its name and its entry.
    lines = [storage.dump_json({**index, "tensors": {}}).removeprefix(b"{").removesuffix(b"}}\n")]
    dumped_by_id: dict[int, bytes] = {}
    for name, entry in sorted(index["tensors"].items()):
        if id(entry) not in dumped_by_id:
            dumped_by_id[id(entry)] = storage.dump_json(entry).rstrip() + b", "
        lines += [storage.dump_json(name).rstrip() + b": ", dumped_by_id[id(entry)]]
    lines[-1] = lines[-1].removesuffix(b", ")
    lines.append(b"}}")
    return b"\n".join([_digest_line(lines), *lines, b""])


def _digest_line(lines: Iterable[bytes]) -> bytes:
    """Return the first line of an index file, which holds the SHA-256 of the remaining ``lines``."""
    digest = hashlib.sha256(b"{")
    for line in (*lines, b"\n"):
        digest.update(line)
    return f'{{"sha256": "{digest.hexdigest()}", '.encode()


def _parse_lines(data: bytes) -> dict[str, Any] | None:
    """Quickly parse and verify an index that ``dump_index`` wrote, and return it without its digest.

    Returns None if the file has another layout or its digest does not match.
    """
    if not data.startswith(b'{"sha256": '):
        return None
    first, *lines = data.removesuffix(b"\n").split(b"\n")
    if lines[-1:] != [b"}}"] or first != _digest_line(lines):
        return None
    parse_entry = functools.cache(json.loads)
    try:
        index: dict[str, Any] = json.loads(b"{" + lines[0] + b"}}")
        # After the first line, tensor names and their entries alternate.
        for name, entry in zip(lines[1:-1:2], lines[2:-1:2], strict=True):
            index["tensors"][json.loads(name.removesuffix(b": "))] = parse_entry(entry.removesuffix(b", "))
    except ValueError:  # the line breaks were moved, which the digest does not detect
        return None
    return index


def read_index(url: str) -> dict[str, Any]:
    """Read and verify a checkpoint's index.

    Several tensors may share one entry object, so the caller must not modify entries.

    Raises:
        InputError: there is no index at ``url``.
        StorageError: the index cannot be read.
        FormatError: the index is damaged.
        VersionError: the index has a format version that this tokenmill does not support.
    """
    try:
        data = storage.read_bytes(url)
        verified_index = _parse_lines(data)
        index = verified_index or json.loads(data)
        version = int(index["format_version"])
    except (InputError, OSError) as error:
        # An I/O or permission error does not mean that there is no checkpoint, so it becomes a StorageError.
        if isinstance(error, OSError) or isinstance(error.__cause__, PermissionError):
            with storage_errors(url, "read"):
                raise
        raise InputError(
            "no checkpoint was found at this path",
            where=url,
            expected=f"a folder with {INDEX_NAME}",
            fix="use the folder of a completely saved step",
        ) from error.__cause__
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("the index of a checkpoint is damaged", where=url, got=str(error)) from error
    if version not in (FORMAT_VERSION, IN_PLACE_VERSION, ADAPTED_VERSION):
        known = f"{FORMAT_VERSION} to {ADAPTED_VERSION}"
        raise VersionError(
            "the checkpoint has an unsupported format version", where=url, expected=known, got=str(version)
        )
    expected = index.pop("sha256", "")
    missing = {"step", "consumed_tokens", "model", "extra", "files", "tensors"} - set(index)
    if missing:
        raise FormatError(
            "the index of a checkpoint is damaged", where=url, expected=", ".join(sorted(missing))
        )
    got = expected if verified_index else index_digest(index)
    if got != expected:
        raise FormatError(
            "the index of a checkpoint is damaged",
            where=url,
            expected=f"sha256 {expected}",
            got=f"sha256 {got}",
            fix="use an older step",
        )
    return cast("dict[str, Any]", index)


def state_of(index: Mapping[str, Any]) -> State:
    """Extract a checkpoint's metadata from its parsed index."""
    state = State(**{key: index[key] for key in ("step", "consumed_tokens", "model", "extra")})
    if "config" in state.extra:
        state = replace(state, extra={**state.extra, "config": upgrade_options(state.extra["config"])})
    # A job may have copied a checkpoint's ``extra``, but not its carried tensors.
    return replace(state, extra=drop_unfounded_record(state.extra, index.get("tensors", ())))


def drop_unfounded_record(extra: Mapping[str, Any], names: Iterable[str]) -> Mapping[str, Any]:
    """Return ``extra`` without its record of carried tensors, if the tensors ``names`` include none."""
    if CARRIED_KEY not in extra or any(name.startswith(CARRIED_PREFIX) for name in names):
        return extra
    return {key: value for key, value in extra.items() if key != CARRIED_KEY}


def metrics_files(url: str) -> dict[int, str]:
    """Return the URLs of the metrics files in a run's checkpoint folder, by checkpoint step."""
    folder = storage.join(url, "metrics")
    files = {int(name.split(".")[0]): storage.join(folder, name) for name in storage.list_names(folder)}
    return dict(sorted(files.items()))


def read_metrics(url: str, *, last_step: float = math.inf) -> list[dict[str, Any]]:
    """Return the metrics records in a run's checkpoint folder, up to the checkpoint ``last_step``.

    The records are ordered oldest first.
    """
    with storage_errors(url, "read the metrics of"):
        contents_by_step = {
            step: storage.read_bytes(file) for step, file in metrics_files(url).items() if step <= last_step
        }
    records: list[dict[str, Any]] = []
    # Skip the steps already read: the file of a rank that was cut off may overlap with its successor's.
    last_read_step = -1
    for step, content in contents_by_step.items():
        file_records = (json.loads(line) for line in content.splitlines())
        records += [record for record in file_records if record["step"] > last_read_step]
        last_read_step = step
    return records
