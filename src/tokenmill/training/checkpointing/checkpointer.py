"""Saves and restores the checkpoints of a run, and the metrics up to each of them.

progress/
  step-000100/              a checkpoint
  metrics/000100.jsonl      records since the previous checkpoint, written before the index
"""

import functools
import json
import logging
import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, fields
from typing import Any

import torch

from tokenmill import __version__, checkpoint, storage
from tokenmill.checkpoint import Checkpoint, State
from tokenmill.errors import FormatError, IdentityError
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import Group, barrier, broadcast, gather_objects
from tokenmill.training.checkpointing.saving import (
    BackgroundWriter,
    LocalTensor,
    ShardMarkers,
    boxes_of,
    prune,
    tensors_to_write,
)

MAX_MAPPED_BYTES = 1_000_000_000
"""Bytes read before a checkpoint's files are unmapped: their pages count as memory of the rank."""


@dataclass(frozen=True, kw_only=True)
class RunIdentity:
    """Values that must match for a run to resume from a checkpoint."""

    model: Mapping[str, Any]
    """Sizes of the model."""
    config: Mapping[str, Any]
    """Config of the run, plain values."""
    tokenizer_sha256: str

    def differences(self, state: State, *, with_config: bool = True) -> dict[str, tuple[Any, Any]]:
        """Dotted key -> (our value, the checkpoint's) for each difference in model, tokenizer and config."""
        defaults = {
            item.name: item.default for item in fields(TransformerConfig) if item.default is not MISSING
        }
        added = {key: defaults[key] for key in self.model if key in defaults and key not in state.model}
        diff = _differences("model", self.model, {**state.model, **added})  # options of later releases
        diff |= _differences("tokenizer", self.tokenizer_sha256, state.extra.get("tokenizer_sha256"))
        return diff | (_differences("config", self.config, state.extra.get("config")) if with_config else {})


@dataclass(frozen=True, kw_only=True)
class SavePolicy:
    """Options for writing and retaining checkpoints."""

    keep: int = 2
    """Newest checkpoints to keep."""
    keep_every_steps: int = 0
    """Also keep every checkpoint whose step is a multiple of this; 0: none."""
    in_background: bool = True
    """Write in a background thread, from a copy in host memory."""
    timeout_seconds: float = 600.0
    """Time that rank 0 waits for the other ranks' files."""
    max_copy_bytes: float = math.inf
    """Limit of that copy: a rank with more writes its file before it continues, tensor by tensor."""


