"""Building blocks of ``Checkpointer``: list a rank's tensors, assign them to writers, and write them.

    model chunks, optimizer ──► local tensors ──► one writer per replica group ──► host copy ──► thread

A *box* is the rectangular part of a global tensor that one rank holds. A *replica group* is the set of ranks
that hold the same box, and only one of them writes it. The module also prunes old checkpoints, and publishes
checkpoints as job outputs.
"""

import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from torch import Tensor, nn

from tokenmill import storage
from tokenmill.errors import StorageError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.parallel.collectives import Group
from tokenmill.parallel.data_parallel import GradientBuckets
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.run_folder.files.removal import CHECKPOINT_FILE, Remover
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.holds import read_holds
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.optimization.optimizer import TRAINING_KIND, AdamW


@dataclass(frozen=True, kw_only=True)
class LocalTensor:
    """One rank's part of a checkpoint tensor."""

    name: str
    """Name in the checkpoint. Two tensors of one rank may share a name if they are copies."""
    values: Tensor
    """This rank's part of the tensor. Loading a checkpoint overwrites it in place."""
    placement: Placement
    """Position of this rank's part in the global tensor."""
    replicas: Group
    """The ranks that hold the same part, including this rank. One of them writes it."""
    if_missing: Literal["fail", "zeros", "weights"] = "fail"
    """Behaviour if a checkpoint lacks the tensor: fail, fill it with zeros, or load its parameter's weights.
    """


def local_tensors(chunks: Iterable[GradientBuckets], optimizer: AdamW) -> list[LocalTensor]:
    """Return one rank's parameters and optimizer state, named ``model.…`` and ``optimizer.<kind>.…``."""
    tensors = []
    optimizer_state = optimizer.state()
    for chunk in chunks:
        for name, rows in chunk.rows.items():
            # The parameter itself, and then each kind of optimizer state for it.
            values, placement, replicas = chunk.held(name)
            parameter = LocalTensor(
                name=f"model.{rows.stored_name}", values=values, placement=placement, replicas=replicas
            )
            tensors.append(parameter)
            for kind, values in optimizer_state[name].items():
                state = LocalTensor(
                    name=f"optimizer.{kind}.{rows.stored_name}",
                    values=values.movedim(0, rows.dim),
                    placement=rows.placement,
                    replicas=rows.replicas,
                    if_missing="weights" if kind in (TRAINING_KIND, "master") else "fail",
                )
                tensors.append(state)
    # Optimizer state that comes with its own name and placement.
    return tensors + [
        LocalTensor(
            name=f"optimizer.{placed.name}",
            values=placed.values,
            placement=placed.placement,
            replicas=placed.replicas,
            if_missing="zeros" if placed.is_optional else "fail",
        )
        for placed in optimizer.placed_state()
    ]


def local_state(
    chunks: Iterable[GradientBuckets], kind: str, state: Mapping[str, Tensor]
) -> list[LocalTensor]:
    """Return additional per-parameter state, such as a moving average, named ``optimizer.<kind>.…``.

    The state is loaded as zeros from a checkpoint that lacks it.
    """
    return [
        LocalTensor(
            name=f"optimizer.{kind}.{rows.stored_name}",
            values=state[name].movedim(0, rows.dim),
            placement=rows.placement,
            replicas=rows.replicas,
            if_missing="zeros",
        )
        for chunk in chunks
        for name, rows in chunk.rows.items()
    ]


def local_buffers(chunks: Iterable[nn.Module], layout: Layout) -> list[LocalTensor]:
    """Return the persistent buffers of one rank's layers, named ``model.…``.

    A buffer is identical on all ranks that hold it.
    """
    return [
        LocalTensor(
            name=f"model.{name}",
            values=buffer,
            placement=replace(Placement.whole(*buffer.shape), is_owner=layout.tp.rank == 0),
            replicas=layout.data,
        )
        for chunk in chunks
        for name, buffer in chunk.named_buffers()
        if _is_persistent(chunk, name)
    ]


