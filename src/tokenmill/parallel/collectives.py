"""Process groups and their collectives. This is the only module that calls torch.distributed.

A job connects its ranks by entering a ``World``, takes a ``Group`` for each mesh axis from it, and passes
that group to the functions here. In a group of one rank they need no connection. A function named ``start_*``
is asynchronous and returns a handle with a ``wait`` method.

The letters in the docstrings say how a value is distributed over the ranks, following ``spmd_types``. I is
invariant (equal on all ranks), V is varying (different on each rank), and P is partial (still to be summed).

Every collective raises GangError if a rank is lost. ``to`` and ``source`` are ranks within the group.

Under NCCL, a collective and its ``wait`` only order the GPU's streams, and the host runs ahead until it reads
a value. To synchronize file access or clocks between ranks, use ``barrier`` or ``gather_objects``, which
block the host.
"""

import contextlib
import datetime
import functools
import os
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, distributed

from tokenmill.base import system
from tokenmill.base.internals import has_internal
from tokenmill.errors import GangError
from tokenmill.executors.gangs.ending import record_error
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.messages import decode_message, encode_message
from tokenmill.parallel.own_time import OwnTime
from tokenmill.parallel.rendezvous import wait_for_ranks

# Newer torch versions have renamed these, and warn about the old names.
_ALL_GATHER: Any = getattr(distributed, "all_gather_single", None) or distributed.all_gather_into_tensor
_REDUCE_SCATTER: Any = (
    getattr(distributed, "reduce_scatter_single", None) or distributed.reduce_scatter_tensor
)
_SHORT_DTYPES = (torch.bfloat16, torch.float16)


@dataclass(frozen=True, kw_only=True)
class Group:
    """A process group, seen from one of its ranks."""

    rank: int
    """Rank within the group."""
    ranks: tuple[int, ...]
    """The global ranks of the group's members, in order."""
    device: torch.device
    """This rank's device."""
    handle: Any = None
    """The torch.distributed process group. None for a group of one rank."""
    own_time: OwnTime = field(default_factory=lambda: OwnTime(torch.device("cpu")), compare=False)
    """This rank's timer, to which collectives report how long they waited. All groups of a world share it."""

    @property
    def size(self) -> int:
        """Number of ranks."""
        return len(self.ranks)


def alone(device: torch.device) -> Group:
    """Return a group of just this rank, which needs no connection."""
    return Group(rank=0, ranks=(0,), device=device)


@dataclass(frozen=True, kw_only=True)
class PendingCollective:
    """An asynchronous collective in flight."""

    work: Any
    """The work handle of torch.distributed. None if there is nothing to wait for."""
    where: str
    """Operation and rank, for error messages."""
    own_time: OwnTime | None = None

    def wait(self) -> None:
        """Wait for the collective to finish. Raises GangError if a rank is lost."""
        if self.work is None:
            return
        if torch.compiler.is_compiling():  # the timer must really run, so torch.compile must not trace it
            torch.compiler.disable(PendingCollective._wait)(self)  # type: ignore[no-untyped-call]  # torch's
        else:
            self._wait()

    def _wait(self) -> None:
        start = self.own_time.begin_wait() if self.own_time else None
        with _as_gang_error(self.where):
            self.work.wait()
        if self.own_time:
            self.own_time.end_wait(start)

    @property
    def is_done(self) -> bool:
        """Whether ``wait`` would return at once. Note that gloo does not report completed sends."""
        if self.work is None:
            return True
        with _as_gang_error(self.where):
            return bool(self.work.is_completed())


