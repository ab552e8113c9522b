"""Programs of ranks that take the code paths of GPUs."""

from dataclasses import replace
from unittest import mock

import torch
from tools.lib.parity_runs import MODELS, gpu_paths, make_learner

from tokenmill.parallel import collectives
from tokenmill.parallel.expert_parallel import route
from tokenmill.training.optimization.fp8 import use_fp8


def messages_of_a_step(world, parallel):
    with gpu_paths(), mock.patch.object(collectives, "_begin", wraps=collectives._begin) as begin:
        make_learner(world, MODELS["moe"], parallel).learn(1)
    return sum(call.args[0] in ("all_to_all", "exchange") for call in begin.call_args_list)


def route_unevenly(world, highest):
    """The largest error of results and gradients; expert e multiplies by e + 1, and 4 marks a drop."""
    count = (1, 7)[world.rank]
    tokens, gates = (torch.randn(count, size, dtype=torch.float64, requires_grad=True) for size in (3, 2))
    experts = (torch.arange(2 * count).view(count, 2) * 7 + 4) % (highest + 1)

    def compute(rows, factors, ends):
        own = torch.searchsorted(ends, torch.arange(len(rows)), right=True) + 2 * world.rank
        return rows * factors * (own[:, None] + 1)

    with gpu_paths():
        found, _ = route(
            tokens, gates, experts, compute, num_experts=4, group=world.everyone, drops=highest == 4
        )
    wanted = tokens * (gates * ((experts + 1) % 5)).sum(dim=1, keepdim=True)
    both = [(each, *torch.autograd.grad(each.sin().sum(), (tokens, gates))) for each in (found, wanted)]
    return max((ours - theirs).abs().max().item() for ours, theirs in zip(*both, strict=True))


def fp8_step(world, parallel):
    """The cosine between this rank's gradients with FP8 and without."""
    model = replace(
        MODELS["moe" if parallel.ep > 1 else "llama tied"], hidden_size=32, head_dim=16, intermediate_size=32
    )
    gradients = []
    for is_fp8 in (False, True):
        with gpu_paths():
            learner = make_learner(world, model, parallel, torch.float32)
            if is_fp8:
                use_fp8(learner.model)
            learner.learn(1)
        own = [each.flatten() for buckets in learner.model.buckets for each in buckets.gradients.values()]
        gradients.append(torch.cat(own).double())
    return torch.cosine_similarity(*gradients, dim=0).item()
