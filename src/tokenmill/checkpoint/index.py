"""The index of a checkpoint, read without torch, as plans do; ``tensor_files`` describes the format."""

import contextlib
import functools
import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from tokenmill import storage
from tokenmill.errors import FormatError, InputError, StorageError, VersionError

__all__ = [
    "CONTEXT_KEY",
    "FORMAT_VERSION",
    "INDEX_NAME",
    "LAYER_CODE_KEY",
    "NEWEST_NAME",
    "NEW_TOKENS_KEY",
    "ORIGIN_KEY",
    "STORED_DTYPES",
    "State",
    "has_index",
    "index_digest",
    "known_steps",
    "list_steps",
    "metrics_files",
    "read_index",
    "read_metrics",
    "record_newest",
    "state_of",
    "step_folder",
    "storage_errors",
]

FORMAT_VERSION = 2
IN_PLACE_VERSION = 3
"""The version of an index with ``sources``; earlier releases can still read any other index."""
STORED_DTYPES = ("float64", "float32", "bfloat16", "float16", "int64")
"""The dtypes that the tensors of a checkpoint can have."""
INDEX_NAME = "index.json"
NEWEST_NAME = "newest.json"
NUM_KEPT_CHECKPOINTS = 2
"""The newest checkpoints that a training keeps by default."""
CONTEXT_KEY = "context_len"
"""Key in a checkpoint's ``extra``: the model's context length, if it exceeds the training's ``seq_len``."""
LAYER_CODE_KEY = "layer_code"
"""Key in a checkpoint's ``extra``: module -> digest of the code that its custom layers were trained with."""
NEW_TOKENS_KEY = "new_tokens"
"""Key in a checkpoint's ``extra``: the tokens that were added to the model since its last training."""
SCHEDULE_COUNTER = "schedule"
"""Key in the counters of a fine-tuning: its ``num_steps``, ``num_epochs`` and ``learning_rate`` as chosen."""
MERGE_KEY = "merge_of"
"""The models of which the weights are a mean; see ``models.tuning.MergePart``."""
TUNING_KEY = "tuning"
"""Key in a checkpoint's ``extra``: the record of its fine-tuning, for model cards and for prompts.

``system_prompt`` and ``chat_template_kwargs`` are missing from it if they are unknown, or differ among the
rows. Only a training's result has a verdict.
"""
ORIGIN_KEY = "imported_from"
"""Key in a checkpoint's ``extra``: the ``name`` and ``revision`` by which transformers loads its weights.

New tokens keep it. A job that changes the weights must drop it.
"""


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

    @property
    def context_len(self) -> int:
        """The longest sequences that the model was trained on, also by earlier trainings; 0: unknown."""
        return int(self.extra.get(CONTEXT_KEY) or self.extra.get("config", {}).get("seq_len") or 0)


def step_folder(root_url: str, step: int) -> str:
    """Folder of one step's checkpoint.

    >>> step_folder("run/progress", 123)
    'run/progress/step-000123'
    """
    return storage.join(root_url, f"step-{step:06d}")


@contextlib.contextmanager
def storage_errors(url: str, action: str) -> Iterator[None]:
    """Raise a failure to reach a checkpoint's file as a StorageError, with the OSError as its cause."""
    try:
        yield
    except (InputError, OSError) as error:
        cause = error.__cause__ if isinstance(error, InputError) and error.__cause__ else error
        is_missing = isinstance(cause, FileNotFoundError)
        raise StorageError(
            "a file of the checkpoint is missing" if is_missing else f"could not {action} a checkpoint",
            where=error.where if isinstance(error, InputError) else url,
            got="" if is_missing else f"{type(cause).__name__}: {cause}",
            fix="check the file system, its quota and the permissions, or put the file back; then run again",
        ) from cause


def has_index(folder_url: str) -> bool:
    """Whether a folder is a complete checkpoint; raises StorageError if that cannot be found out."""
    with storage_errors(folder_url, "list"):
        return storage.exists(storage.join(folder_url, INDEX_NAME))


def list_steps(root_url: str, *, complete: bool = True) -> list[int]:
    """Steps of the checkpoints below a folder, oldest first; incomplete ones too unless ``complete``.

    Raises:
        StorageError: a folder cannot be listed.
    """
    with storage_errors(root_url, "list"):
        numbers = [name.removeprefix("step-") for name in storage.list_names(root_url)]
    steps = sorted(int(number) for number in numbers if number.isdigit())
    return [step for step in steps if not complete or has_index(step_folder(root_url, step))]


def record_newest(root_url: str, step: int) -> None:
    """Record the step of a training's newest checkpoint; 0 removes the record.

    Without it, a checkpoint whose index is out of reach would pass for an interrupted save.
    """
    url = storage.join(root_url, NEWEST_NAME)
    if step:
        storage.write_atomic(url, storage.dump_json({"step": step}))
    else:
        storage.remove(url)


def known_steps(root_url: str) -> list[int]:
    """Steps of a training's checkpoints, oldest first, including those that are out of reach now."""
    steps = set(list_steps(root_url, complete=False))
    for step in sorted(steps):
        with contextlib.suppress(StorageError):  # it stays in the list, and its reader reports the error
            steps -= set() if has_index(step_folder(root_url, step)) else {step}
    with storage_errors(root_url, "list"):
        if NEWEST_NAME in storage.list_names(root_url):
            steps.add(int(storage.read_json(storage.join(root_url, NEWEST_NAME))["step"]))
    return sorted(steps)