class Store:
    """A TCP key-value store through which the ranks of a job find each other.

    Args:
        host: the address on which rank 0 listens.
        port: its port. With 0, rank 0 takes a free port.
        world_size: number of ranks.
        is_server: true on rank 0.
        timeout_seconds: how long to wait for the other ranks.
        is_private: listen only on ``host``. By default torch's server listens on every interface.

    Raises:
        GangError: the server does not respond.
        OSError: a private server cannot bind its address.

    Attributes:
        port: the port in use.
    """

    def __init__(
        self,
        *,
        host: str,
        port: int,
        world_size: int,
        is_server: bool,
        timeout_seconds: float,
        is_private: bool = False,
    ) -> None:
        descriptor = None
        if is_server and is_private:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listening = socket.create_server((host, port), family=family, backlog=socket.SOMAXCONN)
            port = listening.getsockname()[1]
            descriptor = listening.detach()
        with _as_gang_error(f"rendezvous at {host}:{port}"):
            self.handle: Any = distributed.TCPStore(  # type: ignore[attr-defined]  # torch exports it by *
                host,
                port,
                world_size,
                is_server,
                timeout=datetime.timedelta(seconds=timeout_seconds),
                wait_for_workers=False,
                master_listen_fd=descriptor,
            )
        self.port = int(self.handle.port)
        self._where = f"rendezvous on port {self.port}"

    def count(self, key: str, amount: int = 0) -> int:
        """Add to a counter that all ranks share, and return its value."""
        with _as_gang_error(self._where):
            return int(self.handle.add(key, amount))

    def arrive(self, rank: int) -> None:
        """Register a rank as present. Repeated calls for the same rank count once."""
        if self.count(f"arrived/{rank}", 1) == 1:
            self.count("arrived", 1)

    def meet(
        self, rank: int, world_size: int, *, timeout_seconds: float, check: Callable[[], None] = lambda: None
    ) -> None:
        """Register this rank and wait for all others, calling ``check`` while waiting.

        Raises:
            GangError: some ranks did not arrive in time. The error names them.
        """
        self.arrive(rank)
        wait_for_ranks(self.count, rank, world_size, timeout_seconds=timeout_seconds, check=check)


class FileStore(Store):
    """A file-based store for the ranks of a single node, which opens no port.

    The file may be unlinked once all ranks have opened it.

    Raises:
        OSError: this process does not see the file, or it belongs to another user.
    """

    def __init__(self, path: str, *, timeout_seconds: float) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        if os.fstat(descriptor).st_uid != os.geteuid():
            os.close(descriptor)
            raise PermissionError(f"{path} belongs to another user")
        self.port = 0
        self._where = f"rendezvous in {path}"
        # torch reopens the path for every operation, and for the last time in a destructor that runs at an
        # unknown moment. So the descriptor is never closed, since its number could be reused for another
        # file.
        with _as_gang_error(self._where):
            self.handle = distributed.FileStore(system.descriptor_path(descriptor))  # type: ignore[attr-defined]
        self.handle.set_timeout(datetime.timedelta(seconds=timeout_seconds))