def _is_persistent(chunk: nn.Module, name: str) -> bool:
    module_name, _, buffer_name = name.rpartition(".")
    return buffer_name in chunk.get_submodule(module_name).state_dict(keep_vars=True)


def tensors_to_write(held: Sequence[LocalTensor]) -> list[LocalTensor]:
    """Return the tensors that this rank writes, balancing the bytes within each replica group.

    All ranks of a group hold the same names, so they agree without communicating.
    """
    assigned: list[LocalTensor] = []
    by_group: dict[tuple[int, ...], list[LocalTensor]] = defaultdict(list)
    for tensor in held:
        if tensor.placement.is_owner and tensor.values.numel():
            by_group[tensor.replicas.ranks].append(tensor)
    for tensors in by_group.values():
        # Greedy assignment: the largest tensor first, each to the rank that has the fewest bytes so far.
        bytes_by_rank = [0] * tensors[0].replicas.size
        for tensor in sorted(tensors, key=lambda tensor: (-tensor.values.nbytes, tensor.name)):
            writer = bytes_by_rank.index(min(bytes_by_rank))
            bytes_by_rank[writer] += tensor.values.nbytes
            if writer == tensor.replicas.rank:
                assigned.append(tensor)
    return assigned


def boxes_of(held: Iterable[LocalTensor], *, copy: bool) -> dict[str, Box]:
    """Return a rank's tensors by name, each with its position in the global tensor.

    With ``copy``, the values are copied to host memory, so that training can continue during the save.
    """
    return {
        item.name: Box(
            values=item.values.detach().to("cpu", copy=True).contiguous() if copy else item.values.detach(),
            offset=item.placement.offset,
            global_shape=item.placement.shape,
        )
        for item in held
    }


class BackgroundWriter:
    """Runs one function at a time in a background thread. ``check`` and ``wait`` re-raise its error."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def start(self, work: Callable[[], None]) -> None:
        """Start a function in the thread. The caller must have waited for the previous function."""
        assert self._thread is None
        # A daemon thread, so that a failing process can exit without waiting for dead ranks.
        self._thread = threading.Thread(target=self._run, args=(work,), name="checkpoint", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Raise the error of finished work, if any, without blocking."""
        if self._thread is not None and not self._thread.is_alive():
            self.wait()

    def wait(self) -> None:
        """Wait for the running function, and raise its error if it has failed."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        error, self._error = self._error, None
        if error is not None:
            raise error

    def settle(self, *, timeout_seconds: float) -> None:
        """Wait a bounded time for running work, without raising its error."""
        if self._thread is not None:
            self._thread.join(timeout_seconds)

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # re-raised in the training thread
            self._error = error


class ShardMarkers:
    """Marker files through which each rank's writer thread reports its shard to rank 0.

    The threads cannot use collectives, because the training loop is using them. A marker lists each distinct
    index entry once, with the names of all tensors that share it. Otherwise rank 0 would have to parse an
    entry for every box of the checkpoint.

    Args:
        folder_url: the checkpoint's folder.
        token: identifies this save, so that markers of earlier attempts are ignored.
        world_size: number of ranks.
    """

    def __init__(self, folder_url: str, token: int, world_size: int) -> None:
        self._folder = folder_url
        self._prefix = f"written-{token:016x}-"
        self._world_size = world_size

    def put(self, rank: int, entry: Mapping[str, Any]) -> None:
        """Write the marker that reports a rank's shard as written. Raises StorageError on failure."""
        # Group the tensors' names by their index entry, as pairs of (entry, names).
        groups: dict[str, tuple[Any, list[str]]] = {}
        for name, tensor_entry in entry["tensors"].items():
            _, names = groups.setdefault(repr(tensor_entry), (tensor_entry, []))
            names.append(name)
        marker = {**entry, "tensors": list(groups.values())}
        storage.write_atomic(self._url(rank), storage.dump_json(marker), durable=False)

    def collect(self, *, timeout_seconds: float) -> list[dict[str, Any]]:
        """Wait for the markers of all ranks, remove them, and return their entries in rank order.

        Raises:
            StorageError: timeout; the message names the missing ranks.
        """
        deadline = time.monotonic() + timeout_seconds
        pause = 0.005
        while missing := self._missing():
            if time.monotonic() > deadline:
                raise StorageError(
                    "not all ranks have written their part of a checkpoint",
                    where=self._folder,
                    expected=f"markers of {self._world_size} ranks within {timeout_seconds:g} s",
                    got=f"missing: rank {', '.join(map(str, missing))}",
                    fix="check the missing ranks' logs; the previous checkpoint is intact",
                )
            time.sleep(pause)
            pause = min(1.0, 1.5 * pause)
        entries = [self._read(rank) for rank in range(self._world_size)]
        markers = [name for name in storage.list_names(self._folder) if name.startswith("written-")]
        Remover(self._folder, CHECKPOINT_FILE, is_state=True).remove_all(markers)
        return entries

    def _read(self, rank: int) -> dict[str, Any]:
        """Read a rank's marker, and expand it into the entry that was passed to ``put``."""
        marker = storage.read_json(self._url(rank))
        return {
            **marker,
            "tensors": {name: tensor_entry for tensor_entry, names in marker["tensors"] for name in names},
        }

    def _missing(self) -> list[int]:
        present = set(storage.list_names(self._folder))
        return [rank for rank in range(self._world_size) if self._name(rank) not in present]

    def _name(self, rank: int) -> str:
        return f"{self._prefix}{rank:05d}.json"

    def _url(self, rank: int) -> str:
        return storage.join(self._folder, self._name(rank))


