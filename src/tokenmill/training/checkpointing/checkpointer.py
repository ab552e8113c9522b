"""Save and restore the checkpoints of a training run, with the metrics up to each checkpoint.

Pretraining and fine-tuning have one ``Checkpointer`` per rank. It writes into the job's progress folder:

progress/
  step-000100/              a checkpoint, with the files of its tokenizer
  holds/                    marks checkpoints that must not be pruned; see ``run_folder.holds``
  metrics/000100.jsonl      records since the previous checkpoint, written before the index
  newest.json               step of the newest checkpoint, written after its index
  skipped-000200-…/         a checkpoint that was set aside; only the user removes it

In a save, each rank writes a file with its tensors and then a marker. Rank 0 waits for all markers and then
writes the index, which makes the checkpoint complete. The markers replace collectives, so this part can run
in a background thread. In this module, ``held`` is the list of tensors that this rank holds.
"""

import functools
import logging
import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields, replace
from typing import Any

import torch

from tokenmill import __version__, storage
from tokenmill.backends.subscribers import wake_subscribers
from tokenmill.config.differences import find_differences
from tokenmill.errors import FormatError, IdentityError, StorageError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.continued import without_origin
from tokenmill.models.layers.named import layer_code
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import Group, barrier, broadcast
from tokenmill.run_folder.files.checkpoint_index import (
    CARRIED_KEY,
    CONTEXT_KEY,
    NUM_KEPT_CHECKPOINTS,
    TUNING_KEY,
    State,
    has_index,
    list_steps,
    metrics_files,
    read_metrics,
    record_newest,
    step_folder,
    storage_errors,
)
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.holds import hold_before_decay
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.recovery import Recovery, set_aside
from tokenmill.training.checkpointing.saving import (
    BackgroundWriter,
    LocalTensor,
    ShardMarkers,
    boxes_of,
    multiples,
    prune,
    tensors_to_write,
)
from tokenmill.training.checkpointing.tokenizer_files import write_tokenizer_files

MAX_MAPPED_BYTES = 1_000_000_000
"""Bytes to read before a checkpoint's files are unmapped, since mapped pages count as the rank's memory."""
_CONFIG_FIX = "use a separate folder for this run, or use the config that wrote the checkpoint"
_TOKENIZER_FIX = "tokenize the data with the checkpoint's own tokenizer: --tokenizer CHECKPOINT"


@dataclass(frozen=True, kw_only=True)
class RunIdentity:
    """Values that a run records in its checkpoints.

    To resume from a checkpoint, the run's model, config and tokenizer must match those recorded there.
    """

    model: Mapping[str, Any]
    """Sizes of the model."""
    config: Mapping[str, Any]
    """The run's config, as plain values."""
    tokenizer_sha256: str
    context_len: int = 0
    """Context length of the model if it exceeds ``seq_len``, else 0. It is recorded, but need not match."""
    tuning: Mapping[str, Any] | None = None
    """Facts about a fine-tuning run that are known at its start. They are recorded, but need not match."""
    ignored: tuple[str, ...] = ()
    """Keys that a stored checkpoint may have in ``config``, and that need not match."""
    tokenizer_files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """Contents of the tokenizer files that each checkpoint includes, by name. Only rank 0 needs them."""

    def build_state(self, step: int, consumed_tokens: int, counters: Mapping[str, Any]) -> State:
        """Return the metadata that a checkpoint of this run holds in addition to its tensors."""
        extra: dict[str, Any] = {
            "config": dict(self.config),
            "tokenizer_sha256": self.tokenizer_sha256,
            "counters": dict(counters),
            "tokenmill": __version__,
            **layer_code(self.model),
        }
        if self.context_len:
            extra[CONTEXT_KEY] = self.context_len
        if self.tuning:
            extra[TUNING_KEY] = dict(self.tuning)
        return State(step=step, consumed_tokens=consumed_tokens, model=self.model, extra=extra)

    def differences(self, state: State, *, with_config: bool = True) -> dict[str, tuple[Any, Any]]:
        """Compare this run's model, tokenizer and config with those of a checkpoint.

        Returns the pair (this run's value, the checkpoint's value) for each dotted key that differs.
        """
        # The checkpoint may lack some of the model's options. Assume their defaults.
        defaults = {
            option.name: option.default
            for option in fields(TransformerConfig)
            if option.default is not MISSING
        }
        missing_options = {
            key: defaults[key] for key in self.model if key in defaults and key not in state.model
        }
        stored_model = {**state.model, **missing_options}
        compared: dict[str, tuple[Any, Any]] = {
            "model": (without_origin(self.model), without_origin(stored_model)),
            "tokenizer": (self.tokenizer_sha256, state.extra.get("tokenizer_sha256")),
        }
        if with_config:
            stored_config = state.extra.get("config", {})
            relevant_config = {key: stored_config[key] for key in stored_config if key not in self.ignored}
            compared["config"] = (self.config, relevant_config)
        differences: dict[str, tuple[Any, Any]] = {}
        for name, (run_value, stored_value) in compared.items():
            differences.update(
                sorted(find_differences(run_value, stored_value, name, missing="nothing").items())
            )
        return differences


