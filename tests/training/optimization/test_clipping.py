"""The norm over the world, and clipping against torch's own."""

import pytest
import torch
from torch import nn

from tokenmill.parallel.collectives import alone
from tokenmill.training.optimization.clipping import clip_scale, gradient_norm

ONE = alone(torch.device("cpu"))


def test_norm_and_clipping_equal_torch() -> None:
    generator = torch.Generator().manual_seed(0)
    values = [torch.randn(shape, generator=generator, dtype=torch.float64) * 3 for shape in ((5, 4), (4,))]
    holders = [nn.Parameter(torch.zeros_like(value)) for value in values]
    for holder, value in zip(holders, values, strict=True):
        holder.grad = value.clone()
    reference = nn.utils.clip_grad_norm_(holders, 1.0).item()
    norm = gradient_norm({str(index): value for index, value in enumerate(values)}, ONE)
    assert norm == pytest.approx(reference, rel=1e-14)
    assert holders[0].grad is not None
    torch.testing.assert_close(values[0] * clip_scale(norm, 1.0), holders[0].grad)


def test_small_gradients_are_not_scaled_up() -> None:
    assert clip_scale(0.0, 1.0) == clip_scale(0.999, 1.0) == 1.0
    assert clip_scale(4.0, 1.0) == 1 / (4 + 1e-6)  # as in clip_grad_norm_


def test_norm_adds_up_in_float64() -> None:
    values = {str(index): torch.full((1,), 1e25) for index in range(4)}  # the square of 1e25 is no float32
    assert gradient_norm(values, ONE) == pytest.approx(2e25)


def test_a_norm_that_is_no_float64() -> None:
    values = {str(index): torch.full((1,), 1e154, dtype=torch.float64) for index in range(4)}
    assert gradient_norm(values, ONE) == float("inf")


def test_a_rank_that_counts_nothing() -> None:
    assert gradient_norm({}, ONE, ["weight"]) == 0.0


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_one_bad_number_shows(bad: float) -> None:
    values = {"a": torch.ones(3), "b": torch.tensor([1.0, bad])}
    assert not torch.isfinite(torch.tensor(gradient_norm(values, ONE)))


def test_a_large_gradient_is_summed_in_slices():
    gradient = torch.randn(1500, 1500)
    norm = gradient_norm({"weight": gradient}, alone(gradient.device))
    assert norm == pytest.approx(float(gradient.double().norm()), rel=1e-12)