class Checkpointer:
    """Checkpoints of one run, independent of its parallel layout.

    Args:
        url: folder that outlives attempts.
        identity: the run that the checkpoints belong to.
        everyone: all ranks; each writes its share.
        log: logger of the task.
        policy: options for writing and retention.

    Attributes:
        metrics: records of all logged steps, oldest first; only on rank 0.
    """

    def __init__(
        self,
        url: str,
        identity: RunIdentity,
        everyone: Group,
        log: logging.Logger,
        policy: SavePolicy | None = None,
    ) -> None:
        self._url, self._identity, self._everyone, self._log = url, identity, everyone, log
        self._policy, self._background = policy or SavePolicy(), BackgroundWriter()
        self.metrics: list[dict[str, Any]] = []

    def folder(self, step: int) -> str:
        """Folder of a step's checkpoint."""
        return checkpoint.step_folder(self._url, step)

    def save(
        self,
        held: Sequence[LocalTensor],
        *,
        step: int,
        consumed_tokens: int,
        counters: Mapping[str, Any] | None = None,
    ) -> None:
        """Save a checkpoint, then prune old ones. All ranks call it after the same step.

        Waits for the previous save first. With ``in_background`` the tensors may change once it returns, and
        errors surface in ``check``, the next ``save`` or ``finish``. ``counters`` are plain values that
        ``restore`` returns in ``State.extra["counters"]``.

        Raises:
            StorageError: the bytes could not be written; older checkpoints are untouched.
            GangError: a rank is lost.
        """
        self._background.wait()
        extra = {
            "config": dict(self._identity.config),
            "tokenizer_sha256": self._identity.tokenizer_sha256,
            "counters": dict(counters or {}),
            "tokenmill": __version__,
        }
        state = State(step=step, consumed_tokens=consumed_tokens, model=self._identity.model, extra=extra)
        token = self._begin_save(self.folder(step))
        own = tensors_to_write(held)
        num_bytes = sum(item.values.nbytes for item in own)
        is_copied = self._policy.in_background and num_bytes <= self._policy.max_copy_bytes
        folder, rank = self.folder(step), self._everyone.rank
        shard = functools.partial(checkpoint.write_shard, folder, rank, boxes_of(own, copy=is_copied))
        entry = None if is_copied else shard()
        lines = list(self.metrics)  # before later steps add theirs
        work = functools.partial(self._write, state, lambda: entry or shard(), lines, token)
        if self._policy.in_background:
            self._background.start(work)
        else:
            work()
            barrier(self._everyone)

    def check(self) -> None:
        """Raise the StorageError of a failed background save. Cheap enough to call after every step."""
        self._background.check()

    def finish(self) -> None:
        """Wait on all ranks until the last checkpoint is complete; raises the same errors as ``save``."""
        self._background.wait()
        barrier(self._everyone)

    def close(self, *, timeout_seconds: float = 30.0) -> None:
        """Let a running save complete after the training has failed; a no-op after ``finish``.

        Other ranks may be dead, so the wait is bounded and uses no collectives.
        """
        self._background.settle(timeout_seconds=timeout_seconds)

    def restore(self, held: Sequence[LocalTensor]) -> State | None:
        """Load the newest complete, intact checkpoint into ``held``; None if there is none.

        Raises:
            FormatError: a tensor of this run is not in the checkpoint, or has another shape there.
            IdentityError: the checkpoint belongs to another run.
            VersionError: another version of tokenmill wrote it.
            GangError: a rank is lost.
        """
        opened = self._newest()
        if opened is None:
            return None
        self._check_identity(opened)
        load(opened, held)
        if self._everyone.rank == 0:
            self.metrics = self._read_metrics(opened.state.step)
            self._log.info("resuming after step %d, from %s", opened.state.step, opened.url)
        return opened.state

    def branch(self, opened: Checkpoint, held: Sequence[LocalTensor]) -> State:
        """Load another run's checkpoint into ``held``. Model and tokenizer must match, the config need not.

        Raises:
            FormatError: a file of the checkpoint is damaged, or a tensor of this run is not in it.
            IdentityError: it is of another model or tokenizer.
            GangError: a rank is lost.
        """
        self._check_identity(opened, with_config=False)
        error = self._verify(opened)
        if errors := [each for each in gather_objects(error, self._everyone) if each]:
            raise FormatError(
                "a run cannot begin with a damaged checkpoint",
                where=opened.url,
                got=errors[0],
                fix="give it another checkpoint, or choose another --run-dir to start from scratch",
            )
        load(opened, held)
        if self._everyone.rank == 0:
            self._log.info("starting after step %d of another run, from %s", opened.state.step, opened.url)
        return opened.state

    def _begin_save(self, folder: str) -> int:
        """Agree on a random token for this save, which invalidates the markers of earlier attempts."""
        token = torch.zeros(1, dtype=torch.int64, device=self._everyone.device)
        if self._everyone.rank == 0:
            # An index of an earlier attempt must not vouch for files that are being written again.
            storage.remove(storage.join(folder, checkpoint.INDEX_NAME))
            token += secrets.randbits(62)
        return int(broadcast(token, self._everyone).item())

    def _write(
        self,
        state: State,
        shard: Callable[[], Mapping[str, Any]],
        lines: Sequence[Mapping[str, Any]],
        token: int,
    ) -> None:
        folder, rank = self.folder(state.step), self._everyone.rank
        marks = ShardMarkers(folder, token, self._everyone.size)
        marks.put(rank, shard())
        if rank == 0:
            shards = marks.collect(timeout_seconds=self._policy.timeout_seconds)
            self._write_metrics(state.step, lines)
            checkpoint.write_index(folder, state, shards)
            prune(self._url, keep=self._policy.keep, keep_every_steps=self._policy.keep_every_steps)
            self._log.info("step %d: checkpoint saved in %s", state.step, folder)

    def _newest(self) -> Checkpoint | None:
        """The newest intact checkpoint; the ranks share the verification. Damaged ones lose their index."""
        is_first = self._everyone.rank == 0
        steps = checkpoint.list_steps(self._url) if is_first else []
        for step in reversed(gather_objects(steps, self._everyone)[0]):
            opened, error = self._open_and_verify(step)
            errors = [each for each in gather_objects(error, self._everyone) if each]
            if not errors:
                return opened
            if is_first:
                self._log.warning("step %d: checkpoint skipped: %s", step, errors[0])
                storage.remove(storage.join(self.folder(step), checkpoint.INDEX_NAME))
        return None

    def _open_and_verify(self, step: int) -> tuple[Checkpoint | None, str]:
        try:
            opened = checkpoint.open_folder(self.folder(step))
        except FormatError as error:
            return None, str(error)
        return opened, self._verify(opened)

    def _verify(self, opened: Checkpoint) -> str:
        """Verify this rank's share of the files; return the error message, empty if they are intact."""
        try:
            opened.verify(part=self._everyone.rank, num_parts=self._everyone.size)
        except FormatError as error:
            return str(error)
        return ""

    def _check_identity(self, opened: Checkpoint, *, with_config: bool = True) -> None:
        pairs = self._identity.differences(opened.state, with_config=with_config)
        if pairs:
            what = next(iter(pairs)).partition(".")[0]
            pairs = {key: pair for key, pair in pairs.items() if key.partition(".")[0] == what}
            raise IdentityError(
                f"the checkpoint belongs to a run with another {what}",
                where=opened.url,
                expected=", ".join(f"{key}={value}" for key, (value, _) in pairs.items()),
                got=", ".join(f"{key}={value}" for key, (_, value) in pairs.items()),
                fix="give the run a folder of its own, or the config that wrote the checkpoint",
            )

    def _metrics_url(self, step: int) -> str:
        return storage.join(self._url, "metrics", f"{step:06d}.jsonl")

    def _write_metrics(self, step: int, lines: Sequence[Mapping[str, Any]]) -> None:
        newest = max((other for other in self._metrics_steps() if other < step), default=0)
        new = [storage.dump_json(line) for line in lines if line["step"] > newest]
        storage.write_atomic(self._metrics_url(step), b"".join(new))

    def _read_metrics(self, step: int) -> list[dict[str, Any]]:
        """Records up to a step. Later files belong to a lost checkpoint and are removed."""
        for other in self._metrics_steps():
            if other > step:
                storage.remove(self._metrics_url(other))
        return read_metrics(self._url)

    def _metrics_steps(self) -> Sequence[int]:
        names = storage.list_names(storage.join(self._url, "metrics"))
        return [int(name.split(".")[0]) for name in names]