@dataclass(frozen=True, kw_only=True)
class SavePolicy:
    """Options for writing and retaining checkpoints."""

    keep: int = NUM_KEPT_CHECKPOINTS
    """Number of most recent checkpoints to keep."""
    keep_every_steps: int = 0
    """Also keep every checkpoint whose step is a multiple of this. 0 disables this."""
    roll_back_every_steps: int = 0
    """Step interval of the checkpoints that a rollback can return to. The newest of these is kept.

    0 disables this.
    """
    last_stable_step: int = 0
    """Last step before the learning rate decays. The newest checkpoint up to this step is also kept.

    0 disables this.
    """
    in_background: bool = True
    """Write in a background thread, from a copy in host memory."""
    timeout_seconds: float = 600.0
    """Time that rank 0 waits for the other ranks' files."""
    max_copy_bytes: float = math.inf
    """Size limit of the copy in host memory for a background save.

    A rank with more data writes its file tensor by tensor before training continues.
    """


class Checkpointer:
    """Saves and restores the checkpoints of one run, in a form that is independent of the parallel layout.

    Args:
        url: a folder that is kept across attempts of the job.
        identity: the run that the checkpoints belong to.
        everyone: the group of all ranks, each of which writes its share.
        log: logger of the task.
        policy: options for writing and retention.
        task: used for alerts and the operator's requests. None outside of a job.

    Attributes:
        on_saved: called on rank 0 with the step of each completed checkpoint, possibly by the writer thread.
        metrics: records of all logged steps, oldest first. Only rank 0 has them.
        carried_from: the checkpoint whose carried tensors each save copies. It is the one that was last
            loaded or saved, and a run that starts from a model's weights sets it to that model.
    """

    def __init__(
        self,
        url: str,
        identity: RunIdentity,
        everyone: Group,
        log: logging.Logger,
        policy: SavePolicy | None = None,
        task: Task | None = None,
    ) -> None:
        self._url = url
        self._identity = identity
        self._everyone = everyone
        self._log = log
        self._policy = policy or SavePolicy()
        self._background = BackgroundWriter()
        self.metrics: list[dict[str, Any]] = []
        self.carried_from: Checkpoint | None = None
        self.on_saved: Callable[[int], None] = lambda step: None
        self._recovery = Recovery(url, everyone, log, task)
        self._stale_metrics: dict[int, str] = {}
        """URLs, by step, of the metrics files that are newer than the checkpoint that was loaded."""
        self._last_step = 0  # of the checkpoint that was last loaded or completed
        self._abandoned: list[int] = []  # checkpoints after the target of a rollback
        self._has_saved = False
        self._has_searched_history = False

    def folder(self, step: int) -> str:
        """Return the folder of a step's checkpoint."""
        return step_folder(self._url, step)

    def set_last_stable_step(self, step: int) -> None:
        """Update the policy's ``last_stable_step``.

        A branched run knows its schedule only after it has loaded the checkpoint that it starts from.
        """
        self._policy = replace(self._policy, last_stable_step=step)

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
        state = self._identity.build_state(step, consumed_tokens, counters or {})
        token = self._begin_save(step)
        tensors = tensors_to_write(held)
        num_bytes = sum(item.values.nbytes for item in tensors)
        is_copied = self._policy.in_background and num_bytes <= self._policy.max_copy_bytes
        folder = self.folder(step)
        rank = self._everyone.rank
        write_shard = functools.partial(
            tensor_files.write_shard, folder, rank, boxes_of(tensors, copy=is_copied)
        )
        # Without a copy, the file must be written now, before training changes the tensors.
        written_entry = None if is_copied else write_shard()
        metrics = list(self.metrics)  # a snapshot, since later steps append to the list
        work = functools.partial(self._write, state, lambda: written_entry or write_shard(), metrics, token)
        if self._policy.in_background:
            self._background.start(work)
        else:
            work()
            barrier(self._everyone)

    def check(self) -> None:
        """Raise the StorageError of a failed background save. Cheap enough to call after every step."""
        self._background.check()

    def wait(self) -> None:
        """Wait until this rank has done its part of the last save. Raises the same errors as ``save``."""
        self._background.wait()

    def finish(self) -> None:
        """Wait on all ranks until the last checkpoint is complete. Raises the same errors as ``save``."""
        self._background.wait()
        barrier(self._everyone)

    def close(self, *, timeout_seconds: float = 30.0) -> None:
        """Give a running save time to complete after training has failed. Does nothing after ``finish``.

        Other ranks may be dead, so the wait is bounded and uses no collectives.
        """
        self._background.settle(timeout_seconds=timeout_seconds)

    def release(self) -> None:
        """Mark the run as ended, so that its checkpoints may be removed, for example by ``tokenmill gc``."""
        if self._everyone.rank == 0:
            with storage_errors(self._url, "release"):
                record_newest(self._url, 0)

    def restore(self, held: Sequence[LocalTensor]) -> State | None:
        """Load the newest intact checkpoint into ``held``, and return its state, or None if there is none.

        ``recovery`` explains how damaged checkpoints are handled.

        Raises:
            StorageError: a checkpoint cannot be read.
            NodeError: only this node cannot read it.
            FormatError: all checkpoints are damaged, or a tensor of this run is missing or has another shape.
            IdentityError: the checkpoint belongs to another run.
            VersionError: another version of tokenmill wrote it.
            GangError: a rank is lost.
        """
        return self._resume(self._recovery.newest(self._recovery.steps(), is_needed=True), held)

    def roll_back(self, held: Sequence[LocalTensor]) -> State | None:
        """Like ``restore``, but load the newest checkpoint at a multiple of ``roll_back_every_steps``.

        Other checkpoints are triggered by the clock, a request or a stop. Rolling back to one of those would
        make the weights depend on timing. Checkpoints newer than the target stay until the next save is
        complete.
        """
        self.finish()
        steps = self._recovery.steps()
        opened = self._recovery.newest(multiples(steps, self._policy.roll_back_every_steps), is_needed=False)
        if opened is None:
            return None
        state = self._resume(opened, held)
        self._abandoned = [step for step in steps if step > opened.state.step]
        if self._everyone.rank == 0:
            record_newest(self._url, opened.state.step)
        return state

    def branch(self, opened: Checkpoint, held: Sequence[LocalTensor]) -> State:
        """Load another run's checkpoint into ``held``. Model and tokenizer must match, the config need not.

        Raises:
            StorageError: a file of the checkpoint cannot be read.
            NodeError: only this node cannot read it.
            FormatError: a file of the checkpoint is damaged, or a tensor of this run is not in it.
            IdentityError: it is of another model or tokenizer.
            GangError: a rank is lost.
        """
        self._check_identity(opened, with_config=False)
        self._recovery.verify_foreign(opened)
        self._recovery.load(opened, lambda: load(opened, held, is_exact=True))
        self._carry(opened)
        if self._everyone.rank == 0:
            self._log.info("starting after step %d of another run, from %s", opened.state.step, opened.url)
        return opened.state

    def _resume(self, opened: Checkpoint | None, held: Sequence[LocalTensor]) -> State | None:
        """Load one of this run's checkpoints with its metrics. ``opened`` is None if there is none."""
        if self._everyone.rank == 0:
            resumed_step = opened.state.step if opened else 0
            self._stale_metrics = {
                step: url for step, url in metrics_files(self._url).items() if step > resumed_step
            }
        if opened is None:
            self._recovery.settle(0)
            return None
        self._check_identity(opened)
        self._recovery.load(opened, lambda: load(opened, held))
        self._carry(opened)
        self._last_step = opened.state.step
        if self._everyone.rank == 0:
            self.metrics = read_metrics(self._url, last_step=opened.state.step)
            self._log.info("resuming after step %d, from %s", opened.state.step, opened.url)
        self._recovery.settle(opened.state.step)
        return opened.state

    def _carry(self, opened: Checkpoint) -> None:
        """Take the carried tensors of later saves from a checkpoint that has been loaded."""
        # Keep no checkpoint open without need, since the index of a large run takes much memory.
        self.carried_from = opened if CARRIED_KEY in opened.state.extra else None

    def _begin_save(self, step: int) -> int:
        """Agree on a random token for this save, which invalidates the markers of earlier attempts."""
        token = torch.zeros(1, dtype=torch.int64, device=self._everyone.device)
        if self._everyone.rank == 0:
            with storage_errors(self.folder(step), "write"):
                self._make_room(step)
            token += secrets.randbits(62)
        agreed = int(broadcast(token, self._everyone).item())
        # List the folder afresh. Otherwise NFS could mistake a folder that was set aside for the new one.
        if storage.is_local(self._url):
            list_steps(self._url, complete=False)
        return agreed

    def _make_room(self, step: int) -> None:
        """Clear the way for a step's checkpoint: remove failed saves, and set aside an existing one."""
        if not self._has_saved:
            # Incomplete saves of earlier attempts would pile up, each at another step, and keep the quota
            # full.
            for saved_step in list_steps(self._url, complete=False):
                if saved_step > self._last_step and not has_index(self.folder(saved_step)):
                    tensor_files.remove(self.folder(saved_step))
        self._has_saved = True
        if step in self._abandoned:
            self._drop_abandoned(step)
        elif has_index(self.folder(step)):
            aside_url = set_aside(self._url, step)
            self._log.warning(
                "step %d already has a checkpoint from another attempt, which is kept in %s", step, aside_url
            )

    def _drop_abandoned(self, step: int) -> None:
        """Remove a checkpoint that a rollback has abandoned."""
        tensor_files.remove(self.folder(step))
        # A checkpoint behind a link survives the removal, but no restart may continue from it.
        if has_index(self.folder(step)):
            set_aside(self._url, step)

    def _write(
        self,
        state: State,
        write_shard: Callable[[], Mapping[str, Any]],
        metrics: Sequence[Mapping[str, Any]],
        token: int,
    ) -> None:
        """Write this rank's file and marker. Rank 0 then completes the checkpoint and prunes old ones.

        ``write_shard`` writes the file unless it is already written, and returns its entry for the index.
        """
        folder = self.folder(state.step)
        rank = self._everyone.rank
        markers = ShardMarkers(folder, token, self._everyone.size)
        markers.put(rank, write_shard())
        if rank != 0:
            return
        with storage_errors(folder, "write"):
            shards = markers.collect(timeout_seconds=self._policy.timeout_seconds)
            self._write_metrics(state.step, metrics)
            shards += write_tokenizer_files(folder, self._identity.tokenizer_files)
            tensor_files.write_index(folder, state, shards, carried_from=self.carried_from)
            if self.carried_from is not None and CARRIED_KEY in self.carried_from.state.extra:
                self.carried_from = tensor_files.open_folder(folder)  # the earlier one may be pruned
            record_newest(self._url, state.step)  # this also makes the name of the step's folder durable
            for step in self._abandoned:
                if step != state.step:
                    self._drop_abandoned(step)
        self._abandoned = []
        self._last_step = state.step
        self._prune()
        self._log.info("step %d: checkpoint saved in %s", state.step, folder)
        self.on_saved(state.step)
        wake_subscribers(self._url.rpartition("/")[0])

    def _prune(self) -> None:
        policy = self._policy
        try:
            self._hold_before_decay()
            prune(
                self._url,
                keep=policy.keep,
                keep_every_steps=policy.keep_every_steps,
                roll_back_every_steps=policy.roll_back_every_steps,
            )
        except (StorageError, OSError) as error:
            self._log.warning("cannot delete old checkpoints, so they stay until the next save: %s", error)

    def _hold_before_decay(self) -> None:
        """Once the learning rate decays, protect the last checkpoint before the decay from pruning."""
        last_stable_step = self._policy.last_stable_step
        if 0 < last_stable_step < self._last_step:
            stable_steps = [step for step in list_steps(self._url) if step <= last_stable_step]
            if stable_steps:
                hold_before_decay(self._url, stable_steps[-1])
            elif not self._has_searched_history:
                self._hold_in_earlier_folder(last_stable_step)
                self._has_searched_history = True

    def _hold_in_earlier_folder(self, last_stable_step: int) -> None:
        """Protect the last checkpoint before the decay if it is in an earlier folder of this job.

        That happens if the options were changed shortly before the decay.
        """
        job_url = self._url.rpartition("/")[0]
        checkpoints = TrainingHistory(JobFolder(job_url)).own_checkpoints if is_job(job_url) else []
        before_decay = [saved for saved in checkpoints if saved.has_state and saved.step <= last_stable_step]
        if before_decay:
            newest = before_decay[-1]
            hold_before_decay(newest.folder.at("progress"), newest.step)

    def _check_identity(self, opened: Checkpoint, *, with_config: bool = True) -> None:
        """Raise IdentityError for the first of model, tokenizer and config that differs in a checkpoint."""
        differences = self._identity.differences(opened.state, with_config=with_config)
        if not differences:
            return
        section = next(iter(differences)).partition(".")[0]  # "model", "tokenizer" or "config"
        shown = {key: pair for key, pair in differences.items() if key.partition(".")[0] == section}
        raise IdentityError(
            f"the checkpoint belongs to a run with another {section}",
            where=opened.url,
            expected=", ".join(f"{key}={value}" for key, (value, _) in shown.items()),
            got=", ".join(f"{key}={value}" for key, (_, value) in shown.items()),
            fix=_TOKENIZER_FIX if section == "tokenizer" and not with_config else _CONFIG_FIX,
        )

    def _write_metrics(self, step: int, metrics: Sequence[Mapping[str, Any]]) -> None:
        """Write the metrics since the last checkpoint, and remove those of failed or abandoned saves."""
        new_lines = [storage.dump_json(record) for record in metrics if record["step"] > self._last_step]
        storage.write_atomic(storage.join(self._url, "metrics", f"{step:06d}.jsonl"), b"".join(new_lines))
        # Remove only the files that were stale at load time. If this rank was cut off during the save, any
        # newer files belong to the attempt that has replaced it.
        remover = Remover(storage.join(self._url, "metrics"), r"\d+\.jsonl", is_state=True)
        for stale_step, url in self._stale_metrics.items():
            if stale_step != step:
                remover.remove(url.rpartition("/")[2])
        self._stale_metrics = {}


