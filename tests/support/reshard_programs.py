"""A program that takes a training over from another layout."""

import logging

import torch
from tools.lib.parity_runs import MODELS, MTP_MODELS, Case, make_learner

from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.checkpointing.checkpointer import Checkpointer, RunIdentity, SavePolicy

IDENTITY = RunIdentity(model={}, config={}, tokenizer_sha256="ab")


def take_over(
    world: World, model: str, case: Case, source: str | None, target: str, num_steps: int
) -> list[float]:
    """Resume from the checkpoints of ``source`` for some steps, and save in ``target``; gives the losses."""
    learner = make_learner(world, (MODELS | MTP_MODELS)[model], case.parallel)
    log, policy = logging.getLogger("reshard"), SavePolicy(in_background=False)
    done = 0
    if source is not None:
        state = Checkpointer(source, IDENTITY, world.everyone, log, policy).restore(
            learner.checkpoint_tensors()
        )
        assert state is not None
        learner.restore(state.extra["counters"])
        done = state.step
    losses = [learner.learn(step).loss for step in range(done + 1, done + num_steps + 1)]
    progress = Checkpointer(target, IDENTITY, world.everyone, log, policy)
    step = done + num_steps
    progress.save(learner.checkpoint_tensors(), step=step, consumed_tokens=step, counters=learner.counters())
    return losses


def take_over_alone(model: str, case: Case, source: str | None, target: str, num_steps: int) -> list[float]:
    """``take_over`` in this process."""
    device = torch.device("cpu")
    with World(rank=0, mesh=Mesh(), device=device, store=None, timeout_seconds=1) as world:
        return take_over(world, model, case, source, target, num_steps)
