"""Ranks of a training on two nodes, with a fault on one of them."""

import contextlib
from collections.abc import Mapping, Sequence
from unittest import mock

from training_programs import CONFIG, changed, task_for

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.parallel import own_time
from tokenmill.training import training_loop
from tokenmill.training.checkpointing import recovery
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.trainer import run


def start_with_a_bad_reader(
    rank: int,
    folder: str,
    inputs: Mapping[str, Sequence[str]],
    attempt: str,
    fault: str,
    bad_ranks: Sequence[int],
) -> str:
    """Resume while some ranks miss files or get wrong checksums; return the class of the error."""
    task = task_for(folder, inputs, rank=rank, world_size=2, attempt=attempt)
    task.host = f"n{rank}"
    effect = FileNotFoundError(2, "gone") if fault == "missing" else lambda url: "0" * 64
    bad = mock.patch.object(storage, "sha256_of", side_effect=effect)
    with (
        bad if rank in bad_ranks else contextlib.nullcontext(),
        mock.patch.object(recovery, "RETRY_SECONDS", ()),
    ):
        try:
            run(CONFIG, task)
        except TokenmillError as error:
            return type(error).__name__
    return ""


def train_with_a_slow_rank(rank: int, folder: str, inputs: Mapping[str, Sequence[str]]) -> None:
    """Train by a simulated clock: the passes take 1 s on rank 0 and 4 s on rank 1, for which rank 0 waits."""
    task = task_for(folder, inputs, rank=rank, world_size=2)
    task.host = f"n{rank}"
    clock = mock.Mock(now=0.0)
    clock.monotonic = lambda: clock.now
    backward = ParallelModel.backward
    end_wait = own_time.OwnTime.end_wait
    owed = [0.0]

    def passes(*arguments, **options):
        result = backward(*arguments, **options)
        clock.now += 4.0 if rank else 1.0
        owed[0] = 0.0 if rank else 3.0
        return result

    def waiting(self, start):
        clock.now += owed[0]
        owed[0] = 0.0
        end_wait(self, start)

    with (
        mock.patch.object(own_time, "time", clock),
        mock.patch.object(training_loop, "time", clock),
        mock.patch.object(ParallelModel, "backward", passes),
        mock.patch.object(own_time.OwnTime, "end_wait", waiting),
    ):
        run(changed(num_steps=14, straggler_seconds=20, checkpoint_every_seconds=1e-9), task)
