"""Programs of ranks under NCCL's semantics, with faults that gloo alone forgives."""

import contextlib
import logging
import sys
from pathlib import Path
from unittest import mock

import torch
from saving_programs import IDENTITY
from tools.lib import parity_runs
from tools.lib.nccl_semantics import nccl_semantics
from tools.lib.runs import wait_until

from tokenmill.alignment import weights
from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel import collectives
from tokenmill.run_folder.files import checkpoint_index
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State
from tokenmill.training.checkpointing import checkpointer


def under_nccl(world, program, *arguments):
    with nccl_semantics():
        return program(world, *arguments)


def misuse(world, kind, fault):
    """Whether the result was NaN in flight, and the result."""
    group, peer = world.everyone, 1 - world.rank
    source, result = torch.full((1, 2), 1.0 + world.rank), torch.zeros(1, 2 if kind == "exchange" else 4)
    starts = {
        "gather": lambda: collectives.start_all_gather(source[0], result[0], group),
        "coalesced": lambda: collectives.start_batched(source, result, group),
        "exchange": lambda: collectives.start_exchange([source], [result], group, to=peer, source=peer),
    }
    with nccl_semantics():
        pending = starts[kind]()
        collectives.barrier(group)  # no rank fails before its peer has started
        was_nan = bool(result.isnan().all())
        if fault == "changed":
            source += 1
        if fault == "freed":
            source.untyped_storage().resize_(0)
        if fault != "never awaited":
            pending.wait()
        return was_nan, result[0].tolist()


def _unread_barrier(group):
    collectives.all_reduce(torch.zeros(1), group)


def finds_index(world, folder, writer, barrier):
    """Whether a checkpoint is complete after its save, if rank 0 lets rank 1 look first where it can."""
    looked, write_index = Path(folder, "looked"), tensor_files.write_index
    step_folder = checkpoint_index.step_folder(folder, 1)

    def write_late(*arguments, **options):
        wait_until(looked.exists, 0.1 if barrier == "sound" else 60, step=0.01)
        write_index(*arguments, **options)

    function = {"sound": collectives.barrier, "unread": _unread_barrier, "removed": lambda group: None}[
        barrier
    ]
    with (
        nccl_semantics(),
        mock.patch.object(tensor_files, "write_index", write_late),
        mock.patch.object(weights if writer == "weights" else checkpointer, "barrier", function),
    ):
        if writer == "weights":
            state = State(step=1, consumed_tokens=1, model={}, extra={})
            weights.write_weights([], step_folder, state, world.everyone)
        else:
            policy = checkpointer.SavePolicy(in_background=writer == "background")
            saver = checkpointer.Checkpointer(folder, IDENTITY, world.everyone, logging.getLogger(), policy)
            saver.save([], step=1, consumed_tokens=1)
            if policy.in_background:
                saver.finish()
        is_there = Path(step_folder, INDEX_NAME).exists()
        looked.touch()
    return is_there


def leave_alone(world):
    """Rank 1 leaves its world with an error while rank 0 is in a collective; a teardown would raise."""
    with nccl_semantics():
        if world.rank == 1:
            with contextlib.suppress(ValueError), world:
                raise ValueError
        collectives.barrier(world.everyone)


def train_without_wait(world, model, parallel, removed):
    """Train with the ``wait`` of one line removed; return the lines that wait."""
    lines, wait = set(), collectives.PendingCollective.wait

    def wait_unless_removed(self):
        caller = sys._getframe(1)
        line = f"{Path(caller.f_code.co_filename).name}:{caller.f_lineno}"
        if self.work is not None:
            lines.add(line)
        if line != removed:
            wait(self)

    with mock.patch.object(collectives.PendingCollective, "wait", wait_unless_removed):
        parity_runs.train(world, parity_runs.MODELS[model], parallel, 1, variant=parity_runs.AS_ON_GPUS)
    return lines