def read_metrics(url: str) -> list[dict[str, Any]]:
    """All metrics records stored in a run's checkpoint folder, oldest first."""
    folder = storage.join(url, "metrics")
    parts = [storage.read_bytes(storage.join(folder, name)) for name in storage.list_names(folder)]
    return [json.loads(line) for part in parts for line in part.splitlines()]


def _differences(name: str, ours: Any, theirs: Any) -> dict[str, tuple[Any, Any]]:
    """Dotted key -> (our value, theirs) for each difference."""
    if storage.dump_json(ours) == storage.dump_json(theirs):
        return {}
    if not (isinstance(ours, Mapping) and isinstance(theirs, Mapping)):
        return {name: (ours, theirs)}
    diff: dict[str, tuple[Any, Any]] = {}
    for key in sorted({*ours, *theirs}):
        diff |= _differences(f"{name}.{key}", ours.get(key, "nothing"), theirs.get(key, "nothing"))
    return diff


def load(opened: Checkpoint, held: Sequence[LocalTensor]) -> None:
    """Load this rank's boxes into ``held``, from a checkpoint written in any layout.

    Raises:
        FormatError: a tensor is missing, has another shape, or its file is damaged.
    """
    mapped_bytes = 0
    for item in held:
        if opened.shape(item.name) != item.placement.shape:
            raise FormatError(
                "the checkpoint is of a model of other sizes",
                where=f"{opened.url}: {item.name}",
                expected=str(item.placement.shape),
                got=str(opened.shape(item.name)),
                fix="use the configuration that wrote it",
            )
        values = opened.read(item.name, offset=item.placement.offset, shape=tuple(item.values.shape))
        with torch.no_grad():
            item.values.copy_(values)
        if (mapped_bytes := mapped_bytes + values.nbytes) > MAX_MAPPED_BYTES:
            opened.close()
            mapped_bytes = 0
    opened.close()


def load_weights(opened: Checkpoint, held: Sequence[LocalTensor]) -> None:
    """Like ``load``, but only the weights, so the checkpoint needs no optimizer state.

    Router biases for expert balancing that an external model lacks keep their values.
    """
    known = set(opened.names)
    weights = [item for item in held if item.name.startswith("model.")]
    load(opened, [item for item in weights if item.name in known or not item.name.endswith("router.bias")])