class World:
    """The connection of all ranks of a job, from which groups are made. Use it as a context manager.

    Args:
        rank: this process's global rank.
        mesh: the arrangement of the ranks along the parallel axes.
        device: this rank's device.
        store: the rendezvous store. None for a world of one rank.
        timeout_seconds: how long a collective may take.

    Raises:
        GangError: a rank did not join.

    Attributes:
        everyone: the group of all ranks.
    """

    def __init__(
        self, *, rank: int, mesh: Mesh, device: torch.device, store: Store | None, timeout_seconds: float
    ) -> None:
        self.rank = rank
        self.mesh = mesh
        self.device = device
        self._connected = mesh.world_size > 1
        self._timeout = datetime.timedelta(seconds=timeout_seconds)
        self._handles: dict[tuple[tuple[int, ...], ...], Any] = {}
        if self._connected:
            assert store is not None
            store.meet(rank, mesh.world_size, timeout_seconds=timeout_seconds)
            with _as_gang_error(f"rank {rank} of {mesh.world_size} waiting for the others"):
                distributed.init_process_group(
                    "nccl" if device.type == "cuda" else "gloo",
                    store=store.handle,
                    rank=rank,
                    world_size=mesh.world_size,
                    timeout=self._timeout,
                    device_id=device if device.type == "cuda" else None,
                    pg_options=_nccl_options(self._timeout) if device.type == "cuda" else None,
                )
        ranks = tuple(range(mesh.world_size))
        handle = distributed.group.WORLD if self._connected else None
        self.everyone = Group(rank=rank, ranks=ranks, device=device, handle=handle, own_time=OwnTime(device))

    def group(self, axes: Sequence[str]) -> Group:
        """Return this rank's group along ``axes``. All ranks must make the same calls in the same order."""
        return self.pick(self.mesh.groups(axes))

    def expert_group(self) -> Group:
        """Return this rank's expert-parallel group, over which the experts are sharded."""
        return self.pick(self.mesh.expert_groups())

    def pick(self, groups: Sequence[tuple[int, ...]], *, is_new: bool = False) -> Group:
        """Return this rank's group in a partition of all ranks.

        All ranks must make the same calls in the same order. Equal partitions share their communicators, each
        of which costs time and memory on a GPU. With ``is_new``, the group gets a new communicator, even if
        it spans the whole world.
        """
        own_ranks = next(ranks for ranks in groups if self.rank in ranks)
        # The branch taken must not depend on this rank. All ranks take part in creating groups, even those
        # that end up alone.
        partition = tuple(sorted(groups))
        if len(partition) == self.mesh.world_size:  # every rank is alone
            handle = None
        elif is_new:
            handle = self._split(partition)
        elif len(partition) == 1:  # one group holds all ranks
            handle = self.everyone.handle
        else:
            if partition not in self._handles:
                self._handles[partition] = self._split(partition)
            handle = self._handles[partition]
        handle = handle if len(own_ranks) > 1 else None
        return replace(self.everyone, rank=own_ranks.index(self.rank), ranks=own_ranks, handle=handle)

    def _split(self, groups: Sequence[tuple[int, ...]]) -> Any:
        """Create the process groups of a partition, and return this rank's."""
        with _as_gang_error(f"rank {self.rank} of {self.mesh.world_size} creating its process groups"):
            if distributed.get_backend() == "nccl":
                # One ncclCommSplit of the world makes all groups, whereas new_group needs a call for each.
                # Lone ranks get a group too, since torch derives the names of later groups from how many
                # groups a rank has.
                return distributed.split_group(split_ranks=list(map(list, groups)), timeout=self._timeout)
            handle_by_ranks = {
                ranks: distributed.new_group(list(ranks), timeout=self._timeout)
                for ranks in groups
                if len(ranks) > 1
            }
        return next((handle for ranks, handle in handle_by_ranks.items() if self.rank in ranks), None)

    def abort(self) -> None:
        """Abort the collectives that wait for a lost rank. This may be called from any thread.

        NCCL would otherwise spin until the timeout. Gloo needs no abort, since it notices a closed
        connection.
        """
        if self._connected and distributed.is_initialized() and distributed.get_backend() == "nccl":
            self._connected = False
            if has_internal("torch.distributed.distributed_c10d._abort_process_group"):
                distributed.distributed_c10d._abort_process_group()

    def __enter__(self) -> "World":
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Disconnect from the other ranks.

        After an error NCCL is left connected, since its teardown would wait for the other ranks. The worker
        then ends the process. See ``executors.gangs.ending``.
        """
        if not self._connected:
            return
        if kind is not None:
            self._leave_after(sys.exception())
            return
        try:
            barrier(self.everyone)
        except BaseException as error:
            self._leave_after(error)
            raise
        with _as_gang_error(f"rank {self.rank} disconnecting"):
            distributed.destroy_process_group()

    def _leave_after(self, error: BaseException | None) -> None:
        # Record the error before disconnecting, since a peer that loses this rank ends the whole gang.
        record_error(error)
        if distributed.get_backend() != "nccl":
            with contextlib.suppress(RuntimeError):  # a broken connection must not replace the cause
                distributed.destroy_process_group()


def _nccl_options(timeout: datetime.timedelta) -> Any:
    """Return options that give NCCL's streams high priority. Groups that are split off inherit them.

    Otherwise a matmul that is launched next may fill the GPU first, and nothing overlaps (pytorch#143890).
    """
    options = distributed.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    if hasattr(options, "_timeout"):  # torch sets this too, but warns if it had a different value
        options._timeout = timeout
    return options


def all_reduce(tensor: Tensor, group: Group, *, operation: str = "sum") -> Tensor:
    """Reduce a tensor in place and return it: P → I. ``operation`` is ``sum``, ``max`` or ``min``."""
    start_all_reduce(tensor, group, operation=operation).wait()
    return tensor


def start_all_reduce(tensor: Tensor, group: Group, *, operation: str = "sum") -> PendingCollective:
    """Start an ``all_reduce``. The tensor must not be touched before ``wait``."""
    ops = {"sum": distributed.ReduceOp.SUM, "max": distributed.ReduceOp.MAX, "min": distributed.ReduceOp.MIN}
    return _begin(
        operation,
        group,
        lambda: distributed.all_reduce(tensor, ops[operation], group=group.handle, async_op=True),
    )


def start_all_gather(
    tensor: Tensor, output: Tensor, group: Group, *, sizes: Sequence[int] | None = None
) -> PendingCollective:
    """Start concatenating the tensors of all ranks along dim 0 into ``output``: V → I.

    Both tensors must be contiguous and stay untouched until ``wait``. ``sizes`` gives each rank's number of
    rows. By default all ranks have equally many.
    """
    if group.size == 1:
        output.copy_(tensor)
    elif sizes is not None and len(set(sizes)) > 1:  # gloo gathers only equal parts, so broadcast each part
        parts = torch.split(output, list(sizes))
        parts[group.rank].copy_(tensor)
        works = [
            _launch("gather", group, functools.partial(_broadcast_async, part, group, source)).work
            for source, part in enumerate(parts)
            if part.numel()
        ]
        return _begin("gather", group, lambda: _Works(works))
    return _begin("gather", group, lambda: _ALL_GATHER(output, tensor, group=group.handle, async_op=True))


def all_gather(tensor: Tensor, group: Group, *, sizes: Sequence[int] | None = None) -> Tensor:
    """Return the tensors of all ranks, concatenated along dim 0. See ``start_all_gather`` for ``sizes``."""
    num_rows = sum(sizes) if sizes is not None else tensor.shape[0] * group.size
    output = tensor.new_empty((num_rows, *tensor.shape[1:]))
    start_all_gather(tensor.contiguous(), output, group, sizes=sizes).wait()
    return output


def start_reduce_scatter(
    tensor: Tensor, output: Tensor, group: Group, *, sizes: Sequence[int] | None = None
) -> PendingCollective:
    """Start to sum ``tensor`` over the ranks and write this rank's rows of the sum to ``output``: P → V.

    ``tensor`` has the same shape on every rank. Otherwise the arguments are as in ``start_all_gather``.
    """
    if group.size == 1:
        output.copy_(tensor)
    elif group.device.type == "cpu" and distributed.get_backend() == "gloo":
        return _begin("reduce_scatter", group, lambda: _GlooReduceScatter(tensor, output, group, sizes))
    if sizes is not None and len(set(sizes)) > 1:
        parts = list(torch.split(tensor, list(sizes)))
        return _begin(
            "reduce_scatter",
            group,
            lambda: distributed.reduce_scatter(output, parts, group=group.handle, async_op=True),
        )
    return _begin(
        "reduce_scatter", group, lambda: _REDUCE_SCATTER(output, tensor, group=group.handle, async_op=True)
    )


def reduce_scatter(tensor: Tensor, group: Group, *, sizes: Sequence[int] | None = None) -> Tensor:
    """Sum a tensor over the ranks, and return this rank's rows of the sum.

    The arguments are as in ``start_reduce_scatter``.
    """
    num_rows = sizes[group.rank] if sizes is not None else tensor.shape[0] // group.size
    output = tensor.new_empty((num_rows, *tensor.shape[1:]))
    start_reduce_scatter(tensor.contiguous(), output, group, sizes=sizes).wait()
    return output


def all_to_all(
    tensor: Tensor, group: Group, *, sent: Sequence[int] | None = None, received: Sequence[int] | None = None
) -> Tensor:
    """Send rows to every rank and return the rows received, both in rank order: V → V.

    ``sent`` and ``received`` have the number of rows for and from each rank; by default they are equal.
    """
    output, pending = start_all_to_all(tensor.contiguous(), group, sent=sent, received=received)
    pending.wait()
    return output


def start_all_to_all(
    tensor: Tensor, group: Group, *, sent: Sequence[int] | None, received: Sequence[int] | None
) -> tuple[Tensor, PendingCollective]:
    """Start an ``all_to_all`` of a contiguous tensor, and return the output tensor and a handle.

    Neither the input nor the output may be used before ``wait``.
    """
    num_rows = sum(received) if received is not None else tensor.shape[0]
    output = tensor.new_empty((num_rows, *tensor.shape[1:]))
    if group.size == 1:
        output.copy_(tensor)
    input_splits = None if sent is None else list(sent)
    output_splits = None if received is None else list(received)
    return output, _begin(
        "all_to_all",
        group,
        lambda: distributed.all_to_all_single(
            output, tensor, output_splits, input_splits, group=group.handle, async_op=True
        ),
    )


def start_batched(tensor: Tensor, output: Tensor, group: Group) -> PendingCollective:
    """Start an all-gather of [B, n, ...] into [B, ranks · n, ...], or the reverse reduce-scatter.

    The shapes decide which of the two it is. Each of the B rows gets its own collective, and NCCL runs them
    all as one kernel. A single collective would need transposed copies before and after it. Both tensors must
    be contiguous.
    """
    is_gather = output.shape[1] > tensor.shape[1]
    collective = _ALL_GATHER if is_gather else _REDUCE_SCATTER

    def coalesce() -> _Works:
        if not has_internal("torch.distributed.distributed_c10d._coalescing_manager"):
            pairs = zip(output, tensor, strict=True)
            return _Works([collective(*pair, group=group.handle, async_op=True) for pair in pairs])
        with distributed.distributed_c10d._coalescing_manager(group.handle, async_ops=True) as manager:
            for result, row in zip(output, tensor, strict=True):
                collective(result, row, group=group.handle, async_op=True)
        return _Works(manager.works)

    return _begin("gather" if is_gather else "reduce_scatter", group, coalesce)


def start_send(tensor: Tensor, group: Group, *, to: int, tag: int = 0) -> PendingCollective:
    """Start sending a contiguous tensor to another rank. Keep it alive and untouched until ``wait``.

    ``tag`` distinguishes the messages between two ranks. NCCL ignores it, so there they must be sent and
    received in the same order.
    """
    return _launch(
        f"send {tag} to {group.ranks[to]}",
        group,
        lambda: distributed.isend(tensor, group.ranks[to], group=group.handle, tag=tag),
    )


def start_receive(tensor: Tensor, group: Group, *, source: int, tag: int = 0) -> PendingCollective:
    """Start receiving a tensor in place from another rank. ``tag`` is as in ``start_send``."""
    return _launch(
        f"receive {tag} from {group.ranks[source]}",
        group,
        lambda: distributed.irecv(tensor, group.ranks[source], group=group.handle, tag=tag),
    )


def start_exchange(
    sent: Sequence[Tensor], received: Sequence[Tensor], group: Group, *, to: int, source: int
) -> PendingCollective:
    """Start one ring step: send tensors to one rank and receive equally many, in place, from another.

    All tensors must be contiguous and stay alive and untouched until ``wait``. The operations are batched,
    because NCCL may deadlock if every rank sends before it receives.
    """
    if group.size == 1:
        for target, values in zip(received, sent, strict=True):
            target.copy_(values)

    def batch() -> "_Works":
        operations = [
            distributed.P2POp(distributed.isend, tensor, group.ranks[to], group.handle, tag)
            for tag, tensor in enumerate(sent)
        ]
        operations += [
            distributed.P2POp(distributed.irecv, tensor, group.ranks[source], group.handle, tag)
            for tag, tensor in enumerate(received)
        ]
        return _Works(distributed.batch_isend_irecv(operations))

    return _begin("exchange", group, batch)


def broadcast(tensor: Tensor, group: Group, *, source: int = 0) -> Tensor:
    """Overwrite a tensor with that of rank ``source``, which has the same shape: V → I."""
    _begin("broadcast", group, functools.partial(_broadcast_async, tensor, group, source)).wait()
    return tensor


def gather_objects(value: Any, group: Group) -> list[Any]:
    """Return the plain Python values of all ranks, in rank order, on every rank.

    Nothing is pickled. See ``messages`` for the encoding.
    """
    if group.size == 1:
        return [value]
    own_message = encode_message(value)
    start = group.own_time.begin_wait()
    # An aborted gather leaves garbage, whose decoding raises ValueError.
    with _as_gang_error(_where("gather", group), ValueError):
        result = [decode_message(message) for message in _gather_bytes(own_message, group)]
    group.own_time.end_wait(start)
    return result


def _gather_bytes(data: bytes, group: Group) -> list[bytes]:
    """Return the bytes of all ranks, in rank order. Their lengths may differ."""

    def gather(tensor: Tensor) -> Tensor:
        output = torch.empty(group.size * len(tensor), dtype=tensor.dtype, device=group.device)
        _ALL_GATHER(output, tensor.to(group.device), group=group.handle)
        return output.cpu()

    # Gather the lengths first, and then the data, padded to the greatest length.
    sizes = gather(torch.tensor([len(data)], device="cpu")).tolist()
    if sizes[group.rank] != len(data):
        raise ValueError("the gather was aborted")
    padded = torch.frombuffer(bytearray(data.ljust(max(sizes))), dtype=torch.uint8)
    rows = gather(padded).view(group.size, -1).numpy()
    return [row[:size].tobytes() for row, size in zip(rows, sizes, strict=True)]


def barrier(group: Group) -> None:
    """Block the host until all ranks of a group have called this function."""
    if group.size > 1:
        total = all_reduce(torch.zeros(1, device=group.device), group)
        with _as_gang_error(_where("barrier", group)):
            total.item()


class _Works:
    """Several work handles of torch.distributed, which can be waited for as one."""

    def __init__(self, works: Sequence[Any]) -> None:
        self._works = works

    def wait(self) -> None:
        for work in self._works:
            work.wait()

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)


class _GlooReduceScatter:
    """The work handle of a reduce-scatter that is made of an all-to-all and a local sum.

    Gloo's own reduce-scatter is an all-reduce, which sends twice the necessary bytes. Here each rank sends
    every other rank only that rank's rows. ``wait`` adds the received parts in rank order and in at least
    float32, so the result depends neither on timing nor on the position of a value in the tensor.
    """

    def __init__(self, tensor: Tensor, output: Tensor, group: Group, sizes: Sequence[int] | None) -> None:
        self._output = output
        received = output.new_empty((group.size * len(output), *output.shape[1:]))
        self._parts = list(received.view(group.size, *output.shape))
        self._work: Any = distributed.all_to_all_single(
            received,
            tensor,
            None if sizes is None else [len(output)] * group.size,
            None if sizes is None else list(sizes),
            group=group.handle,
            async_op=True,
        )

    def wait(self) -> None:
        if self._work is None:  # a second call must not overwrite the output again
            return
        self._work.wait()
        *parts, last_part = self._parts
        with torch.no_grad():
            total = parts[0].to(torch.float32) if last_part.dtype in _SHORT_DTYPES else parts[0]
            for part in parts[1:]:
                total.add_(part)
            torch.add(total, last_part, out=self._output)
        # Free the received parts now, since a caller may keep this handle until its next step.
        self._work = None
        self._parts = []

    def is_completed(self) -> bool:
        return self._work is None or bool(self._work.is_completed())


def _where(kind: str, group: Group) -> str:
    return f"{kind} over {group.size} ranks, rank {group.rank}"


def _begin(kind: str, group: Group, call: Callable[[], Any]) -> PendingCollective:
    """Start a collective. If the fast path ``overlap`` is off, also wait for it."""
    pending = _launch(kind, group, call)
    if pending.work is None or is_on("overlap"):
        return pending
    pending.wait()
    return PendingCollective(work=None, where=pending.where)


def _launch(kind: str, group: Group, call: Callable[[], Any]) -> PendingCollective:
    """Start a communication operation, with errors turned into GangError. A no-op for a group of one.

    ``start_send`` and ``start_receive`` call this function directly instead of ``_begin``, because only their
    caller knows when waiting for them cannot deadlock.
    """
    where = _where(kind, group)
    if group.size == 1:
        return PendingCollective(work=None, where=where)
    with _as_gang_error(where):
        return PendingCollective(work=call(), where=where, own_time=group.own_time)


def _broadcast_async(tensor: Tensor, group: Group, source: int) -> Any:
    return distributed.broadcast(tensor, group.ranks[source], group=group.handle, async_op=True)


def _is_own_fault(error: Exception) -> bool:
    """Return whether an error in a collective comes from this rank's GPU rather than from a lost peer."""
    is_gpu_error = isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError)
    return is_gpu_error or "ncclUnhandledCudaError" in str(error)


@contextlib.contextmanager
def _as_gang_error(where: str, *also: type[Exception]) -> Iterator[None]:
    """Turn communication errors in a block into GangError. ``also`` lists further error types to convert."""
    # torch's DistErrors are RuntimeErrors
    error_types: tuple[type[Exception], ...] = (RuntimeError, ConnectionError, TimeoutError, EOFError, *also)
    try:
        yield
    except error_types as error:
        if _is_own_fault(error):
            raise
        first_line, _, later_lines = str(error).partition("\n")
        reason = later_lines.partition("Last error:\n")[2].partition("\n")[0]  # NCCL's own description
        raise GangError(
            "lost contact with the other ranks",
            where=where,
            got=f"{first_line} {reason}".strip() or type(error).__name__,
            fix="check the other ranks' logs: the first error there is the cause",
            # Gloo has no exception class for its timeouts.
            tag="no_answer" if "Timed out waiting" in first_line else "",
        ) from error
