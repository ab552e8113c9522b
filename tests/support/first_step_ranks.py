"""Faulty fast paths for a CPU, and programs of ranks that check their first step."""

import contextlib
from unittest import mock

import torch
from alignment_ranks import gradients_as_on_gpus
from tools.lib.parity_runs import AS_ON_GPUS, MODELS, MTP_MODELS, gpu_paths, make_learner
from training_programs import train

from tokenmill.kernels import swiglu
from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.kernels.checking.verdicts import forcing_checks
from tokenmill.parallel.sharded_weights import ShardedWeights
from tokenmill.training.first_step import passes
from tokenmill.training.first_step.check import check_workload


def _last_row(values):
    factors = torch.ones_like(values)
    factors.view(-1, values.shape[-1])[-1] = 1.01
    return values * factors


def _backward(values, change):
    if values.requires_grad:
        values.register_hook(change)
    return values


def _run_out_of_memory(values):
    raise torch.OutOfMemoryError("CUDA out of memory")


FAULTS = {
    "none": lambda values: values,
    "forward": lambda values: values + 0.01 * values.detach(),
    "backward": lambda values: _backward(values, lambda grad: 1.01 * grad),
    "direction": lambda values: _backward(values, torch.neg),
    "last row": _last_row,
    "nan": lambda values: values * torch.nan,
    "raises": lambda values: swiglu.swiglu(values, values[..., :3]),
    "raises in backward": lambda values: _backward(values, lambda grad: 1 / 0),
    "memory": _run_out_of_memory,
}


def faulty_swiglu(fault, acts=lambda: is_on("swiglu")):
    """Give the MLPs a SwiGLU with a fault, which by default is the fast path of that name."""

    def kernel(gate, up):
        values = swiglu.swiglu(gate, up)
        return FAULTS[fault](values) if acts() else values

    return mock.patch("tokenmill.models.transformer.swiglu", kernel)


def check(learner):
    batch = learner.model.local(learner.read_first_microbatch(1))
    return check_workload(passes.batch_workload(learner.model, batch))


def check_layout(world, name, parallel, fault):
    """The verdict with a fault on the last rank, after which a step must give the bits of one without it."""
    with gpu_paths():
        model = (MODELS | MTP_MODELS)[name]
        checked, other = (make_learner(world, model, parallel, variant=AS_ON_GPUS) for _ in range(2))
        own = fault if world.rank == world.mesh.world_size - 1 else "none"
        with _skipping_gathers() if fault == "late gather" else faulty_swiglu(own):
            verdict = check(checked)
        assert checked.learn(1).expert_loads == other.learn(1).expert_loads
        for ours, theirs in zip(checked.checkpoint_tensors(), other.checkpoint_tensors(), strict=True):
            assert torch.equal(ours.values, theirs.values), ours.name
    return verdict


def _skipping_gathers():
    gather = ShardedWeights.gather
    return mock.patch.object(
        ShardedWeights, "gather", lambda self, unit: None if unit == "head" else gather(self, unit)
    )


def train_checked(rank, fault, in_plain, *arguments):
    """Run the trainer with a fault of the fast path, or of plain mode."""
    with forcing_checks(), faulty_swiglu(fault, lambda: is_on("swiglu") != in_plain):
        return train(rank, *arguments)


def train_until_the_search(rank, *arguments):
    """Run the trainer with a faulty kernel; the first pass after the mismatch runs out of memory."""
    with mock.patch.object(passes.BlockWatcher, "_disturb", side_effect=torch.OutOfMemoryError):
        return train_checked(rank, "forward", False, *arguments)


def align(world, is_checked, *arguments):
    with forcing_checks() if is_checked else contextlib.nullcontext():
        return gradients_as_on_gpus(world, *arguments)[0]