def prune(root_url: str, *, keep: int, keep_every_steps: int, roll_back_every_steps: int = 0) -> None:
    """Remove old checkpoints and the leftovers of interrupted saves.

    Only steps before the newest complete checkpoint are removed. Keeps the newest ``keep`` checkpoints, all
    at multiples of ``keep_every_steps``, and the newest at a multiple of ``roll_back_every_steps``. An
    interval of 0 disables its rule. Checkpoints with a hold (see ``run_folder.holds``) are kept too.

    Raises:
        StorageError: a folder cannot be listed. Nothing is removed then.
    """
    complete_steps = list_steps(root_url)
    rollback_steps = multiples(complete_steps, roll_back_every_steps)
    kept = set(complete_steps[-keep:]) | set(rollback_steps[-1:])
    all_steps = list_steps(root_url, complete=False)
    kept |= set(multiples(all_steps, keep_every_steps))  # even if their index cannot be seen right now
    for step in all_steps:
        is_superseded = bool(complete_steps) and step < complete_steps[-1]
        # The holds are read last, since a reader may place one at any moment.
        if step not in kept and is_superseded and step not in read_holds(root_url):
            with contextlib.suppress(FileNotFoundError):
                tensor_files.remove(step_folder(root_url, step))


def multiples(steps: Iterable[int], every_steps: int) -> list[int]:
    """Return the steps that are multiples of ``every_steps``, or no steps if it is 0."""
    return [step for step in steps if every_steps and step % every_steps == 0]


def adopt_checkpoint(task: Task, folder: str, port: str) -> None:
    """Publish a checkpoint within the job's folder as the job's output ``port``."""
    opened = tensor_files.open_folder(folder)
    for name, url in opened.files.items():
        task.adopt(url, f"{port}/{name}", sha256=opened.sha256_of(name))


def adopt_kept(task: Task, root_url: str, steps: Sequence[int]) -> None:
    """Publish the checkpoints of these steps as the job's output ``checkpoints``.

    The output also refers to the permanent checkpoints that the run saved in earlier folders of the same job.
    """
    if not steps:
        return
    earlier = TrainingHistory(JobFolder(task.job_url)).own_checkpoints
    folders = {
        saved.step: saved.url for saved in earlier if saved.is_periodic and saved.folder.url != task.job_url
    }
    folders |= {step: step_folder(root_url, step) for step in steps}
    for step in sorted(folders):
        adopt_checkpoint(task, folders[step], step_folder("checkpoints", step))
