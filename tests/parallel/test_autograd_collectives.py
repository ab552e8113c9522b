"""Each differentiable collective is compared with its formula, computed for both ranks in one process."""

import pytest
import torch
from collective_programs import ROWS, primitive, values
from tools.lib.ranks import pool, succeeded
from torch import Tensor

from tokenmill.errors import ConfigError
from tokenmill.parallel.autograd_collectives import (
    copy_in,
    gather_seq,
    scatter_seq,
    sum_out,
)
from tokenmill.parallel.collectives import Group, alone
from tokenmill.parallel.mesh import Mesh

NAMES = ("copy_in", "sum_out", "gather_seq", "scatter_seq", "swap_rows")
INVARIANT_INPUT = ("copy_in",)
CPU = torch.device("cpu")


def whole_map(name: str, leaves: list[Tensor]) -> list[Tensor]:
    """Outputs of both ranks from the inputs of both; an invariant input is the one leaf of both."""
    first, second = leaves
    if name == "copy_in":
        return [first, second]
    if name == "sum_out":
        return [first + second] * 2
    if name == "gather_seq":
        return [torch.cat(leaves, dim=1)] * 2
    if name == "scatter_seq":
        return list((first + second).chunk(2, dim=1))
    pieces = [torch.split(leaf, ROWS[rank][0]) for rank, leaf in enumerate(leaves)]
    return [torch.cat([pieces[0][rank], pieces[1][rank]]) for rank in range(2)]


@pytest.mark.not_quick
@pytest.mark.parametrize("name", NAMES)
def test_collective_outputs_and_gradients_on_two_ranks_match_a_single_process(name: str) -> None:
    results = succeeded(pool(2).run(primitive, name, mesh=Mesh(tp=2)))
    leaves = [result["leaf"].clone().requires_grad_() for result in results]
    if name in INVARIANT_INPUT:
        assert torch.equal(leaves[0], leaves[1])
        leaves = leaves[:1] * 2
    outputs = whole_map(name, leaves)
    # an invariant value is one value, so its loss counts once
    counted = outputs[:1] if name == "sum_out" else outputs
    loss = torch.stack(
        [(output * result["weight"]).sum() for output, result in zip(counted, results, strict=False)]
    ).sum()
    gradients = torch.autograd.grad(loss, leaves[:1] if name in INVARIANT_INPUT else leaves)
    for rank, result in enumerate(results):
        want = gradients[0 if name in INVARIANT_INPUT else rank]
        assert want.abs().max() > 0.1
        assert torch.equal(result["output"], outputs[rank]), rank
        torch.testing.assert_close(result["gradient"], want, rtol=1e-15, atol=0)
    if name in INVARIANT_INPUT:
        assert torch.equal(results[0]["gradient"], results[1]["gradient"])


def test_autograd_collectives_return_their_input_on_a_single_rank() -> None:
    inputs, group = values(2, 4, 3, seed=0), alone(CPU)
    assert copy_in(inputs, group) is inputs
    assert sum_out(inputs, group) is inputs
    assert gather_seq(inputs, group) is inputs
    assert scatter_seq(inputs, group) is inputs


def test_sequence_length_not_divisible_by_the_group_size_raises_config_error() -> None:
    group = Group(rank=0, ranks=(0, 1, 2), device=CPU)
    with pytest.raises(ConfigError, match=r"not divisible(.|\n)*multiple of 3(.|\n)*4 positions"):
        scatter_seq(values(2, 4, 3, seed=0), group)
