"""Tests of grouped matmuls for experts: the reference loop, torch's kernel, and the choice between them."""

import pytest
import torch
from torch import Tensor

from tokenmill.kernels import grouped_mm as module
from tokenmill.kernels.grouped_mm import grouped_mm, grouped_mm_reference, grouped_mm_torch

ENDS = [3, 3, 10, 11]  # the second expert has no tokens


def inputs(dtype: torch.dtype, sizes: tuple[int, int] = (8, 16)) -> tuple[Tensor, Tensor, Tensor]:
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randn(ENDS[-1], sizes[0], generator=generator, dtype=torch.float64)
    weight = torch.randn(len(ENDS), sizes[1], sizes[0], generator=generator, dtype=torch.float64)
    return tokens.to(dtype), weight.to(dtype), torch.tensor(ENDS, dtype=torch.int32)


def test_grouped_mm_multiplies_each_token_by_the_weight_of_its_expert() -> None:
    tokens, weight, ends = inputs(torch.float64)
    result = grouped_mm(tokens, weight, ends)
    expert_of = [0] * 3 + [2] * 7 + [3]
    for row, expert in enumerate(expert_of):
        torch.testing.assert_close(result[row], weight[expert] @ tokens[row], rtol=1e-13, atol=1e-13)


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-6), (torch.bfloat16, 1e-2)])
def test_torch_grouped_mm_matches_the_reference_loop(dtype: torch.dtype, tolerance: float) -> None:
    tokens, weight, ends = inputs(dtype)
    tokens.requires_grad_()
    weight.requires_grad_()
    exact_tokens, exact_weight = (part.detach().double().requires_grad_() for part in (tokens, weight))
    result = grouped_mm_torch(tokens, weight, ends)
    exact = grouped_mm_reference(exact_tokens, exact_weight, ends)
    found = torch.autograd.grad(result.sum(), (tokens, weight))  # a sum gives a gradient of equal strides
    want = torch.autograd.grad(exact.sum(), (exact_tokens, exact_weight))
    for mine, theirs in zip((result, *found), (exact, *want), strict=True):
        assert mine.dtype == dtype
        assert (mine.double() - theirs).norm() <= tolerance * theirs.norm()
    assert found[1][1].eq(0).all()
    assert not found[1][0].eq(0).all()


@pytest.mark.parametrize(("capability", "expected"), [((8, 0), "triton"), ((9, 0), "torch")])
def test_experts_train_with_triton_where_torch_would_loop_on_the_host(
    monkeypatch: pytest.MonkeyPatch, capability: tuple[int, int], expected: str
) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    monkeypatch.setattr(module, "use_triton", lambda *_: True)
    monkeypatch.setattr(module, "grouped_mm_triton", lambda *_: "triton")
    monkeypatch.setattr(module, "grouped_mm_torch", lambda *_: "torch")
    assert str(grouped_mm(*inputs(torch.bfloat16))) == expected


def test_grouped_mm_uses_the_torch_kernel_only_for_supported_dtypes_and_shapes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    chosen = []

    def noted(tokens: Tensor, weight: Tensor, ends: Tensor) -> Tensor:
        chosen.append("torch")
        return grouped_mm_reference(tokens, weight, ends)

    monkeypatch.setattr(module, "grouped_mm_torch", noted)
    grouped_mm(*inputs(torch.float32))
    assert chosen == ["torch"]
    for other in (inputs(torch.float64), inputs(torch.float32, (7, 16)), inputs(torch.float16)):
        torch.testing.assert_close(grouped_mm(*other), grouped_mm_reference(*other))
    tokens, weight, ends = inputs(torch.float32)
    assert grouped_mm(tokens[:0], weight, ends * 0).shape == (0, 16)
    assert chosen == ["torch"]
