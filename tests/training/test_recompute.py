"""Activation recomputation gives bitwise equal gradients, keeps fewer bytes and counts tokens once."""

import functools
from dataclasses import replace

import pytest
import torch
from tools.lib import parity_runs
from tools.lib.parity_runs import FOUR_RANKS, MODELS, TWO_RANKS, Case, Trace
from tools.lib.ranks import pool, succeeded

from tokenmill.errors import ConfigError
from tokenmill.models.experts import Experts
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.parallel_config import ParallelConfig, Recompute, check
from tokenmill.training.recompute import block_runner

KINDS: list[Recompute] = ["selective", "full"]


@functools.cache
def one_rank(model: str, kind: Recompute) -> Trace:
    world = World(rank=0, mesh=Mesh(), device=torch.device("cpu"), store=None, timeout_seconds=1)
    parallel = ParallelConfig(sharding="none", recompute=kind)
    return parity_runs.train(world, MODELS[model], parallel, 1)


def assert_equal(got: Trace, want: Trace) -> None:
    assert got.losses == want.losses
    assert got.norms == want.norms
    for ours, other in zip(
        [*got.first_gradients, *got.held], [*want.first_gradients, *want.held], strict=True
    ):
        assert torch.equal(ours.values, other.values), ours.name


@pytest.mark.slow_except("llama untied-selective", "hybrid-full")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("model", ["llama untied", "hybrid"])
def test_recomputation_gives_bitwise_identical_results_on_one_rank(model: str, kind: Recompute) -> None:
    """Buffers are compared too: the biases of experts follow the number of tokens counted."""
    assert_equal(one_rank(model, kind), one_rank(model, "none"))


@pytest.mark.slow_except("ep-selective")
@pytest.mark.parametrize(
    ("layout", "kind"),
    [
        ("tp+sp", "selective"),
        pytest.param("cp-zigzag", "full", marks=pytest.mark.slow),
        ("ep", "selective"),
    ],
)
def test_recomputation_gives_bitwise_identical_results_on_two_ranks(layout: str, kind: Recompute) -> None:
    on_ranks(TWO_RANKS[layout], kind)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["tp2 pp2", "ep2 tp2"])
def test_selective_recomputation_gives_bitwise_identical_results_on_four_ranks(layout: str) -> None:
    on_ranks(FOUR_RANKS[layout], "selective")


def on_ranks(case: Case, kind: Recompute) -> None:
    run = pool(case.mesh.world_size).run
    traces = [
        succeeded(run(parity_runs.train, MODELS["hybrid"], parallel, 1, mesh=case.mesh))
        for parallel in (case.parallel, replace(case.parallel, recompute=kind))
    ]
    for want, got in zip(*traces, strict=True):
        assert_equal(got, want)


def kept_bytes(kind: Recompute, model: str = "llama tied") -> int:
    """Bytes of activations that one forward pass keeps."""
    subject = Transformer(MODELS[model])
    weights = {value.untyped_storage().data_ptr() for value in subject.parameters()}
    kept: dict[int, int] = {}

    def keep(value: torch.Tensor) -> torch.Tensor:
        memory = value.untyped_storage()
        if memory.data_ptr() not in weights:
            kept[memory.data_ptr()] = memory.nbytes()
        return value

    ids = torch.arange(256).view(2, 128) % 131
    with torch.autograd.graph.saved_tensors_hooks(keep, lambda value: value):
        result = subject(ids, through=block_runner(kind))
        total = sum(kept.values())
    assert result.requires_grad
    return total


def test_full_recomputation_keeps_under_30_percent_of_activation_memory() -> None:
    assert kept_bytes("full") < 0.3 * kept_bytes("none")


def test_recomputation_does_not_double_count_tokens_routed_to_experts() -> None:
    subject = Transformer(replace(MODELS["moe"], num_dense_layers=0))
    ids = torch.arange(32).view(2, 16)
    experts = [module for module in subject.modules() if isinstance(module, Experts)]
    for kind in KINDS:
        for module in experts:
            module.counts.zero_()
        subject(ids, through=block_runner(kind)).sum().backward()
        assert [int(module.counts.sum()) for module in experts] == [64] * len(experts)


def test_recomputation_under_no_grad_gives_the_same_output() -> None:
    subject, ids = Transformer(MODELS["moe"]), torch.arange(32).view(2, 16)
    with torch.no_grad():
        assert torch.equal(subject(ids, through=block_runner("full")), subject(ids))


def test_selective_recomputation_with_compile_is_refused() -> None:
    parallel = ParallelConfig(recompute="selective", compile=True)
    with pytest.raises(ConfigError, match="recompute"):
        check(parallel, MODELS["llama tied"], seq_len=16, num_microbatches=[1])
