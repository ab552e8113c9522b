"""Programs of ranks that watch plain mode from torch's side."""

import collections
import contextlib
from dataclasses import replace
from unittest import mock

import torch
from stage_programs import asked
from tools.lib.parity_runs import AS_ON_GPUS, MODELS, gpu_paths, make_learner
from torch.utils._python_dispatch import TorchDispatchMode

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.kernels.checking.fast_paths import job_scope, turned_off
from tokenmill.models.checkpoint.tensor_files import open_pieces


class _Watch(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        return False  # or every rank would import the compiler, which takes seconds

    def __init__(self):
        super().__init__()
        self.seen = collections.Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        name = func.overloadpacket.__name__
        if func.namespace == "c10d":
            self.seen["started"] += 1
        elif name in ("mm", "addmm", "bmm", "linear") or "attention" in name:
            self.seen["overlapped"] += self.seen["started"] != self.seen["awaited"]
            self.seen["accumulated"] += "out" in (kwargs or {})
        return func(*args, **kwargs or {})


@contextlib.contextmanager
def watching():
    """Count messages, and the matmuls that run beside one or write into a given tensor."""
    real_wait = torch.distributed.Work.wait

    def wait(work, *arguments):
        watch.seen["awaited"] += 1
        return real_wait(work, *arguments)

    with _Watch() as watch, mock.patch.object(torch.distributed.Work, "wait", wait):
        yield watch.seen


def flipped_steps(world, parallel, flips):
    """The largest change of a weight if each step has other paths off, and what the last step did."""
    num_layers = max(2, parallel.pp * parallel.chunks_per_rank)
    model = replace(MODELS["moe" if parallel.ep > 1 else "llama tied"], num_layers=num_layers)
    with gpu_paths():
        usual, flipped = (make_learner(world, model, parallel, variant=AS_ON_GPUS) for _ in range(2))
        errors = []
        for step, off in enumerate(flips, start=1):
            usual.learn(step, overlap=True)
            with turned_off(off), watching() if step == len(flips) else contextlib.nullcontext() as seen:
                flipped.learn(step, overlap=True)
            errors.append((_weights(usual) - _weights(flipped)).abs().max())
    return torch.stack(errors).max().item(), seen


def _weights(learner):
    return torch.cat([each.values.flatten() for part in learner.model.buckets for each in part.rows.values()])


def scores_of_an_engine(world, pieces, plain):
    config = EngineConfig(device="cpu", dtype="float64", batch_tokens=16, seq_len=64, plain=plain)
    with job_scope():
        engine = Engine.from_checkpoint(open_pieces(pieces), config, world)
        with watching() as seen:
            return [each.logprob for scores in engine.loglikelihood(asked()) for each in scores], seen