def index_digest(index: Mapping[str, Any]) -> str:
    """SHA-256 of an index, independent of whitespace."""
    return hashlib.sha256(storage.dump_json(dict(index))).hexdigest()


def dump_index(index: Mapping[str, Any]) -> bytes:
    """Return the file of an index: its digest, then the bytes that ``index_digest`` hashes, cut into lines.

        {"sha256": "9c33…",
        "consumed_tokens": 700, "extra": {…}, …, "step": 7, "tensors": {
        "model.weight":
        {"boxes": […], "dtype": "float32", "shape": [2]}
        }}

    With a million boxes, each pass of the JSON module takes seconds and holds the GIL. So an entry that
    tensors share is serialized once, and the lines let a reader parse it once.
    """
    assert max(index) == "tensors"
    lines = [storage.dump_json({**index, "tensors": {}}).removeprefix(b"{").removesuffix(b"}}\n")]
    dumped: dict[int, bytes] = {}
    for name, entry in sorted(index["tensors"].items()):
        if id(entry) not in dumped:
            dumped[id(entry)] = storage.dump_json(entry).rstrip() + b", "
        lines += [storage.dump_json(name).rstrip() + b": ", dumped[id(entry)]]
    lines[-1] = lines[-1].removesuffix(b", ")
    lines.append(b"}}")
    return b"\n".join([_digest_line(lines), *lines, b""])


def _digest_line(lines: Iterable[bytes]) -> bytes:
    """Return the first line of an index, given the others."""
    digest = hashlib.sha256(b"{")
    for line in (*lines, b"\n"):
        digest.update(line)
    return f'{{"sha256": "{digest.hexdigest()}", '.encode()


def _parse_lines(data: bytes) -> dict[str, Any] | None:
    """Return the index in an intact file of ``dump_index``, without its digest; None for any other file."""
    if not data.startswith(b'{"sha256": '):
        return None
    first, *lines = data.removesuffix(b"\n").split(b"\n")
    if lines[-1:] != [b"}}"] or first != _digest_line(lines):
        return None
    parse_entry = functools.cache(json.loads)
    try:
        index: dict[str, Any] = json.loads(b"{" + lines[0] + b"}}")
        for name, entry in zip(lines[1:-1:2], lines[2:-1:2], strict=True):
            index["tensors"][json.loads(name.removesuffix(b": "))] = parse_entry(entry.removesuffix(b", "))
    except ValueError:  # the digest does not depend on where lines end
        return None
    return index


def read_index(url: str) -> dict[str, Any]:
    """Content of an index. Tensors may share an entry, so the caller must not change one.

    Raises:
        InputError: there is none.
        StorageError: it cannot be read.
        FormatError: it is damaged.
        VersionError: another version of tokenmill wrote it.
    """
    try:
        data = storage.read_bytes(url)
        verified = _parse_lines(data)
        index = verified or json.loads(data)
        version = int(index["format_version"])
    except (InputError, OSError) as error:
        if isinstance(error, OSError) or isinstance(error.__cause__, PermissionError):
            with storage_errors(url, "read"):
                raise
        raise InputError(
            "no checkpoint here", where=url, expected=f"a folder with {INDEX_NAME}", fix="use a complete step"
        ) from error.__cause__
    except (ValueError, KeyError, TypeError) as error:
        raise FormatError("the index of a checkpoint is damaged", where=url, got=str(error)) from error
    if version not in (FORMAT_VERSION, IN_PLACE_VERSION):
        known = f"{FORMAT_VERSION} or {IN_PLACE_VERSION}"
        raise VersionError("checkpoint of another version", where=url, expected=known, got=str(version))
    expected = index.pop("sha256", "")
    missing = {"step", "consumed_tokens", "model", "extra", "files", "tensors"} - set(index)
    if missing:
        raise FormatError(
            "the index of a checkpoint is damaged", where=url, expected=", ".join(sorted(missing))
        )
    got = expected if verified else index_digest(index)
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
    """Metadata in the content of an index."""
    return State(**{key: index[key] for key in ("step", "consumed_tokens", "model", "extra")})


def metrics_files(url: str) -> dict[int, str]:
    """Return the URL of each file of metrics in a checkpoint folder, by the step of its checkpoint."""
    folder = storage.join(url, "metrics")
    files = {int(name.split(".")[0]): storage.join(folder, name) for name in storage.list_names(folder)}
    return dict(sorted(files.items()))


def read_metrics(url: str, *, last_step: float = math.inf) -> list[dict[str, Any]]:
    """The metrics records in a run's checkpoint folder, up to the checkpoint of a step, oldest first."""
    with storage_errors(url, "read the metrics of"):
        parts = {
            step: storage.read_bytes(file) for step, file in metrics_files(url).items() if step <= last_step
        }
    records: list[dict[str, Any]] = []
    covered = -1  # the file of a rank that was cut off may overlap with those of its successor
    for step, part in parts.items():
        records += [record for line in part.splitlines() if (record := json.loads(line))["step"] > covered]
        covered = step
    return records