def load(opened: Checkpoint, held: Sequence[LocalTensor], *, is_exact: bool = False) -> None:
    """Load this rank's part of each tensor into ``held``, from a checkpoint written in any layout.

    With ``is_exact``, weights whose dtype is wider than the checkpoint's are read from its master weights.

    Raises:
        StorageError: a file cannot be read.
        FormatError: a tensor is missing, has another shape, or its file is damaged.
    """
    mapped_bytes = 0
    stored_names = set(opened.names)
    for tensor in held:
        name = tensor.name
        if name not in stored_names and tensor.if_missing == "zeros":
            tensor.values.zero_()
            continue
        if name not in stored_names and tensor.if_missing == "weights":
            # Initialise the missing "optimizer.KIND.NAME" from the weights "model.NAME". The names of a
            # value model have a prefix, which is kept.
            prefix, _, kind_and_name = name.partition("optimizer.")
            weight_name = kind_and_name.partition(".")[2]
            name = exact_name(opened, f"{prefix}model.{weight_name}")
        if is_exact and name.startswith("model.") and tensor.values.itemsize > opened.dtype(name).itemsize:
            name = exact_name(opened, name)
        if opened.shape(name) != tensor.placement.shape:
            raise FormatError(
                "the model's sizes do not match the checkpoint, in which a tensor has a different shape",
                where=f"{opened.url}: {name}",
                expected=str(tensor.placement.shape),
                got=str(opened.shape(name)),
                fix="use the configuration that wrote it",
            )
        values = opened.read(name, offset=tensor.placement.offset, shape=tuple(tensor.values.shape))
        with torch.no_grad():
            tensor.values.copy_(values)
        mapped_bytes = mapped_bytes + values.nbytes
        if mapped_bytes > MAX_MAPPED_BYTES:
            opened.close()
            mapped_bytes = 0
    opened.close()


def load_weights(opened: Checkpoint, held: Sequence[LocalTensor]) -> None:
    """Like ``load``, but load only the weights, so the checkpoint needs no optimizer state.

    An external model may lack the router biases for expert balancing. These then keep their current values.
    """
    stored_names = set(opened.names)
    weights = [tensor for tensor in held if tensor.name.startswith("model.")]
    to_load = [
        tensor for tensor in weights if tensor.name in stored_names or not tensor.name.endswith("router.bias")
    ]
    load(opened, to_load)
