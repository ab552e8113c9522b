"""Load a model on ``tp`` tensor parallel ranks of this machine, with one GPU each.

The Python API and the batch job call ``open_ranks``. The calling process is rank 0, and starts the others:

    with open_ranks(load, config) as ranks, ranks.batcher(max_rows=64) as batcher:
        batcher.add(request); batcher.step()

With a ``tp`` of 1, no process is started. The other ranks enter a collective only after a message from
rank 0, so neither slow loading nor idle time can hit a collective's timeout.
"""

import contextlib
import functools
import logging
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import torch

from tokenmill.base.environment import LOOPBACK_SOCKETS, set_defaults, unset_defaults
from tokenmill.errors import ConfigError
from tokenmill.executors.gangs.ending import record_error, recording_errors
from tokenmill.executors.gangs.nccl_log import capture_nccl_log
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import resolve_engine
from tokenmill.inference.generation.batching import Batcher, Draft
from tokenmill.inference.loading import LoadedModel
from tokenmill.inference.ranks.lockstep import LeadingBatcher, follow, naming_lost_rank
from tokenmill.inference.ranks.rank_processes import LeaderLink, RankProcesses
from tokenmill.inference.speculative.throttle import Clock
from tokenmill.kernels.checking.fast_paths import FastPath, off_now, turn_off
from tokenmill.parallel.collectives import FileStore, Store, World, barrier
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.rendezvous import store_file

ModelLoader = Callable[[EngineConfig, World | None], tuple[LoadedModel, Draft | None]]
"""A function that loads a rank's shard of a model, and the draft for speculative decoding.

Every rank calls it, so it must be picklable.
"""
_TIMEOUT_SECONDS = 600.0
"""Timeout of a collective. It is long because one rank may compile kernels while the others wait."""
_ABORT_SECONDS = 10.0
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ModelRanks:
    """Rank 0's shard of a model, its draft, and the processes of the other ranks, if there are any."""

    model: LoadedModel
    draft: Draft | None
    others: RankProcesses | None = None

    @contextlib.contextmanager
    def batcher(self, *, max_rows: int, clock: Clock = "auto") -> Iterator[Batcher]:
        """Open a new batcher on all ranks. Its KV cache is freed when the block ends.

        The arguments are those of ``Batcher``.

        Raises:
            GangError: a rank is lost.
        """
        if self.others is None:
            with Batcher(self.model.engine, max_rows=max_rows, draft=self.draft, clock=clock) as batcher:
                yield batcher
            return
        self.others.send(max_rows)
        with naming_lost_rank(self.others):
            leader = LeadingBatcher(
                self.model.engine, self.others, max_rows=max_rows, draft=self.draft, clock=clock
            )
        with leader, recording_errors():
            yield leader
            if leader.failure is not None:
                raise leader.failure
            self.others.send(None)


@contextlib.contextmanager
def open_ranks(load: ModelLoader, config: EngineConfig) -> Iterator[ModelRanks]:
    """Load a model on ``config.tp`` ranks, whose processes end with the block.

    After an error, the processes are killed. Errors of ``load`` propagate.

    Raises:
        ConfigError: there are too few GPUs, or the model cannot be sharded over them.
        GangError: a rank has failed or is lost.
    """
    config = resolve_engine(config)
    if config.tp == 1:
        yield ModelRanks(*load(config, None))
        return
    _check_gpus(config)
    set_defaults(LOOPBACK_SOCKETS)  # the other ranks inherit them
    others = RankProcesses(config.tp)
    has_ended_cleanly = False
    try:
        with store_file() as path:
            store = FileStore(path, timeout_seconds=_TIMEOUT_SECONDS)
            others.send(functools.partial(_run_rank, load, config, path, off_now()))
            others.meet()  # all ranks have opened the store
        with naming_lost_rank(others):
            world = _world(config, 0, store)
        with world, _aborting(world, others), naming_lost_rank(others):
            ranks = ModelRanks(*load(config, world), others)
            others.meet()  # all ranks have loaded the model
            yield ranks
            others.check()
            others.expect_end()
            others.send(None)
        has_ended_cleanly = True
    finally:
        unset_defaults(LOOPBACK_SOCKETS)
        others.close(at_once=not has_ended_cleanly)


@contextlib.contextmanager
def _aborting(world: World, others: RankProcesses) -> Iterator[None]:
    """Abort the collectives if a rank is lost or the block fails, so they do not wait for the timeout."""
    others.on_loss(lambda _: _abort(world))
    try:
        yield
    except BaseException as error:
        record_error(error)
        # Kill the ranks first, so that their failures after the abort are not reported as the cause.
        others.close(at_once=True)
        _abort(world)
        raise


def _abort(world: World) -> None:
    """Abort the collectives in a thread, with a timeout.

    NCCL may block even while aborting, and the original error still has to reach the user.
    """
    thread = threading.Thread(target=world.abort, name="abort", daemon=True)
    thread.start()
    thread.join(_ABORT_SECONDS)
    if thread.is_alive():
        _log.warning("NCCL has not aborted within %g s; restart this process to free its GPU", _ABORT_SECONDS)


def _run_rank(
    load: ModelLoader, config: EngineConfig, path: str, off: frozenset[FastPath], link: LeaderLink
) -> None:
    """Run a rank other than 0: load the model, then follow rank 0's batchers.

    ``path`` is the file of the ranks' rendezvous store, and ``off`` holds the fast paths that rank 0 has
    turned off. The function deliberately uses no ``with`` blocks, because cleanup after an error could wait
    for the other ranks.
    """
    turn_off(off)  # match rank 0, where the check of an earlier model may have turned off fast paths
    device = torch.device(config.device)
    if device.type == "cuda":
        config = resolve_engine(replace(config, device=f"cuda:{device.index + link.rank}"))
    torch.set_num_threads(max(config.num_threads, 1))
    store = FileStore(path, timeout_seconds=_TIMEOUT_SECONDS)
    link.meet()
    world = _world(config, link.rank, store)
    model, draft = load(config, world)
    link.meet()
    # Rank 0 sends ``max_rows`` for each batcher that it opens, and None when it is done.
    while (max_rows := link.receive()) is not None:
        batcher = Batcher(model.engine, max_rows=max_rows, draft=draft)
        follow(batcher, model, link)
        batcher.close()
    world.__exit__(None)


def _world(config: EngineConfig, rank: int, store: Store) -> World:
    """Connect this rank to the other tensor parallel ranks, and log what NCCL reports about its links."""
    mesh = Mesh(tp=config.tp)
    device = torch.device(config.device)
    with capture_nccl_log() if device.type == "cuda" else contextlib.nullcontext() as nccl_log:
        world = World(rank=rank, mesh=mesh, device=device, store=store, timeout_seconds=_TIMEOUT_SECONDS)
    if nccl_log:
        barrier(world.everyone)  # NCCL connects its links at the first collective
        logging.getLogger("tokenmill.inference").info("%s", nccl_log.read().describe(spans_nodes=False))
    return world


def _check_gpus(config: EngineConfig) -> None:
    device = torch.device(config.device)
    if device.type != "cuda":
        return
    count = torch.cuda.device_count() - device.index
    if count < config.tp:
        raise ConfigError(
            "too few GPUs for the tensor parallel ranks",
            where="--tp, engine.tp",
            expected=f"{config.tp} GPUs on this machine, one for each rank",
            got=f"{count}, counting from {device}",
            fix=f"use a smaller tp; in a job, --set jobs.JOB.resources.gpus={config.tp}",
        )
